//! `/v1/users`: lists the users with sessions, shows what the cluster has of one, and removes that.

mod inventory;
pub(super) mod local;

use super::node_queries::{DeleteHomes, FindCallersNamed, StopServers};
use super::respond::{error_response, ok_response};
use super::state::{deletion, names};
use super::{Admin, blocks, callers};
use crate::timers::REMOVAL_TIMEOUT;
use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use inventory::Inventory;
use proto::id::{Nonce, Principal};
use ringway_accounts::{AccountKey, Actor, AtVendor};
use ringway_admin_api::Removal;
use ringway_auth::named::principals_for_name;
use ringway_cluster::queries::Wait;
use ringway_gateway::cluster_queries::groups::group_sessions;
use ringway_http::response::Response;
use ringway_state::{SHARED_CALLER, StateError, caller_state_id};
use ringway_text::join_list;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Limit on the sessions from which the list of users is made: about 4 MB.
const LISTED_SESSIONS_MAX: usize = 20_000;

/// Lists the callers that have sessions, the most recently active first. A merged session counts once.
pub(super) async fn list_users(admin: &Admin) -> Value {
    let page = admin.queries.query_sessions(Nonce([0; 12]), LISTED_SESSIONS_MAX).await;
    let mut users = BTreeMap::new();
    for (_, session) in group_sessions(page.sessions).into_iter().map(|group| group.head) {
        let (idle_s, count) = users.entry(session.birth.principal).or_insert((u32::MAX, 0_u32));
        (*idle_s, *count) = (session.idle_s.min(*idle_s), *count + 1);
    }
    let anonymous = users.remove(&Principal::ANYONE).map_or(0, |(_, count)| count);
    let mut users = Vec::from_iter(users);
    users.sort_by_key(|(_, (idle_s, _))| *idle_s);
    let rows = users.iter().map(|(caller, (idle_s, count))| json!({ "caller": caller.to_string(), "sessions": count, "idle_s": idle_s }));
    let mut rows = rows.collect();
    callers::add_names(admin, &mut rows).await;
    json!({ "users": rows, "anonymous_sessions": anonymous, "more": page.more, "unreachable": page.unreachable })
}

/// Returns the callers that `name` can mean: a key's name, a token's subject or alias, or a caller's hash.
pub(super) async fn candidates(admin: &Admin, name: &str) -> BTreeSet<Principal> {
    let known = known_by_name(admin, name).await;
    let routes = admin.backends.served_routes();
    let derived = routes
        .iter()
        .filter_map(|route| route.auth.as_deref())
        .flat_map(|auth| principals_for_name(auth, name));
    let all = known.into_iter().chain(derived).chain(callers::parse_hash(name));
    all.filter(|caller| ![Principal::ANYONE, SHARED_CALLER].contains(caller)).collect()
}

/// Returns the callers that some node knows by this name or alias.
pub(super) async fn known_by_name(admin: &Admin, name: &str) -> BTreeSet<Principal> {
    let (answers, _silent) = admin.ask_all(FindCallersNamed(name.to_owned())).await.into_parts();
    answers.into_iter().flat_map(|(_, known)| known).collect()
}

/// Shows or removes the user `name`, which is percent-encoded.
pub(super) async fn handle(admin: &Admin, method: &Method, name: &str) -> Response {
    let name = names::decode(name);
    let all =
        join_all(candidates(admin, &name).await.into_iter().map(|caller| Inventory::take(admin, caller)))
            .await;
    let (mut known, unknown): (Vec<_>, Vec<_>) = all
        .into_iter()
        .partition(|it| it.user.has_data() || !it.states.is_empty() || it.user.caller_name.is_some());
    if known.len() > 1 {
        let users = known.iter().map(|Inventory { user, .. }| {
            format!(
                "{} ({})",
                user.caller,
                user.admitted_by.as_deref().unwrap_or("an API key, or a former auth")
            )
        });
        return error_response(
            StatusCode::CONFLICT,
            &format!("several users are named {name:?}; name one by its hash: {}", join_list(users)),
        );
    }
    match known.pop() {
        Some(inventory) if *method == Method::DELETE => {
            ok_response(&json!(block_and_remove(admin, inventory).await))
        }
        Some(inventory) => ok_response(&json!(inventory.user)),
        None => {
            let absent = unknown.first().map(|it| &it.user.absent).filter(|absent| !absent.is_empty());
            let doubt = absent
                .map(|absent| format!(", unless at the absent {}", join_list(absent)))
                .unwrap_or_default();
            error_response(
                StatusCode::NOT_FOUND,
                &format!("the cluster has nothing of a user named {name:?}{doubt}"),
            )
        }
    }
}

