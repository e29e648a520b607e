//! Marks a URI with its member, for URIs that would otherwise lead to another member.
//!
//! The mark is a fragment, so a URI keeps its scheme, a template stays a template, and a web link still opens. Clients
//! store marked URIs, so the format must never change.

use ringway_http::budget::BUDGET;
use ringway_mcp::edit::Document;
use ringway_mcp::{Message, edit};

const MARK: &str = "ringway-member=";

pub(crate) fn add(uri: &str, member: &str) -> String {
    format!("{uri}{}{MARK}{member}", if uri.contains('#') { ';' } else { '#' })
}

/// Marks the URI at `path`, if there is one.
pub(crate) fn add_at<D: Document>(json: D, path: &[&str], member: &str) -> D {
    edit::replace_string(json, path, |uri| add(uri, member))
}

/// Returns the member's own URI and the member's path, if `uri` is marked.
pub(crate) fn split(uri: &str) -> Option<(&str, &str)> {
    let (before, member) = uri.rsplit_once(MARK)?;
    Some((before.strip_suffix(['#', ';'])?, member))
}

pub(crate) fn own_uri(uri: &str) -> &str {
    split(uri).map_or(uri, |(own, _)| own)
}

/// Removes a member's mark from the end of all strings in a request, since URIs also appear in the arguments of tools.
pub(crate) fn remove(request: Message, member: &str) -> Message {
    let Some(text) = edit::as_text_if_contains(&request, MARK) else { return request };
    let params = ringway_mcp::value_at(&request, &["params"]).unwrap_or_default();
    let edits = params.match_indices(MARK).filter_map(|(index, _)| {
        let end = index + params[index..].find(['"', '#', ';'])?;
        let mark = params.get(index.checked_sub(1)?..end).filter(|_| params[end..].starts_with('"'))?;
        let unescaped: String = serde_json::from_str(&format!("\"{mark}\"")).ok()?;
        (split(&unescaped) == Some(("", member))).then_some((mark, String::new()))
    });
    request.with_text(BUDGET.count_copy(edit::splice(text, edits.collect()).into()))
}
