//! Creates a session over either transport: seals its id, inserts it into the table, and briefly waits for a standby to
//! confirm the record before the client gets the id.

use super::admission::{Admission, ClientPermit, SessionPermits};
use super::changing_lists::ChangingLists;
use super::deps::{NEEDS_OWNER, SessionDeps};
use super::event_ids;
use super::responses::buffered_body;
use super::saving::StateSaver;
use super::stream_readers::SessionStream;
use super::sweeper::Sweeper;
use super::table::live::{LiveSession, SessionGuard};
use crate::backends::choice::SessionCountGuard;
use crate::backends::opening::{Candidates, InitializeRequest, OpenResponse};
use crate::backends::translation::Translation;
use crate::backends::upstream_session::response_cookies;
use crate::routed_request::{Directive, RoutedRequest};
use hyper::header::HeaderValue;
use proto::encoding::{ExtensionFields, Field};
use proto::id::{Birth, COOKIES_IN_ID_LEN_MAX, Nonce, SessionId, UpstreamBirth, UpstreamPlace};
use proto::protocol::OnLoss;
use proto::wire::{GoneReason, INITIALIZE_LEN_MAX, Limit, Reason, Record, Refusal};
use ringway_cluster::{placement, seconds_since_epoch};
use ringway_config::Route;
use ringway_decisions::records::SessionHolding;
use ringway_http::body::with_guard;
use ringway_http::headers::{Headers, SESSION_ID};
use ringway_http::response::Response;
use ringway_log::{SESSION, request_context};
use ringway_metrics::RouteLabels;
use std::sync::Arc;
use std::time::Instant;

/// Bounds on a record's lifetime at its standbys. The owner renews it four times per lifetime.
const RECORD_TTL_S_MIN: u32 = 60;

const RECORD_TTL_S_MAX: u32 = 24 * 3_600;

/// Cookie size limit for isolated nodes, which get only the id. Fits the cookies of common balancers.
const COOKIES_IF_ISOLATED_LEN_MAX: usize = 1_000;

/// A session whose id is ready to be sent to the client.
pub(super) struct NewSession {
    pub(super) id: SessionId,
    /// The session id as the client receives it.
    pub(super) sealed: HeaderValue,
    pub(super) guard: SessionGuard,
}

#[derive(Debug)]
pub(super) struct SessionCreator {
    pub(super) deps: SessionDeps,
    pub(super) admission: Arc<Admission>,
    pub(super) sweeper: Arc<Sweeper>,
    pub(super) saver: Arc<StateSaver>,
}

impl SessionCreator {
    /// Opens a session at an upstream of the route and seals its id.
    pub(super) async fn open(
        &self,
        request: &RoutedRequest,
        candidates: Candidates,
    ) -> Result<Response, Refusal> {
        let began = Instant::now();
        let permits = self.admit(request).await?;
        let nonce = self.draw_nonce(request);
        let opened = self.initialize(&self.handshake(request, nonce)?, candidates).await?;
        let response = self.create_from_response(request, nonce, opened, permits).await?;
        if response.headers().contains_key(SESSION_ID) {
            self.deps.metrics.open_seconds.observe(began.elapsed().as_secs_f64());
            self.record_opened(&request.route);
        }
        Ok(response)
    }

    pub(super) fn draw_nonce(&self, request: &RoutedRequest) -> Nonce {
        if let Some(Directive::OpenBeside(merged)) = request.directive {
            return placement::draw_nonce_beside(&self.deps.cluster, merged);
        }
        placement::draw_nonce(&self.deps.cluster)
    }

    /// Admits a session. At a session limit, first evicts an idle server without unsaved state.
    async fn admit(&self, request: &RoutedRequest) -> Result<SessionPermits, Refusal> {
        loop {
            let permits = self.admission.acquire(request).await;
            let route = match permits {
                Err(Refusal::Undelivered { reason: Reason::Limited(Limit::RouteSessions), .. })
                    if request.route.command().is_some() =>
                {
                    Some(request.route.id)
                }
                Err(Refusal::Undelivered { reason: Reason::Limited(Limit::NodeSessions), .. })
                    if self.deps.host.children.count() > 0 =>
                {
                    None
                }
                _ => return permits,
            };
            if !self.sweeper.make_room_for_session(route) {
                return permits;
            }
        }
    }

    fn handshake(&self, request: &RoutedRequest, nonce: Nonce) -> Result<Arc<InitializeRequest>, Refusal> {
        let mut handshake = InitializeRequest::from_request(request)?;
        handshake.merger.session = Some(nonce);
        if self.deps.cluster.is_isolated() {
            handshake.translation = Translation::Never; // other nodes could not reach the translator
        }
        Ok(Arc::new(handshake))
    }

    /// Sends a client's `initialize` to the route's replicas until one responds.
    async fn initialize(
        &self,
        handshake: &Arc<InitializeRequest>,
        candidates: Candidates,
    ) -> Result<OpenResponse, Refusal> {
        let rank = placement::rank(&self.deps.cluster);
        self.deps.backends.open_hedged(handshake, &mut Vec::new(), candidates, rank).await
    }

