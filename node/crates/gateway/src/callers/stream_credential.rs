//! Tells an open stream when a new request with the stream's credential would be refused.

use crate::callers::authenticator::Authenticator;
use crate::callers::blocks::BlockedCallers;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use proto::id::RouteId;
use ringway_auth::api_keys::ApiKeys;
use ringway_config::{Auth, Route, ServedRoutes};
use ringway_http::headers::Headers;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::watch;

type Settings = (Arc<ServedRoutes>, Arc<Authenticator>);

/// The routes and the authenticator of the latest configuration.
#[derive(Clone, Debug)]
pub struct LatestAuth(watch::Sender<Settings>);

/// The credential with which a stream was opened.
pub struct StreamCredential {
    latest: watch::Receiver<Settings>,
    route: RouteId,
    header: Option<(HeaderName, HeaderValue)>,
}

/// What a credential is good for at the moment.
struct Grant {
    /// The members of a merged route whose `require` the caller does not meet.
    closed_members: Vec<RouteId>,
    expires_in: Option<Duration>,
    key_changes: Option<watch::Receiver<()>>,
    blocks: BlockedCallers,
}

impl LatestAuth {
    pub fn new(routes: Arc<ServedRoutes>, auth: Arc<Authenticator>) -> Self {
        Self(watch::Sender::new((routes, auth)))
    }

    pub fn replace(&self, routes: Arc<ServedRoutes>, auth: Arc<Authenticator>) {
        self.0.send_replace((routes, auth));
    }

    pub fn subscribe(&self) -> watch::Receiver<Settings> {
        self.0.subscribe()
    }

    pub(crate) fn routes(&self) -> Arc<ServedRoutes> {
        self.0.borrow().0.clone()
    }

    /// Watches the credential in a request's `headers`. The request may have none, since a reload can add `auth`.
    pub fn watch(&self, route: &Route, headers: &Headers) -> Box<StreamCredential> {
        let name =
            if let Some(Auth::Header(name)) = route.auth.as_deref() { name.clone() } else { AUTHORIZATION };
        self.watch_header(route, headers.get_owned(&name).map(|value| (name, value)))
    }

    pub(crate) fn watch_authorization(&self, route: &Route, value: HeaderValue) -> Box<StreamCredential> {
        self.watch_header(route, Some((AUTHORIZATION, value)))
    }

    fn watch_header(
        &self,
        route: &Route,
        header: Option<(HeaderName, HeaderValue)>,
    ) -> Box<StreamCredential> {
        Box::new(StreamCredential { latest: self.0.subscribe(), route: route.id, header })
    }
}

impl StreamCredential {
    /// Completes when the token expires, the key is revoked, the caller is blocked, or a reload takes the route or one of
    /// its members from the caller.
    pub(crate) async fn ended(mut self) {
        let mut closed_before: Option<Vec<RouteId>> = None;
        while let Some(Grant { closed_members, expires_in, key_changes, mut blocks }) =
            Box::pin(self.check()).await
        {
            if closed_before
                .is_some_and(|before| closed_members.iter().any(|member| !before.contains(member)))
            {
                break;
            }
            closed_before = Some(closed_members);
            tokio::select! {
                Ok(()) = self.latest.changed() => {}
                Ok(()) = blocks.changed() => {}
                Some(()) = async { key_changes?.changed().await.ok() } => {}
                () = tokio::time::sleep(expires_in.unwrap_or_default()), if expires_in.is_some() => {}
                else => pending().await,
            }
        }
        tracing::debug!("a stream's credential is no longer accepted");
    }

    async fn check(&mut self) -> Option<Grant> {
        let (routes, auth) = self.latest.borrow_and_update().clone();
        let route = routes.by_id(self.route)?;
        // Subscribe before the check, so that no change is missed.
        let key_changes = auth.api_keys(route).map(ApiKeys::subscribe);
        let mut blocks = auth.context.blocked.clone();
        blocks.mark_unchanged();
        let mut grant = Grant { closed_members: Vec::new(), expires_in: None, key_changes, blocks };
        let Some(identity) = auth.check(route, &Headers::from_iter(self.header.clone())).await.ok()?.identity
        else {
            return Some(grant);
        };

        let members =
            route.members.iter().filter_map(|member| routes.by_id(RouteId::from_path(&member.route)));
        grant
            .closed_members
            .extend(members.filter(|member| identity.find_unmet(member).is_some()).map(|member| member.id));
        grant.expires_in = identity.valid_until_s.map(|last_s| {
            (UNIX_EPOCH + Duration::from_secs(last_s + 1))
                .duration_since(SystemTime::now())
                .unwrap_or_default()
        });
        identity.find_unmet(route).is_none().then_some(grant)
    }
}

/// Like [`StreamCredential::ended`], but never completes without a credential.
pub(crate) async fn credential_ended(credential: Option<Box<StreamCredential>>) {
    match credential {
        Some(credential) => Box::pin(credential.ended()).await,
        None => pending().await,
    }
}
