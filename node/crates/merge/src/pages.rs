//! Reads all pages of one member's list.

use crate::gateway::MemberEvent;
use crate::list_items::{ListItem, ListItems, ListKind, WeakListItems};
use crate::member::{Member, OMISSIONS_MAX};
use crate::reply::{Failure, error_message};
use crate::shapes;
use proto::wire::Reason;
use ringway_http::headers::Headers;
use ringway_mcp::{
    self as mcp, EVENT_LEN_MAX, METHOD_NOT_FOUND, Message, Method, ResultCache, ResultKey, edit,
};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::sync::Arc;

const PAGES_MAX: usize = 2_000;

/// The lists of one page that members have sent, for clients with and without a session.
static KNOWN_LISTS: ResultCache<(ResultKey, ListKind, bool), KnownList, 1_024> = ResultCache::new();

#[derive(Clone)]
struct KnownList {
    items: WeakListItems,
    omissions: Arc<[Omission]>,
}

/// An item or a field that clients don't get.
struct Omission {
    key: String,
    cause: String,
}

pub(crate) struct Pages {
    pub(crate) items: Vec<String>,
    /// False if the member's pages did not end within the limits.
    pub(crate) is_whole: bool,
    count: usize,
}

/// Returns the items in `field` of each page.
pub(crate) async fn fetch(
    member: &Member,
    method: Method,
    field: &str,
    headers: &Arc<Headers>,
) -> Result<Pages, Failure> {
    let first = request_page(member, method, &json!({}), headers).await?;
    continue_after(first, member, method, field, headers).await
}

async fn request_page(
    member: &Member,
    method: Method,
    params: &Value,
    headers: &Arc<Headers>,
) -> Result<Message, Failure> {
    member.request(&member.context.request(method, params, headers.clone())).await
}

/// Reads the first page in `response`, and fetches the others.
async fn continue_after(
    mut response: Message,
    member: &Member,
    method: Method,
    field: &str,
    headers: &Arc<Headers>,
) -> Result<Pages, Failure> {
    let invalid = |detail: &str| Failure::maybe_run(Reason::UpstreamInvalid, detail);
    let mut items = Vec::new();
    let mut cursors = HashSet::new();
    let mut len = 0;
    loop {
        let count = cursors.len() + 1;
        let Some(result) = mcp::value_at(&response, &["result"]).map(str::as_bytes) else {
            // Many servers with resources have no method for templates.
            if mcp::error_code(&response) == Some(METHOD_NOT_FOUND) {
                return Ok(Pages { items, is_whole: true, count });
            }
            return Err(invalid(&error_message(&response).unwrap_or_default()).with_source_of(&response));
        };

        let page = mcp::value_at(result, &[field]).unwrap_or_default();
        let page: Option<Vec<&RawValue>> =
            serde_json::from_str(page).map_err(|_| invalid("the result has no list"))?;
        items.extend(page.into_iter().flatten().map(|json| json.get().to_owned()));
        let Some(cursor) = edit::string_at(result, &["nextCursor"]) else {
            return Ok(Pages { items, is_whole: true, count });
        };
        len += response.len();
        let params = json!({ "cursor": cursor });
        if !cursors.insert(cursor) || cursors.len() >= PAGES_MAX || len > EVENT_LEN_MAX {
            let detail = || format!("{method} does not end; only {} items were read", items.len());
            member.report_once(MemberEvent::ListFailed, detail);
            return Ok(Pages { items, is_whole: false, count });
        }
        response = request_page(member, method, &params, headers).await?;
    }
}

/// Fetches all pages of a member's list, and drops items with a repeated key.
pub(crate) async fn fetch_items(
    member: &Member,
    kind: ListKind,
    headers: &Arc<Headers>,
) -> Result<ListItems, Failure> {
    let fetching = Box::pin(fetch_unless_known(member, kind, headers));
    let (items, omissions) = member.observe(kind.method(), fetching).await?;
    for Omission { key, cause } in omissions.iter() {
        member.report_omitted(kind, key, cause);
    }
    Ok(items)
}

async fn fetch_unless_known(
    member: &Member,
    kind: ListKind,
    headers: &Arc<Headers>,
) -> Result<(ListItems, Arc<[Omission]>), Failure> {
    let first = request_page(member, kind.method(), &json!({}), headers).await?;
    let has_session = member.context.envelope.get().is_none();
    let key = ResultKey::of(&first).map(|key| (key, kind, has_session));
    if let Some(known) = key.and_then(|key| KNOWN_LISTS.get(&key))
        && let Some(items) = known.items.upgrade()
    {
        return Ok((items, known.omissions));
    }

    let pages = continue_after(first, member, kind.method(), kind.field(), headers).await?;
    let (items, omissions) = normalize(&pages, kind, has_session).await;
    if let Some(key) = key
        && pages.count == 1
        && pages.is_whole
    {
        KNOWN_LISTS.insert(key, KnownList { items: items.downgrade(), omissions: omissions.clone() });
    }
    Ok((items, omissions))
}

async fn normalize(pages: &Pages, kind: ListKind, has_session: bool) -> (ListItems, Arc<[Omission]>) {
    let has_schema = |json: &str| mcp::value_at(json.as_bytes(), &["outputSchema", "type"]).is_some();
    let mut keys = HashSet::new();
    let mut items = Vec::new();
    let mut omissions = Vec::new();
    for item in &pages.items {
        let key: Box<str> = edit::string_at(item.as_bytes(), &[kind.key()]).unwrap_or_default().into();
        let json = shapes::normalize_item(kind, item, has_session);
        match &json {
            Err(invalid) => omissions.push(Omission { key: key.to_string(), cause: invalid.to_string() }),
            Ok(json) if json != item && has_schema(item) && !has_schema(json) => {
                let cause = "some clients may fail to compile it".to_owned();
                omissions.push(Omission { key: format!("{key}.outputSchema"), cause });
            }
            Ok(_) => {}
        }

        if keys.insert((key.clone(), json.is_ok())) {
            items.push(ListItem::new(key, json.ok().map(Into::into)));
        }
        tokio::task::coop::consume_budget().await;
    }
    omissions.truncate(OMISSIONS_MAX);
    (ListItems::new(items, pages.is_whole), omissions.into())
}
