//! Finds the member that has a tool, a prompt or a resource.

use crate::list_cache::{ListItem, ListKind};
use crate::lists::{Freshness, SeatList, gather, prefix_owner};
use crate::member::Seat;
use proto::wire::MemberSession;
use ringway_http::headers::Headers;
use std::cmp::Reverse;
use std::sync::Arc;

/// Why no member gets a name.
pub(crate) enum Unresolved {
    Unknown,
    /// The paths of the members that have the name.
    Ambiguous(Vec<String>),
}

/// Returns the member of a tool or prompt, and the member's own name for it.
///
/// An MCP App calls its server's tools by their own names, so those count too if `allows_app_names`.
pub(crate) async fn by_name<'a, 'n>(
    seats: &'a [Seat],
    kind: ListKind,
    name: &'n str,
    allows_app_names: bool,
    headers: &Arc<Headers>,
) -> Result<(&'a Seat, &'n str), Unresolved> {
    if let Some(seat) = prefix_owner(seats, name) {
        return Ok((seat, &name[seat.prefix.len()..]));
    }
    let may_have =
        |seat: &&Seat| seat.member.session().is_none_or(|session| session.offers(kind.capability()));
    let (bare, mut prefixed): (Vec<_>, Vec<_>) =
        seats.iter().filter(may_have).partition(|seat| seat.prefix.is_empty());
    prefixed.retain(|_| allows_app_names && kind == ListKind::Tools);
    if let ([only], []) = (&bare[..], &prefixed[..]) {
        return Ok((*only, name));
    }
    for freshness in [Freshness::Cached, Freshness::Fetched] {
        let lists = gather(bare.clone(), kind, freshness, headers).await;
        let mut owners = listing(&lists, name);
        // While a list is unknown, the name may be meant for that member.
        if owners.is_empty() && lists.iter().all(|(_, items)| items.is_some()) {
            let mut lists = gather(prefixed.clone(), kind, freshness, headers).await;
            lists.retain(|(_, items)| items.as_deref().unwrap_or_default().iter().any(has_app));
            owners = listing(&lists, name);
        }
        match owners[..] {
            [] => {}
            [owner] => return Ok((owner, name)),
            _ => {
                return Err(Unresolved::Ambiguous(
                    owners.iter().map(|seat| seat.member.path.clone()).collect(),
                ));
            }
        }
    }
    match bare[..] {
        [only] => Ok((only, name)), // servers may have tools that they don't list
        _ => Err(Unresolved::Unknown),
    }
}

/// Returns whether a tool refers to a `ui://` resource.
fn has_app(tool: &ListItem) -> bool {
    tool.json.contains("\"ui://") || tool.json.contains(r#""ui:\/\/"#)
}

fn listing<'a>(lists: &[SeatList<'a>], key: &str) -> Vec<&'a Seat> {
    let has_key = |items: &[ListItem]| items.iter().any(|item| *item.key == *key);
    lists.iter().filter(|(_, items)| items.as_deref().is_some_and(has_key)).map(|(seat, _)| *seat).collect()
}

/// Returns the members to ask for a URI or URI template, in order: the first that lists it, or else all, beginning with
/// those whose templates fit best.
pub(crate) async fn by_uri<'a>(seats: &'a [Seat], uri: &str, headers: &Arc<Headers>) -> Vec<&'a Seat> {
    let may_have =
        |seat: &&Seat| seat.member.session().is_none_or(|session| session.offers(MemberSession::RESOURCES));
    let candidates: Vec<_> = seats.iter().filter(may_have).collect();
    if candidates.len() <= 1 {
        return candidates;
    }
    let resources = gather(candidates.clone(), ListKind::Resources, Freshness::Cached, headers).await;
    if let Some(first) = listing(&resources, uri).first() {
        return vec![*first];
    }
    let mut templates = gather(candidates, ListKind::Templates, Freshness::Cached, headers).await;
    if let Some(first) = listing(&templates, uri).first() {
        return vec![*first];
    }
    let fit = |items: &[ListItem]| {
        let beginnings = items.iter().filter_map(|template| template.key.split('{').next());
        beginnings.filter(|beginning| uri.starts_with(beginning)).map(str::len).max()
    };
    templates
        .retain(|(seat, items)| seat.member.session().is_some() || items.as_deref().and_then(fit).is_some());
    templates.sort_by_cached_key(|(_, items)| Reverse(items.as_deref().and_then(fit)));
    templates.into_iter().map(|(seat, _)| seat).collect()
}
