//! Finds the callers who are blocked, or whose last API key was removed.

use super::Rights;
use crate::callers::stream_credential::LatestAuth;
use foldhash::{HashMap, HashSet};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use proto::id::{Principal, RouteId};
use ringway_auth::api_keys::ApiKeys;
use std::sync::Arc;
use tokio::sync::watch;

/// Keeps the removed callers of `rights` current. Never returns.
///
/// Only a caller that this node has seen listed counts as removed. Any other may have a token, or a new key that only
/// its entry node has read so far.
pub(super) async fn follow(auth: LatestAuth, rights: &watch::Sender<Rights>) {
    let mut settings = auth.subscribe();
    let mut ever_listed = HashMap::<RouteId, HashSet<Principal>>::default();
    loop {
        let (routes, authenticator) = settings.borrow_and_update().clone();
        // Subscribe before reading, so that no change is missed.
        let files = routes.iter().filter_map(|route| authenticator.api_keys(route));
        let mut reloads: FuturesUnordered<_> =
            files.map(ApiKeys::subscribe).map(|mut reloads| async move { reloads.changed().await }).collect();

        let mut removed = HashSet::default();
        ever_listed.retain(|route, _| routes.by_id(*route).is_some());
        for route in routes.iter().filter(|route| route.auth.is_some() && route.rechecks_streams) {
            let holders = authenticator.api_keys(route).map(ApiKeys::holders).unwrap_or_default();
            let listed: HashSet<_> = holders.iter().copied().collect();
            let known = ever_listed.entry(route.id).or_default();
            removed.extend(known.difference(&listed).map(|caller| (route.id, *caller)));
            known.extend(listed);
        }
        let mut blocks = authenticator.context.blocked.clone();
        let blocked = blocks.borrow_and_update().clone();
        rights.send_modify(|rights| {
            rights.removed_callers = Arc::new(removed);
            rights.blocked_callers = blocked;
        });

        tokio::select! {
            _ = settings.changed() => {}
            Ok(()) = blocks.changed() => {}
            Some(_) = reloads.next() => {}
        }
    }
}
