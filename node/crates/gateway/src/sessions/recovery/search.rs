//! Pings an upstream session, at its own address and at the other addresses of its route.

use super::observe::{SendResult, observe};
use crate::backends::Backends;
use crate::backends::upstream_session::{UpstreamSession, recorded_place};
use crate::routed_request::RoutedRequest;
use crate::sessions::shared_repair::UNREACHABLE;
use crate::timers::{BRIEF_PING_TIME_MAX, PING_TIME_MAX};
use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode, header};
use proto::wire::{Record, ReplicaState};
use ringway_accounts::session_id::MarkedId;
use ringway_config::Route;
use ringway_decisions::link::{Observation, Rejection};
use ringway_http::cookies::Cookies;
use ringway_http::headers::{Headers, JSON, JSON_OR_EVENTS, LAST_EVENT_ID};
use ringway_mcp as mcp;
use ringway_os::clock;
use ringway_upstream::Replica;
use serde_json::json;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Limit on other addresses to ping. Behind a balancer all of them know a session, and otherwise usually none.
const OTHERS_MAX: usize = 16;
/// Minimum length of a session id that counts as unique. A shorter id may be a counter, and match another client's
/// session at another server.
const UNIQUE_ID_LEN_MIN: usize = 16;
/// The end of a made-up session id. It is as long as the last group of a UUID, and valid in decimal, hexadecimal, base32
/// and base64, so that a server looks the id up instead of rejecting its form.
const MADE_UP_END: &str = "777777777777";

#[derive(Clone, Debug)]
pub(in crate::sessions) struct Prober {
    pub(super) backends: Arc<Backends>,
    pub(super) route: Arc<Route>,
    /// The client's path and query, and its headers. Either may carry credentials.
    pub(super) target: String,
    pub(super) headers: Headers,
    pub(super) client_ip: Option<IpAddr>,
    pub(super) is_for_listener: bool,
    /// Whether the client's request is a GET.
    pub(super) is_for_stream: bool,
}

impl Prober {
    pub(crate) fn new(backends: &Arc<Backends>, route: Arc<Route>, request: &RoutedRequest) -> Self {
        let prober = Self::with_headers(backends, route, request.headers.clone());
        Self {
            target: request.target.clone(),
            client_ip: request.client_ip,
            is_for_stream: request.method == Method::GET,
            ..prober
        }
    }

    pub(super) fn with_headers(backends: &Arc<Backends>, route: Arc<Route>, mut headers: Headers) -> Self {
        headers.remove(LAST_EVENT_ID);
        headers.remove(header::CONTENT_LENGTH);
        headers.insert(header::ACCEPT, JSON_OR_EVENTS);
        headers.insert(header::CONTENT_TYPE, JSON);
        let (target, client_ip) = (route.path.clone(), None);
        Self {
            backends: backends.clone(),
            route,
            target,
            headers,
            client_ip,
            is_for_listener: false,
            is_for_stream: false,
        }
    }

    /// Sends a message that Ringway originates in a session, and classifies the result.
    pub(super) async fn post(&self, upstream: &UpstreamSession, body: Bytes) -> (Observation, SendResult) {
        let Self { backends, route, target, headers, .. } = self;
        let sent =
            backends.send_in_session(Method::POST, route, target, upstream, headers, body.clone()).await;
        if let Some(response) = sent.as_ref().ok().filter(|response| response.status().is_success()) {
            upstream.update_cookies(response.headers());
        }
        observe(upstream, &Method::POST, headers, &body, sent).await
    }

