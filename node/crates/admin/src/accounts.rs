//! `/v1/accounts`: lists and revokes users' accounts.

use super::query::QueryError;
use super::{Admin, users};
use futures_util::future::join_all;
use hyper::Method;
use proto::id::RouteId;
use proto::wire::StateLabel;
use ringway_accounts::{AccountKey, Actor};
use ringway_admin_api::{AccountList, ListedAccount};
use ringway_config::AccountScope;
use ringway_state::StateError;
use ringway_state::listing::Listing;
use serde_json::{Value, json};
use std::sync::Arc;

const CONCURRENT_MAX: usize = 64;

/// Takes `caller=NAME&route=PATH`. A DELETE needs one of them, so that a slip can't revoke all accounts.
pub(super) async fn handle(admin: &Admin, method: &Method, query: &str) -> Result<Value, QueryError> {
    let (mut callers, mut route) = (None, None);
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        match &*key {
            "caller" => callers = Some(users::candidates(admin, value.trim()).await),
            "route" => route = Some(value.trim().trim_matches('/').to_owned()),
            _ => return Err(QueryError::UnknownKey { key: key.into_owned(), known: "caller and route" }),
        }
    }
    let revokes = *method == Method::DELETE;
    if revokes && callers.is_none() && route.is_none() {
        return Err(QueryError::NoFilter);
    }
    let is_wanted = |key: &AccountKey| {
        callers.as_ref().is_none_or(|it| it.contains(&key.caller))
            && route.as_ref().is_none_or(|it| it == key.route.trim_matches('/'))
    };

    let (mut listing, mut accounts) = (Listing::new(&admin.states), Vec::new());
    while let Some(page) = listing.next_page().await {
        let heads = page.values().filter_map(|survey| survey.newest()).filter(|head| head.root.is_some());
        let found =
            Vec::from_iter(heads.filter_map(|head| {
                Some((AccountKey::from_label(&head.label).filter(is_wanted)?, &head.label))
            }));
        for batch in found.chunks(CONCURRENT_MAX) {
            accounts
                .extend(join_all(batch.iter().map(|(key, label)| list(admin, key, label, revokes))).await);
        }
    }
    accounts.sort_by(|one, other| (&one.route, &one.caller_name).cmp(&(&other.route, &other.caller_name)));
    Ok(json!(AccountList {
        accounts,
        unreachable: listing.missing_nodes().iter().map(ToString::to_string).collect()
    }))
}

async fn list(admin: &Admin, key: &AccountKey, label: &StateLabel, revokes: bool) -> ListedAccount {
    let found = if revokes {
        revoke(admin, key.clone()).await.map(|()| (json!("revoked"), None))
    } else {
        let described = admin.accounts.describe(key, scope_of(admin, key).as_deref()).await;
        described.map(|found| {
            found.map_or((json!("lost"), None), |(condition, since_s)| (json!(condition), Some(since_s)))
        })
    };
    let error = found.as_ref().err().map(ToString::to_string);
    let (state, connected_s) = found.unwrap_or_default();
    ListedAccount {
        route: key.route.clone(),
        caller: Some(key.caller.to_string()),
        caller_name: label.readable_caller_name().map(str::to_owned),
        state: state.as_str().unwrap_or("unknown").to_owned(),
        connected_at: connected_s.map(|seconds| seconds * 1_000),
        error,
    }
}

pub(super) async fn revoke(admin: &Admin, key: AccountKey) -> Result<(), StateError> {
    let scope = scope_of(admin, &key);
    admin.accounts.disconnect(key, scope, Actor::Operator).await
}

fn scope_of(admin: &Admin, key: &AccountKey) -> Option<Arc<AccountScope>> {
    admin.backends.route(RouteId::from_path(&key.route))?.account().cloned()
}
