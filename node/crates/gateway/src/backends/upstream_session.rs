//! A session at an upstream: its replica, its upstream id, and the cookies by which a sticky load balancer routes it,
//! whether or not the client handles cookies.

use super::choice::SessionCountGuard;
use super::upstreams::BridgedSessionGuard;
use hyper::header::HeaderValue;
use proto::id::{UpstreamBirth, UpstreamPlace};
use proto::wire::{Record, StateRef};
use ringway_accounts::session_id::MarkedId;
use ringway_bridge::is_translated;
use ringway_http::cookies::Cookies;
use ringway_http::headers::{Headers, SESSION_ID, name};
use ringway_mcp::channel::ReadOnlyFlag;
use ringway_mcp::memory::MemoryLink;
use ringway_merge::Ledger;
use ringway_runtime::MutexExt;
use ringway_upstream::{Replica, UNREACHABLE_ADDRESS};
use std::sync::{Arc, Mutex, OnceLock};

#[derive(Debug)]
pub(crate) struct UpstreamSession {
    pub(crate) count_guard: SessionCountGuard,
    pub(crate) session: HeaderValue,
    /// Allocated lazily, since few servers set cookies.
    cookies: OnceLock<Box<Mutex<Cookies>>>,
    /// Keeps a bridged server alive until the session ends. `None` if an HTTP server manages the session.
    bridge_guard: Option<Box<BridgedSessionGuard>>,
}

impl UpstreamSession {
    pub(crate) fn new(
        replica: Arc<Replica>,
        session: HeaderValue,
        cookies: Cookies,
        bridge_guard: Option<BridgedSessionGuard>,
    ) -> Self {
        let cookies = (!cookies.is_empty()).then(|| Box::new(Mutex::new(cookies)));
        Self {
            count_guard: SessionCountGuard::new(replica),
            session,
            cookies: cookies.map_or_else(OnceLock::new, OnceLock::from),
            bridge_guard: bridge_guard.map(Box::new),
        }
    }

    pub(crate) fn replica(&self) -> &Arc<Replica> {
        &self.count_guard.replica
    }

