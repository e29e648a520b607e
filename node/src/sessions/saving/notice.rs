//! Tells a client that its session's server has begun anew, where something may be missing.

use super::folders::Restored;
use super::server_state::Loaded;
use crate::cluster::seconds_since_epoch;
use crate::mcp;
use bytes::Bytes;
use proto::wire::Record;
use serde_json::json;

/// A log message for the client, as an event. `is_whole` says whether the state was saved after the last call,
/// and `is_lost` whether the server had state of which nothing is saved.
pub(in crate::sessions) fn notice(
    record: &Record,
    restored: Restored,
    loaded: Loaded,
    is_whole: bool,
    is_lost: bool,
) -> Option<Bytes> {
    let is_partly_lost = restored == Restored::Lost || loaded == Loaded::Refused;
    let has_restored = restored == Restored::Latest || loaded == Loaded::Whole;
    let may_lack_something = restored == Restored::Earlier || (has_restored && !is_whole);
    let times = [record.saved_text().map(|saved| saved.at_s), record.folder_copy().map(|copy| copy.at_s)];
    let what = match times.into_iter().flatten().max() {
        _ if is_partly_lost => "and a part of its saved state is lost".to_owned(),
        Some(at_s) if may_lack_something || loaded == Loaded::Part => {
            let age = seconds_since_epoch().saturating_sub(at_s);
            format!("from the state that was saved {age} s ago. What is newer may be missing")
        }
        None if is_lost => "and what it remembered of this session is lost".to_owned(),
        Some(_) | None => return None,
    };
    let data =
        format!("The server of this session has begun anew, {what}. Look at what is there before you go on.");
    let params = json!({ "level": "warning", "logger": "ringway", "data": data });
    let message = json!({ "jsonrpc": "2.0", "method": "notifications/message", "params": params });
    Some(mcp::event(message.to_string().as_bytes()))
}
