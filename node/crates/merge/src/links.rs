//! Marks the URIs in a member's result with the member's path, so that requests for them reach the same member.

use crate::calls::Call;
use crate::list_items::ListKind;
use crate::lists::{Freshness, gather};
use crate::member::Mount;
use crate::timers::LISTS_WAIT;
use crate::{marks, uris};
use bytes::Bytes;
use ringway_http::budget::BUDGET;
use ringway_mcp::edit::Document;
use ringway_mcp::{Message, edit, value_at};
use serde_json::Value;
use tokio::time::timeout;

impl Call {
    /// Adds the member's path to the links and embedded resources in a tool's or prompt's result, unless they already
    /// resolve to `mount`.
    pub(crate) async fn mark_links<D: Document>(&self, mount: &Mount, response: D) -> D {
        let Some(text) = edit::as_text_if_contains(response.text(), "\"uri\"") else { return response };
        let mounts = uris::members_with_resources(&self.mounts);
        if mounts.len() < 2 || !mounts.iter().any(|other| std::ptr::eq(*other, mount)) {
            return response;
        }

        let messages = edit::elements(response.text(), &["result", "messages"]);
        let mut blocks = edit::elements(response.text(), &["result", "content"]);
        blocks.extend(messages.into_iter().filter_map(|message| value_at(message.as_bytes(), &["content"])));
        let uri_of = |block| value_at(block, &["uri"]).or_else(|| value_at(block, &["resource", "uri"]));
        let uris: Vec<_> = blocks.into_iter().map(str::as_bytes).filter_map(uri_of).collect();
        if uris.is_empty() {
            return response;
        }

        let fetch = |kind| {
            let open = mounts.iter().copied().filter(|mount| mount.member.session().is_some());
            gather(open.collect(), kind, Freshness::Cached, &self.request.headers)
        };

        let fetching = async { tokio::join!(fetch(ListKind::Resources), fetch(ListKind::Templates)) };
        let _ = timeout(LISTS_WAIT, fetching).await;
        response.with_text(mark_uris(text, uris, mount, |uri| {
            let needs_mark = !uris::uri_resolves_to(&mounts, uri, mount);
            if !needs_mark {
                self.context.pin_uris(&[uri], &mount.member.path);
            }
            needs_mark
        }))
    }
}

/// Adds the member's path to the URIs in a read result, if the client used a marked URI.
pub(crate) fn mark_contents(mount: &Mount, response: Message) -> Message {
    let Some(text) = edit::as_text_if_contains(response.text(), "\"uri\"") else { return response };
    let contents = edit::elements(response.text(), &["result", "contents"]).into_iter();
    let uris = contents.filter_map(|content| value_at(content.as_bytes(), &["uri"]));
    response.with_text(mark_uris(text, uris.collect(), mount, |_| true))
}

fn mark_uris(response: &str, uris: Vec<&str>, mount: &Mount, needs_mark: impl Fn(&str) -> bool) -> Bytes {
    let edits = uris.into_iter().filter_map(|quoted| {
        let uri = serde_json::from_str::<String>(quoted).ok().filter(|uri| needs_mark(uri))?;
        Some((quoted, Value::from(marks::add(&uri, &mount.member.path)).to_string()))
    });
    BUDGET.count_copy(edit::splice(response, edits.collect()).into())
}
