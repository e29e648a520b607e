//! The state that a server itself gives out: by tools that its route names, or by a capability of its own
//! (docs/session-state.md). It is kept in the session's record, and given to the next server before the client's next request.

use super::progress::Saved;
use super::saver::StateSaver;
use crate::backends::results::read_result;
use crate::backends::upstream_session::UpstreamSession;
use crate::cluster::seconds_since_epoch;
use crate::config::{FOLDER_PLACE, Route, SAVED_PLACE, SavedBy, ToolCall, Upstream};
use crate::http::headers::{Headers, JSON};
use crate::mcp::SESSION_STATE;
use crate::sessions::table::live::Live;
use hyper::header::{self};
use proto::wire::{Record, SAVED_TEXT_LEN_MAX, SavedText};
use serde_json::{Value, json};
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::timeout;

/// A browser takes seconds to load its pages.
const ASK_TIME_MAX: Duration = Duration::from_secs(30);

/// How a server gives out its state and takes it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Way<'a> {
    Tools(&'a SavedBy),
    Capability,
}

/// What has become of a saved state that was given to a new server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sessions) enum Loaded {
    /// There was none.
    Nothing,
    Whole,
    /// By a tool, which may know only a part of it: of a browser its cookies, but not its pages.
    Part,
    Refused,
}

pub(super) fn way(place: &UpstreamSession) -> Option<Way<'_>> {
    let tools = match &place.at.replica().upstream {
        Upstream::Stdio(command) => command.saved_by.as_ref(),
        Upstream::Http(_) | Upstream::HttpSse(_) => None,
    };
    tools.map(Way::Tools).or_else(|| place.offers_state().then_some(Way::Capability))
}

impl StateSaver {
    /// Asks a server for its state.
    pub(super) async fn save_server_state(&self, live: &Live) -> Saved {
        let Some(place) = &live.place else { return Saved::Before };
        let Some(way) = way(place) else { return Saved::Before };
        let route = live.route();
        let mut headers = live.client_headers();
        headers.insert(header::ACCEPT, JSON);
        headers.insert(header::CONTENT_TYPE, JSON);
        let asked = match way {
            Way::Tools(by) => {
                let answer = self.call_tool(&route, place, &headers, &by.save, "").await;
                answer.map(|text| if by.needs_text() { text } else { String::new() })
            }
            Way::Capability => {
                let answer =
                    self.ask(&route, place, &headers, &format!("{SESSION_STATE}/save"), json!({})).await;
                answer.and_then(|result| match result.get("state") {
                    Some(state) => Ok(state.to_string()),
                    None => Err("its answer has no state".to_owned()),
                })
            }
        };
        let what = match asked {
            Ok(text) if text.len() <= SAVED_TEXT_LEN_MAX => {
                let known = self.table.record(live.nonce).and_then(|record| record.saved_text());
                if known.is_some_and(|known| *known.text == *text) {
                    return Saved::Before;
                }
                let saved = SavedText { at_s: seconds_since_epoch(), text: text.into() };
                self.table.change(live.nonce, |record| record.save_text(&saved));
                return Saved::Now;
            }
            Ok(text) => format!("it has {} bytes, of at most {SAVED_TEXT_LEN_MAX}", text.len()),
            Err(what) => what,
        };
        if !live.is_gone() {
            self.count_state("refused");
            let saving = live.renewal().saving.get();
            if !saving.is_some_and(|saving| saving.is_refused.swap(true, Ordering::Relaxed)) {
                tracing::warn!(route = route.path, what, "a server's state could not be saved");
            }
        }
        Saved::Not
    }

    /// Gives a new server the state that the session's last one has given out.
    pub(in crate::sessions) async fn load_server_state(
        &self,
        route: &Route,
        place: &UpstreamSession,
        headers: &Headers,
        record: &Record,
    ) -> Loaded {
        let Some(saved) = record.saved_text() else { return Loaded::Nothing };
        let (loaded, asked) = match way(place) {
            Some(Way::Tools(by)) => {
                let asked = self.call_tool(route, place, headers, &by.load, &saved.text).await;
                (Loaded::Part, asked.map(drop))
            }
            Some(Way::Capability) => {
                let state = serde_json::from_str::<Value>(&saved.text).unwrap_or_default();
                let method = format!("{SESSION_STATE}/load");
                let asked = self.ask(route, place, headers, &method, json!({ "state": state })).await;
                (Loaded::Whole, asked.map(drop))
            }
            None => (Loaded::Refused, Err("it does not take it any more".to_owned())),
        };
        match asked {
            Ok(()) => {
                self.count_state("carried");
                loaded
            }
            Err(what) => {
                self.count_state("refused");
                tracing::warn!(route = route.path, what, "a server has not taken its session's saved state");
                Loaded::Refused
            }
        }
    }

    /// The text that a tool answers.
    async fn call_tool(
        &self,
        route: &Route,
        place: &UpstreamSession,
        headers: &Headers,
        call: &ToolCall,
        saved: &str,
    ) -> Result<String, String> {
        let folder =
            place.folder().map(|folder| folder.path()).transpose().map_err(|error| error.to_string())?;
        let arguments = call.filled(&[(FOLDER_PLACE, folder.unwrap_or_default()), (SAVED_PLACE, saved)]);
        let params = json!({ "name": call.tool, "arguments": arguments });
        let result = self.ask(route, place, headers, "tools/call", params).await?;
        let content = result["content"].as_array().into_iter().flatten();
        let text: String = content.filter_map(|part| part["text"].as_str()).collect();
        if result["isError"] == true {
            return Err(format!("{} says: {}", call.tool, text.chars().take(200).collect::<String>()));
        }
        Ok(text)
    }

    /// The result of a request of Ringway's own.
    async fn ask(
        &self,
        route: &Route,
        place: &UpstreamSession,
        headers: &Headers,
        method: &str,
        params: Value,
    ) -> Result<Value, String> {
        // An id is used once in a session.
        let id = format!("ringway-state-{}", place.next_request());
        let request = json!({ "jsonrpc": "2.0", "id": id, "method": method, "params": params });
        let asking = async {
            let response = self
                .backends
                .post_in_session(route, &route.path, place, headers, request.to_string().into())
                .await
                .ok()?;
            read_result(response).await
        };
        match timeout(ASK_TIME_MAX, asking).await {
            Ok(Some(result)) => Ok(result),
            Ok(None) => Err(format!("{method} has no result")),
            Err(_) => Err(format!("no answer to {method} within {ASK_TIME_MAX:?}")),
        }
    }
}