    pub(super) async fn ping(&self, upstream: &UpstreamSession, is_brief: bool) -> (Observation, SendResult) {
        // Ids must be unique, since concurrent pings at several addresses may reach one server.
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let id = format!("ringway-ping-{:x}", NEXT.fetch_add(1, Ordering::Relaxed));
        let ping = mcp::Message::request(json!(id), mcp::Method::Ping, "").into_bytes();
        let pinging = async {
            let (observation, sent) = self.post(upstream, ping).await;
            let observation = match (observation, &sent) {
                (_, Ok(response)) if response.status() == StatusCode::GATEWAY_TIMEOUT => {
                    Observation::GatewayTimeout
                }
                // A server without `ping` has accepted the session, whatever status it gives to that error.
                (Observation::Rejected(Rejection { code: Some(mcp::METHOD_NOT_FOUND), .. }), _) => {
                    Observation::Answered
                }
                _ => observation,
            };
            (observation, sent)
        };

        // A server that stays silent for longer than a busy one would has hung, or ignores pings in all its sessions.
        let (limit, on_timeout) = if is_brief {
            (BRIEF_PING_TIME_MAX, Observation::Silent)
        } else {
            (PING_TIME_MAX, Observation::Failed)
        };
        timeout(limit, pinging).await.unwrap_or((on_timeout, Err(UNREACHABLE)))
    }

    /// Pings a session that the server of `upstream` does not have.
    pub(super) async fn ping_made_up(&self, upstream: &UpstreamSession) -> Observation {
        let Some(id) = made_up_id(&upstream.session) else { return Observation::Inconclusive };
        let mut made_up = upstream.clone_without_load();
        made_up.session = id;
        self.ping(&made_up, false).await.0
    }

    /// Pings the record's upstream session at the replicas other than `own`. Returns the first one that has it.
    pub(super) async fn try_others(
        &self,
        record: &Record,
        own: Option<&UpstreamSession>,
    ) -> (Observation, Option<UpstreamSession>) {
        let (observation, found) =
            self.ping_all(self.candidates(record, own).await.unwrap_or_default()).await;
        if found.is_some() {
            return (observation, found);
        }
        match own {
            Some(own) => match self.find_detour(own).await {
                Some(detour) => (Observation::Answered, Some(detour)),
                None => (observation, None),
            },
            None => {
                let (at_peers, found) = self.ping_all(self.through_peers(record).unwrap_or_default()).await;
                (Observation::most_promising([observation, at_peers]), found)
            }
        }
    }

    /// Returns the paths through other nodes to a session whose server this node does not have.
    fn through_peers(&self, record: &Record) -> Option<Vec<UpstreamSession>> {
        let recorded = record.current_upstream.as_ref()?;
        let session = HeaderValue::from_bytes(recorded.session.as_bytes()).ok()?;
        let place = recorded_place(record, recorded).unwrap_or_default();
        let cookies = Cookies::from_lines(place.cookies);
        let session_at = |replica| {
            UpstreamSession::new(replica, session.clone(), cookies.clone(), None).clone_without_load()
        };
        let paths = self.backends.paths_through_peers(&self.route, &recorded.url, place.address, None);
        Some(paths.into_iter().map(session_at).collect())
    }

    /// Looks for a node that still reaches the session's server.
    async fn find_detour(&self, own: &UpstreamSession) -> Option<UpstreamSession> {
        let detours = self.backends.detours(&self.route, own.replica()).await;
        let sessions = detours.iter().map(|replica| own.with_replica(replica).clone_without_load());
        let detour = self.ping_all(sessions.collect()).await.1?;
        // The server itself may have been down until just now.
        let is_back = own.replica().keeps_users() && self.ping(own, true).await.0 == Observation::Answered;
        Some(if is_back { own.clone_without_load() } else { detour })
    }

    async fn ping_all(&self, sessions: Vec<UpstreamSession>) -> (Observation, Option<UpstreamSession>) {
        let mut pings = JoinSet::new();
        for upstream in sessions {
            let prober = self.clone();
            pings.spawn(async move { (prober.ping(&upstream, true).await.0, upstream) });
        }

        let mut failures = Vec::new();
        while let Some(pinged) = pings.join_next().await {
            match pinged {
                Ok((Observation::Answered, upstream)) => return (Observation::Answered, Some(upstream)),
                Ok((observation, _)) => failures.push(observation),
                Err(_) => failures.push(Observation::Inconclusive),
            }
        }
        (Observation::most_promising(failures), None)
    }