    /// Admits a session whose `initialize` comes later, and counts it at a replica until then.
    pub(super) async fn reserve(
        &self,
        request: &RoutedRequest,
    ) -> Result<(SessionCountGuard, Option<ClientPermit>), Refusal> {
        let SessionPermits { opening: _opening, client_permit } = self.admit(request).await?;
        let replica =
            self.deps.backends.backend(&request.route).next_for_reservation(ringway_os::clock::now());
        Ok((SessionCountGuard::new(replica.ok_or(Refusal::not_run(Reason::Overloaded))?), client_permit))
    }

    /// Opens an upstream session for an existing session, replacing any previous one. Also returns whether one was
    /// opened.
    pub(super) async fn attach(
        &self,
        request: &RoutedRequest,
        live: &LiveSession,
    ) -> Result<(Response, bool), Refusal> {
        let handshake = self.handshake(request, live.nonce)?;
        let OpenResponse { mut response, replica, cleanup, .. } =
            match self.initialize(&handshake, Candidates::All).await {
                Ok(opened) => opened,
                // This node already owns the session, so the entry node can't try another one.
                Err(refusal) => self.deps.backends.open_remote(&handshake).await.ok_or(refusal)?,
            };
        let session_header =
            response.headers_mut().take(SESSION_ID).filter(|_| response.status().is_success());
        let Some(session) = session_header else { return Ok((response, false)) };
        session.to_str().map_err(|error| invalid_session_id(&request.route, &error))?;

        let cookies = response_cookies(&replica, response.headers());
        let upstream = self.deps.backends.attach_session(replica, session, cookies);
        let (changing_lists, response) = ChangingLists::read(&upstream, response).await?;
        let initialize: Arc<[u8]> = recorded_initialize(request).into();
        let record = self.deps.table.record(live.nonce).ok_or(Refusal::not_run(Reason::Moved))?;
        self.saver
            .bind(&Record { initialize: initialize.clone(), ..(*record).clone() }, upstream.state())
            .await?;
        self.deps.table.end_members(live.nonce, GoneReason::LostUpstream);

        let renewed = self.deps.table.replace_upstream(live, upstream, None, None, |record| {
            record.initialize = initialize;
            changing_lists.write_to(&mut record.fields);
        });
        renewed.ok_or(Refusal::not_run(Reason::Moved))?;
        cleanup.disarm();
        self.deps.backends.spawn_deletes(live.delete_request());
        self.deps.replicator.replicate(live.nonce).await;
        Ok((response, true))
    }

    /// Turns an upstream's response to `initialize` into the client's, creating a session if it has a session id.
    async fn create_from_response(
        &self,
        request: &RoutedRequest,
        nonce: Nonce,
        opened: OpenResponse,
        permits: SessionPermits,
    ) -> Result<Response, Refusal> {
        let SessionDeps { table, backends, .. } = &self.deps;
        let OpenResponse { mut response, replica, cleanup, .. } = opened;
        let SessionPermits { opening, client_permit } = permits;
        let Some(upstream_session) = response.headers_mut().take(SESSION_ID) else { return Ok(response) };
        if !response.status().is_success() {
            return Ok(response); // no session was opened, whatever the header says
        }

        let cookies = response_cookies(&replica, response.headers());
        let session =
            upstream_session.to_str().map_err(|error| invalid_session_id(&request.route, &error))?;
        let birth = UpstreamBirth { url: replica.upstream.name(), session: session.into() };

        let upstream = backends.attach_session(replica, upstream_session, cookies);
        let location = upstream.place();
        let mut fields = self.id_fields(&request.route, &birth, &location, upstream.state().is_some());
        let (changing_lists, mut response) = ChangingLists::read(&upstream, response).await?;
        changing_lists.write_to(&mut fields);

        let insert = |id: &SessionId| {
            let mut record = first_record(&request.route, id, 1, recorded_initialize(request));
            location.write_to(&mut record.fields, &birth);
            record.current_upstream = Some(birth.clone()); // the id lacks a long session
            upstream.write_state_to(&mut record);
            if upstream.memory().is_some() {
                record.set_memory_use(Default::default());
            }
            if let Some(Directive::OpenBeside(merged)) = request.directive {
                record.set_leader(merged);
            }
            drop(opening);
            // The route may have been reconfigured since the request arrived.
            let route = backends.route(request.route.id);
            Some(table.insert(record, route.unwrap_or_else(|| request.route.clone()), upstream))
        };
        let NewSession { sealed, guard, .. } =
            self.create_session(request, nonce, Some(birth.clone()), fields, client_permit, insert).await?;

        if let Some(state) = guard.live.upstream.as_ref().and_then(|upstream| upstream.state()) {
            let record = table.record(guard.live.nonce).ok_or(Refusal::not_run(Reason::Moved))?;
            self.saver.bind(&record, Some(state)).await.inspect_err(|_| table.discard(record.nonce))?;
        }
        cleanup.disarm();
        response.headers_mut().insert(SESSION_ID, sealed);
        let response =
            event_ids::with_id_marks(&guard.live, Some(SessionStream::Call(request.uid)), response);
        Ok(response.map(|body| with_guard(body, guard)))
    }

