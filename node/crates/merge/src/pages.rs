//! Reads all pages of one member's list.

use crate::gateway::MemberEvent;
use crate::list_items::{ListItem, ListItems, ListKind};
use crate::member::Member;
use crate::reply::{Failure, error_message};
use crate::shapes;
use proto::wire::Reason;
use ringway_http::headers::Headers;
use ringway_mcp::{self as mcp, EVENT_LEN_MAX, METHOD_NOT_FOUND, Method, edit};
use serde_json::json;
use serde_json::value::RawValue;
use std::collections::HashSet;
use std::sync::Arc;

const PAGES_MAX: usize = 2_000;

pub(crate) struct Pages {
    pub(crate) items: Vec<String>,
    /// False if the member's pages did not end within the limits.
    pub(crate) is_whole: bool,
}

/// Returns the items in `field` of each page.
pub(crate) async fn fetch(
    member: &Member,
    method: Method,
    field: &str,
    headers: &Arc<Headers>,
) -> Result<Pages, Failure> {
    let invalid = |detail: &str| Failure::maybe_run(Reason::UpstreamInvalid, detail);
    let mut items = Vec::new();
    let mut cursors = HashSet::new();
    let mut params = json!({});
    let mut len = 0;
    loop {
        let request = member.context.request(method, &params, headers.clone());
        let response = member.request(&request).await?;
        let Some(result) = mcp::value_at(&response, &["result"]).map(str::as_bytes) else {
            // Many servers with resources have no method for templates.
            if mcp::error_code(&response) == Some(METHOD_NOT_FOUND) {
                return Ok(Pages { items, is_whole: true });
            }
            return Err(invalid(&error_message(&response).unwrap_or_default()).with_source_of(&response));
        };

        let page = mcp::value_at(result, &[field]).unwrap_or_default();
        let page: Option<Vec<&RawValue>> =
            serde_json::from_str(page).map_err(|_| invalid("the result has no list"))?;
        items.extend(page.into_iter().flatten().map(|json| json.get().to_owned()));
        let Some(cursor) = edit::string_at(result, &["nextCursor"]) else {
            return Ok(Pages { items, is_whole: true });
        };
        len += response.len();
        params["cursor"] = cursor.as_str().into();
        if !cursors.insert(cursor) || cursors.len() >= PAGES_MAX || len > EVENT_LEN_MAX {
            let detail = || format!("{method} does not end; only {} items were read", items.len());
            member.report_once(MemberEvent::ListFailed, detail);
            return Ok(Pages { items, is_whole: false });
        }
    }
}

/// Fetches all pages of a member's list, and drops items with a repeated key.
pub(crate) async fn fetch_items(
    member: &Member,
    kind: ListKind,
    headers: &Arc<Headers>,
) -> Result<ListItems, Failure> {
    let fetching = Box::pin(fetch(member, kind.method(), kind.field(), headers));
    let mut keys = HashSet::new();
    let mut items = Vec::new();
    let pages = member.observe(kind.method(), fetching).await?;
    for item in pages.items {
        let key: Box<str> = edit::string_at(item.as_bytes(), &[kind.key()]).unwrap_or_default().into();
        let json = shapes::normalize_item(kind, &item, member.context.envelope.get().is_none())
            .inspect_err(|invalid| member.report_omitted(kind, &key, invalid));
        let has_schema = |json: &str| mcp::value_at(json.as_bytes(), &["outputSchema", "type"]).is_some();
        if json.as_ref().is_ok_and(|json| *json != item && has_schema(&item) && !has_schema(json)) {
            let field = format!("{key}.outputSchema");
            member.report_omitted(kind, &field, "some clients may fail to compile it");
        }

        if keys.insert((key.clone(), json.is_ok())) {
            items.push(ListItem { key, json: json.ok().map(Into::into) });
        }
        tokio::task::coop::consume_budget().await;
    }
    Ok(ListItems::new(items, pages.is_whole))
}