    async fn candidates(
        &self,
        record: &Record,
        own: Option<&UpstreamSession>,
    ) -> Option<Vec<UpstreamSession>> {
        let current_upstream = record.current_upstream.as_ref()?;
        let session = HeaderValue::from_bytes(current_upstream.session.as_bytes()).ok()?;
        let recorded = recorded_place(record, current_upstream);
        let has_same_url = |replica: &Replica| *replica.upstream.name() == *current_upstream.url;
        // A short id is probed only at the same URL, and only if the record has no address: the current address is then
        // just a guess.
        let may_ping = |replica: &Replica| {
            session.len() >= UNIQUE_ID_LEN_MIN
                || (recorded.is_none() && has_same_url(replica))
                || own.is_some_and(|own| self.backends.is_same_server(own.replica(), replica))
        };
        let is_own = |replica: &Arc<Replica>| own.is_some_and(|own| Arc::ptr_eq(own.replica(), replica));

        let backend = self.backends.backend(&self.route);
        backend.replicas.wait_resolved().await;
        let mut replicas = backend.replicas.current().to_vec();
        replicas.retain(|replica| {
            may_ping(replica) && !is_own(replica) && !replica.is_retired() && !replica.upstream.is_bridged()
        });
        // A session that has gone through another node may return to this node's path, although that is out of service.
        if let Some(remote) = own.map(UpstreamSession::replica).filter(|own| own.remote_node().is_some()) {
            let direct = backend.replicas.by_tag(remote.tag()).filter(|direct| {
                direct.state(clock::now()) == ReplicaState::Retired
                    && direct.keeps_users()
                    && self.backends.is_same_server(remote, direct)
            });
            replicas.extend(direct);
        }

        let address = recorded.as_ref().and_then(|location| location.address);
        replicas.sort_by_cached_key(|replica| {
            (replica.address != address, !has_same_url(replica), !replica.is_healthy())
        });
        replicas.truncate(OTHERS_MAX);

        let cookies = own.map_or_else(
            || Cookies::from_lines(recorded.unwrap_or_default().cookies),
            UpstreamSession::cookies,
        );
        let session_at = |replica| {
            UpstreamSession::new(replica, session.clone(), cookies.clone(), None).clone_without_load()
        };
        Some(replicas.into_iter().map(session_at).collect())
    }
}

/// Returns an id of the same form as `real`, unless the server has issued none.
fn made_up_id(real: &HeaderValue) -> Option<HeaderValue> {
    let alter = |id: &str| format!("{}{MADE_UP_END}", &id[..id.len().saturating_sub(MADE_UP_END.len())]);
    let text = real.to_str().ok()?; // ASCII, so it can be cut anywhere
    let made_up = match MarkedId::parse(text.as_bytes()) {
        Some(mark) if mark.is_stateless() => return None,
        Some(mark) => MarkedId { own: &alter(mark.own), ..mark }.to_string(),
        None => alter(text),
    };
    HeaderValue::from_bytes(made_up.as_bytes()).ok().filter(|made_up| made_up != real)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn made_up_id_keeps_the_form_of_the_real_one() {
        for (real, expected) in [
            ("0b9e6f0e-5f0c-4c57-9d0e-3a1f6b2c8d4e", Some("0b9e6f0e-5f0c-4c57-9d0e-777777777777")),
            ("7", Some("777777777777")),
            ("777777777777", None),
            ("abc~account~1f~2025-06-18", Some("777777777777~account~1f~2025-06-18")),
            ("~account~1f~2025-06-18", None),
        ] {
            let made_up = made_up_id(&HeaderValue::from_static(real));
            assert_eq!(made_up, expected.map(HeaderValue::from_static), "{real}");
        }
    }
}