    /// Returns what a node without the session's record needs to know from the id.
    fn id_fields(
        &self,
        route: &Route,
        upstream: &UpstreamBirth,
        location: &UpstreamPlace,
        has_state: bool,
    ) -> ExtensionFields {
        let cluster = &self.deps.cluster;
        let cookies_max =
            if cluster.is_isolated() { COOKIES_IF_ISOLATED_LEN_MAX } else { COOKIES_IN_ID_LEN_MAX };
        if cluster.is_isolated() && location.cookies_len() > cookies_max {
            tracing::warn!(
                route = route.path,
                "the server's cookies are too long for a session id: other nodes may not reach the session"
            );
        }

        let mut fields = location.to_id_fields(upstream, cookies_max);
        if has_state && !route.keeps_state() {
            fields.set(Field::ExportsState, &true);
        }
        fields
    }

    /// Seals an id for a new session, which `insert` adds to the table. If the route keeps records, a standby gets
    /// 200 ms to confirm this one.
    pub(super) async fn create_session(
        &self,
        request: &RoutedRequest,
        nonce: Nonce,
        upstream: Option<UpstreamBirth>,
        fields: ExtensionFields,
        client_permit: Option<ClientPermit>,
        insert: impl FnOnce(&SessionId) -> Option<SessionGuard>,
    ) -> Result<NewSession, Refusal> {
        let SessionDeps { cluster, table, replicator, .. } = &self.deps;
        let opener = cluster.me();
        let mut birth = Birth {
            minted_s: seconds_since_epoch(),
            opener,
            route: request.route.id,
            principal: request.caller.principal(),
            upstream,
            fields,
        };
        let path = request.route.mcp_path(&request.target);
        if path != request.route.path {
            birth.fields.set(Field::PathBelow, &path);
        }
        let keys = Arc::clone(&cluster.seal_keys());
        birth.fields.set(Field::SealedWith, &keys.used_secret());
        if !cluster.is_isolated() {
            birth.shrink_to_fit();
        }
        let id = SessionId { nonce, birth };
        let sealed = keys.seal(id.nonce, &id.birth);
        let sealed = sealed.map_err(|error| invalid_session_id(&request.route, &error))?;
        let guard = insert(&id).ok_or(Refusal::not_run(Reason::Moved))?;
        if let Some(permit) = client_permit {
            guard.live.client_permit.get_or_init(|| Arc::new(permit));
        }
        replicator.replicate(id.nonce).await;

        let is_opener = cluster.me() == opener && self.deps.may_send(&guard.live);
        if !is_opener || table.holding(id.nonce) != SessionHolding::Live {
            // This node lost its lease while waiting. The client does not know of the session yet.
            table.discard(id.nonce);
            let is_translated = guard.live.is_bridged() && self.deps.backends.is_external_request(request);
            return Err(if is_translated { NEEDS_OWNER } else { Refusal::not_run(Reason::Moved) });
        }

        let sealed = HeaderValue::from_str(&sealed).expect("a sealed id is visible ASCII");
        request_context::set_session(&Headers::from_iter([(SESSION_ID, sealed.clone())]));
        tracing::debug!(target: SESSION, "session opened");
        Ok(NewSession { id, sealed, guard })
    }

    pub(super) fn record_opened(&self, route: &Route) {
        self.deps.metrics.opened.get_or_create(&RouteLabels { route: route.path.clone() }).inc();
    }
}

pub(super) fn first_record(route: &Route, id: &SessionId, epoch: u32, initialize: &[u8]) -> Record {
    Record { epoch, ..Record::new(id.nonce, id.birth.clone(), initialize.into(), record_ttl_s(route)) }
}

/// Returns the body of `initialize`, or nothing if it is too large for a record.
fn recorded_initialize(request: &RoutedRequest) -> &[u8] {
    Some(buffered_body(request)).filter(|body| body.len() <= INITIALIZE_LEN_MAX).unwrap_or_default()
}

fn invalid_session_id(route: &Route, error: &dyn std::fmt::Display) -> Refusal {
    tracing::warn!(route = route.path, %error, "the upstream's session id is not usable");
    Refusal::maybe_run(Reason::UpstreamInvalid)
}

/// Returns how long standbys retain a record that its owner does not renew; 0 if the route ends sessions with their
/// owner.
fn record_ttl_s(route: &Route) -> u32 {
    match route.on_loss {
        OnLoss::Expire => 0,
        OnLoss::Reinitialize => {
            let idle_s = u32::try_from(route.idle_timeout.as_secs()).unwrap_or(u32::MAX);
            idle_s.clamp(RECORD_TTL_S_MIN, RECORD_TTL_S_MAX)
        }
    }
}
