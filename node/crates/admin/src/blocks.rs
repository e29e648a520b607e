//! `/v1/blocks`: lists the blocked users, blocks one at all nodes, or lifts a block.

use super::respond::{error_response, ok_response};
use super::state::names;
use super::{Admin, callers, membership, users};
use hyper::{Method, StatusCode};
use proto::id::Principal;
use ringway_admin_api::{BlockChange, BlockList, BlockedUser};
use ringway_auth::named::principals_for_name;
use ringway_config::Auth;
use ringway_http::response::Response;
use ringway_text::join_list;
use serde_json::json;
use std::collections::BTreeSet;

pub(super) fn list_blocks(admin: &Admin) -> BlockList {
    let row = |block: ringway_gateway::callers::blocks::Block| BlockedUser {
        caller: block.caller.to_string(),
        caller_name: block.name,
        since: block.at_ms,
    };
    let mut blocks = Vec::from_iter(admin.blocks.list().into_iter().map(row));
    blocks.sort_by_key(|user| user.since);
    BlockList { blocks }
}

/// Blocks the user `name`, which is percent-encoded, or lifts that block.
pub(super) async fn handle(admin: &Admin, method: &Method, name: &str) -> Response {
    let (name, is_blocked) = (names::decode(name), method == Method::PUT);
    let callers = if is_blocked { find_known(admin, &name).await } else { find_blocked(admin, &name).await };
    match Vec::from_iter(callers)[..] {
        [caller] => {
            let known_name = admin.callers.names.shown_name(caller);
            let typed_name = callers::parse_hash(&name).is_none().then_some(name);
            ok_response(&json!(set(admin, caller, known_name.or(typed_name), is_blocked).await))
        }
        [] if is_blocked => error_response(
            StatusCode::NOT_FOUND,
            &format!(
                "no node knows a user named {name:?}; for one who has not called lately, write token:SUBJECT or header:VALUE"
            ),
        ),
        [] => error_response(StatusCode::NOT_FOUND, &format!("no user named {name:?} is blocked")),
        ref several => error_response(
            StatusCode::CONFLICT,
            &format!("several users are named {name:?}; name one by its hash: {}", join_list(several)),
        ),
    }
}

pub(super) async fn set(
    admin: &Admin,
    caller: Principal,
    name: Option<String>,
    blocked: bool,
) -> BlockChange {
    let answers = admin.blocks.set(caller, name.clone(), !blocked).await;
    let older = answers.older.clone();
    let (answers, missing) = answers.into_parts();
    let shown = name.clone().unwrap_or_else(|| caller.to_string());
    tracing::info!(
        caller = shown,
        "an operator has {} a user",
        if blocked { "blocked" } else { "unblocked" }
    );
    let unsaved = answers.into_iter().filter(|(_, is_saved)| !is_saved).map(|(node, _)| node.to_string());
    BlockChange {
        caller: caller.to_string(),
        caller_name: name,
        blocked,
        unreachable: missing.difference(&older).map(ToString::to_string).collect(),
        // Such a node admits everybody, which is all that a lifted block asks.
        outdated: if blocked { older.iter().map(ToString::to_string).collect() } else { Vec::new() },
        stopped: membership::stopped_nodes(admin).iter().map(ToString::to_string).collect(),
        unsaved: unsaved.collect(),
    }
}

/// Any name could be a token's subject. To block such a caller unasked would let a typing error pass for a block.
async fn find_known(admin: &Admin, name: &str) -> BTreeSet<Principal> {
    let explicit = find_explicit(admin, name);
    if !explicit.is_empty() {
        return explicit;
    }
    let candidates = Vec::from_iter(users::candidates(admin, name).await);
    let mut known = BTreeSet::from_iter(callers::find_names(admin, &candidates).await.into_keys());
    known.extend(users::known_by_name(admin, name).await);
    known
}

async fn find_blocked(admin: &Admin, name: &str) -> BTreeSet<Principal> {
    let mut candidates = users::candidates(admin, name).await;
    candidates.extend(find_explicit(admin, name));
    candidates.retain(|caller| admin.blocks.is_blocked(*caller));
    candidates
}

/// Returns the callers of a hash, of `token:SUBJECT` or of `header:VALUE`.
fn find_explicit(admin: &Admin, name: &str) -> BTreeSet<Principal> {
    let mut callers = BTreeSet::from_iter(callers::parse_hash(name));
    for auth in admin.backends.served_routes().iter().filter_map(|route| route.auth.as_deref()) {
        match (name.split_once(':'), auth) {
            (Some(("token", subject)), Auth::Jwt(jwt) | Auth::ApiKeys(_, Some(jwt))) => {
                callers.extend(principals_for_name(&Auth::Jwt(jwt.clone()), subject));
            }
            (Some(("header", value)), Auth::Header(_)) => callers.extend(principals_for_name(auth, value)),
            _ => {}
        }
    }
    callers
}