    /// Returns the parts of the id on a route with `account`.
    pub(crate) fn mark(&self) -> Option<MarkedId<'_>> {
        MarkedId::parse(self.session.as_bytes())
    }

    /// Returns whether this node's bridge holds the session, rather than an HTTP server.
    pub(crate) fn is_bridged(&self) -> bool {
        self.replica().upstream.is_bridged() || is_translated(self.session.as_bytes())
    }

    /// Marks the replica as reachable. Skipped for translated sessions, where the translator may have answered without
    /// the replica.
    #[inline]
    pub(crate) fn record_response(&self) {
        if !self.replica().is_reachable()
            && !is_translated(self.session.as_bytes())
            && !self.mark().is_some_and(MarkedId::is_stand_in)
        {
            self.replica().record_response();
        }
    }

    /// Returns the reference to the server's durable state.
    pub(crate) fn state(&self) -> Option<&StateRef> {
        self.bridge_guard.as_ref()?.state.as_ref()
    }

    pub(crate) fn read_only_flag(&self) -> Option<&ReadOnlyFlag> {
        self.bridge_guard.as_ref()?.has_only_read.as_ref()
    }

    pub(crate) fn memory(&self) -> Option<&MemoryLink> {
        self.bridge_guard.as_ref()?.memory.as_deref()
    }

    pub(crate) fn has_stub(&self) -> bool {
        self.bridge_guard.as_ref().is_some_and(|guard| guard.has_stub)
    }

    /// Returns whether a bridged server has a task or a pending question.
    pub(crate) fn has_open_work(&self) -> bool {
        self.bridge_guard.as_ref().is_some_and(|guard| guard.bridges.has_open_work(&guard.session))
    }

    /// Returns whether a bridged server runs a call whose client has an event id for it.
    pub(crate) fn has_resumable_call(&self) -> bool {
        self.bridge_guard.as_ref().is_some_and(|guard| guard.bridges.has_resumable_call(&guard.session))
    }

    /// Records that this session replaces an earlier one, whose tasks a bridged server may not know.
    pub(crate) fn mark_replacement(&self) {
        if let Some(guard) = &self.bridge_guard {
            guard.bridges.mark_replacement(&guard.session);
        }
    }

    /// Returns the member sessions, if the server is a merger.
    pub(crate) fn ledger(&self) -> Option<&Arc<Ledger>> {
        self.bridge_guard.as_ref()?.ledger.as_ref()
    }

    /// Stores the member sessions, or the reference to the durable state, in the session's record.
    pub(crate) fn write_state_to(&self, record: &mut Record) {
        if let Some(ledger) = self.ledger() {
            record.set_members(&ledger.commit());
        }
        let Some(state) = self.state().cloned() else { return };
        record.set_state(&match record.state().filter(|known| known.id == state.id) {
            Some(known) => StateRef { content: state.content, holder: state.holder, ..known },
            None => state,
        });
    }

    pub(crate) fn cookies(&self) -> Cookies {
        self.cookies.get().map(|cookies| cookies.locked().clone()).unwrap_or_default()
    }

    /// Sets the upstream's session id and cookies in a request, overriding the client's.
    pub(crate) fn apply_headers(&self, headers: &mut Headers) {
        headers.insert(SESSION_ID, &self.session);
        if let Some(cookies) = self.cookies.get() {
            cookies.locked().add_to_request(headers);
        }
    }

    /// Returns a handle for the same session through `replica`. The handle does not keep a bridged server alive.
    pub(crate) fn with_replica(&self, replica: &Arc<Replica>) -> Self {
        Self::new(replica.clone(), self.session.clone(), self.cookies(), None)
    }

    /// Returns a copy that does not count toward the replica's load.
    pub(crate) fn clone_without_load(&self) -> Self {
        let copy = self.with_replica(self.replica());
        copy.count_guard.release();
        copy
    }

    pub(crate) fn write_to(&self, record: &mut Record) {
        let session = self.session.to_str().unwrap_or_default().into();
        let current_upstream = UpstreamBirth { url: self.replica().upstream.name(), session };
        self.place().write_to(&mut record.fields, &current_upstream);
        record.current_upstream = Some(current_upstream);
        self.write_state_to(record);
    }

    /// Applies a response's `Set-Cookie` headers. Returns whether the record needs an update.
    pub(crate) fn update_cookies(&self, response: &Headers) -> bool {
        if self.cookies.get().is_none() && !response.contains_key(name::SET_COOKIE) {
            return false;
        }
        let cookies = self.cookies.get_or_init(Box::default);
        self.replica().update_cookies(&mut cookies.locked(), response)
    }

    /// Returns the replica's address and the cookies, for the session's record.
    pub(crate) fn place(&self) -> UpstreamPlace {
        let replica = self.replica();
        UpstreamPlace {
            address: replica.address,
            cookies: self.cookies().to_lines(),
            node: replica.remote_node(),
        }
    }
}

pub(crate) fn response_cookies(replica: &Replica, response: &Headers) -> Cookies {
    let mut cookies = Cookies::default();
    replica.update_cookies(&mut cookies, response);
    cookies
}

/// Returns the replica's address and cookies from the record or, if the session never moved, from its id.
pub(crate) fn recorded_place(record: &Record, current_upstream: &UpstreamBirth) -> Option<UpstreamPlace> {
    [&record.fields, &record.birth.fields]
        .into_iter()
        .find_map(|fields| UpstreamPlace::from_fields(fields, current_upstream))
}

/// Returns whether a record's last upstream session was a translator's.
pub(crate) fn was_translated(record: &Record) -> bool {
    record.current_upstream.as_ref().is_some_and(|upstream| is_translated(upstream.session.as_bytes()))
}

/// Replaces the address in a record with an unreachable one, which forces a repair of the session.
pub(crate) fn invalidate_address(record: &mut Record) {
    let Some(current_upstream) = &record.current_upstream else { return };
    let location = UpstreamPlace {
        address: Some(UNREACHABLE_ADDRESS),
        ..recorded_place(record, current_upstream).unwrap_or_default()
    };
    location.write_to(&mut record.fields, current_upstream);
}
