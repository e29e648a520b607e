//! Finds the members that may have a resource.

use crate::list_items::{ListItem, ListKind, has_item, template_start};
use crate::lists::{Freshness, await_start, gather, start_fetch};
use crate::marks;
use crate::member::Mount;
use proto::wire::MemberSession;
use ringway_http::headers::Headers;
use ringway_runtime::MutexExt;
use std::cmp::Reverse;
use std::sync::Arc;

/// Returns the members that may offer resources.
pub(crate) fn members_with_resources(mounts: &[Mount]) -> Vec<&Mount> {
    mounts.iter().filter(|mount| mount.member.may_offer(MemberSession::RESOURCES)).collect()
}

/// Returns the length of the longest template prefix that `uri` starts with.
fn longest_template_match(templates: &[ListItem], uri: &str) -> Option<usize> {
    let starts = templates.iter().filter(|item| item.json.is_some()).map(|item| template_start(&item.key));
    starts.filter(|start| uri.starts_with(start)).map(str::len).max()
}

/// Returns whether the cached lists show that [`candidates`] puts `mount` first.
pub(crate) fn uri_resolves_to(mounts: &[&Mount], uri: &str, mount: &Mount) -> bool {
    if marks::split(uri).is_some() {
        return false;
    }

    if let Some(owner) = mount.member.context.pinned_member(uri) {
        return owner == mount.member.path;
    }

    let mut fits = Vec::new();
    for other in mounts {
        let lists = other.member.items(ListKind::Resources).zip(other.member.items(ListKind::Templates));
        let Some((resources, templates)) = lists else {
            return false;
        };
        if has_item(&resources, uri) {
            return std::ptr::eq(*other, mount);
        }
        fits.push((longest_template_match(&templates, uri), *other));
    }
    fits.into_iter().min_by_key(|(fit, _)| Reverse(*fit)).is_some_and(|(_, first)| std::ptr::eq(first, mount))
}

/// What a member's lists say about a URI.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UriMatch {
    /// The member lists the URI, or a template that fits.
    Listed,
    None,
    /// A list of the member is unknown.
    Unknown,
}

#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) mount: &'a Mount,
    pub(crate) uri_match: UriMatch,
}

/// Returns the members to ask for a URI or URI template, in order: the first that lists it, or else all, beginning with
/// those whose templates fit best. A member with an unknown list always precedes the members configured after it.
pub(crate) async fn candidates<'a>(
    mounts: &'a [Mount],
    uri: &str,
    headers: &Arc<Headers>,
) -> Vec<Candidate<'a>> {
    if let Some((_, path)) = marks::split(uri) {
        let named = mounts.iter().filter(|mount| mount.member.path == path);
        return named.map(|mount| Candidate { mount, uri_match: UriMatch::Listed }).collect();
    }

    let pinned = mounts.first().and_then(|mount| mount.member.context.pinned_member(uri));
    if let Some(mount) = mounts.iter().find(|mount| pinned.as_ref() == Some(&mount.member.path)) {
        return vec![Candidate { mount, uri_match: UriMatch::Listed }];
    }

    let mut candidates: Vec<_> = members_with_resources(mounts)
        .into_iter()
        .map(|mount| Candidate { mount, uri_match: UriMatch::None })
        .collect();
    if candidates.len() <= 1 {
        return candidates;
    }

    let kinds = [ListKind::Resources, ListKind::Templates];
    // After a takeover, a member whose earlier lists lacked the URI does not match.
    let is_excluded = |mount: &Mount, kind| {
        mount.member.items(kind).is_none() && mount.member.names.locked().excludes(kind, uri)
    };

    for candidate in &candidates {
        for kind in kinds.into_iter().filter(|kind| !is_excluded(candidate.mount, *kind)) {
            start_fetch(&candidate.mount.member, kind, Freshness::Cached, headers);
        }
    }

    let mut best_earlier = None;
    let mut fits = vec![None; candidates.len()];
    for kind in kinds {
        // Query the members one at a time, so that a slow member does not delay a URI that an earlier member lists.
        for (index, fit) in fits.iter_mut().enumerate() {
            let mount = candidates[index].mount;
            if is_excluded(mount, kind) {
                continue;
            }

            let former_fit = match mount.member.items(kind) {
                Some(_) => None,
                None => mount.member.names.locked().matched_uri_len(kind, uri),
            };
            // Wait for a starting member only if its former templates matched better than any earlier member's. On a
            // tie, the earlier member wins anyway.
            if former_fit > best_earlier {
                await_start(&mount.member, kind, headers).await;
            }
            gather(vec![mount], kind, Freshness::Cached, headers).await;
            let Some(items) = mount.member.items(kind) else {
                candidates[index].uri_match = UriMatch::Unknown;
                *fit = former_fit.max(*fit);
                continue;
            };
            if has_item(&items, uri) {
                candidates.truncate(index);
                candidates.retain(|earlier| earlier.uri_match == UriMatch::Unknown);
                candidates.push(Candidate { mount, uri_match: UriMatch::Listed });
                return candidates;
            }
            if kind == ListKind::Templates {
                *fit = longest_template_match(&items, uri).max(*fit);
                best_earlier = best_earlier.max(*fit);
            }
        }
    }
    rank(candidates, fits)
}

/// Sorts candidates by how well their templates fit. A member with an unknown list ranks as high as the best member
/// after it.
fn rank(candidates: Vec<Candidate<'_>>, fits: Vec<Option<usize>>) -> Vec<Candidate<'_>> {
    let mut ranked = Vec::with_capacity(candidates.len());
    let mut best_later = None;
    for (mut candidate, fit) in candidates.into_iter().zip(fits).rev() {
        best_later = best_later.max(fit);
        if candidate.uri_match == UriMatch::None && fit.is_some() {
            candidate.uri_match = UriMatch::Listed;
        }
        ranked.push((if candidate.uri_match == UriMatch::Unknown { best_later } else { fit }, candidate));
    }
    ranked.reverse();
    ranked.sort_by_key(|(rank, _)| Reverse(*rank));
    ranked.into_iter().map(|(_, candidate)| candidate).collect()
}