/// The block keeps the user from creating more. What the user has created until then needs a new inventory.
async fn block_and_remove(admin: &Admin, Inventory { caller, user, .. }: Inventory) -> Removal {
    let change = blocks::set(admin, caller, user.caller_name.clone(), true).await;
    let errors =
        change.shortfalls().into_iter().map(|shortfall| format!("The block is incomplete. {shortfall}"));
    let removal = Removal { before: user, errors: errors.collect(), ..Removal::default() };
    remove(admin, Inventory::take(admin, caller).await, removal).await
}

/// Sessions end first, because they would restart their servers, and homes go last, because servers write to them. A
/// second inventory decides the outcome.
async fn remove(admin: &Admin, inventory: Inventory, mut removal: Removal) -> Removal {
    let Inventory { caller, user, sessions, states } = inventory;
    // A merged session would reopen its members.
    let (merged, others): (Vec<_>, Vec<_>) = sessions.iter().partition(|session| !session.members.is_empty());
    for batch in merged.chunks(64).chain(others.chunks(64)) {
        join_all(batch.iter().map(|session| admin.queries.end_for_operator(session.nonce, &session.birth)))
            .await;
    }

    for route in user.accounts.iter().filter_map(|account| account.route.as_ref()) {
        match admin.accounts.disconnect(AccountKey { route: route.clone(), caller }, Actor::Operator).await {
            Ok(AtVendor::Revoked) => {}
            Ok(AtVendor::Irrevocable(why)) => removal
                .unrevoked
                .push(format!("The account at {route} has ended only in Ringway, because {why}.")),
            Ok(AtVendor::Pending(cause)) => removal.errors.push(format!("the account at {route}: {cause}")),
            Err(error) => removal.errors.push(format!("can't delete the account at {route}: {error}")),
        }
    }

    // Only the backup may have a state.
    let routes = admin.backends.served_routes();
    let possible = routes
        .iter()
        .filter(|route| route.has_states_of_callers())
        .map(|route| caller_state_id(route.state_name(), caller));
    let ids = BTreeSet::from_iter(possible.chain(states));
    for &id in &ids {
        match Box::pin(deletion::delete(admin, id, false)).await {
            Ok(fate) => removal.backup = removal.backup.max(json!(fate).as_str().map(str::to_owned)),
            Err(StateError::NotFound | StateError::SessionDeleted) => {}
            Err(error) => removal.errors.push(format!("can't delete the state {id}: {error}")),
        }
    }
    // The inventory that follows shows what a silent node may still have.
    let wait = Wait::AtMost(REMOVAL_TIMEOUT);
    let _ = admin.nodes.ask_all(admin, StopServers(caller), wait).await;
    let _ = admin.nodes.ask_all(admin, DeleteHomes(caller), wait).await;

    if let Some(coverage) = admin.offsite.as_ref().and_then(|offsite| offsite.coverage())
        && let Some(error) = join_all(ids.iter().map(|id| coverage.wait_for_deletion(*id)))
            .await
            .into_iter()
            .find_map(Result::err)
    {
        removal.errors.push(error.to_string());
    }
    removal.after = Inventory::take(admin, caller).await.user;
    removal.complete =
        removal.errors.is_empty() && !removal.after.has_data() && removal.after.absent.is_empty();
    let name = removal.before.caller_name.as_ref().unwrap_or(&removal.before.caller);
    tracing::info!(caller = name, complete = removal.complete, "an operator has removed a user");
    removal
}
