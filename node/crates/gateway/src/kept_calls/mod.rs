//! Keeps running calls and their responses, so that a call outlives the connections that carry it and runs only once.
//!
//! | node | keeps a call | for |
//! |---|---|---|
//! | the node that serves a forwarded call | from its arrival | the entry node after a broken hop, and the client after that node's end |
//! | the entry node | once its client has an event id that the server does not know | the client, which may resume at any node |
//! | the owner of a bridged session | from its result on | the client, once the session has moved or has dropped the result |
//! | the node of a stdio server | from its arrival from another node's session | that session's owner, after a broken link |
//!
//! A [`Recorder`] writes the response to a [`log`], the [`store`] bounds the memory of all logs, and [`fetch`] reads a log
//! from any node. Reading needs neither a lease nor the session, so it works across a takeover. A draining node
//! [hands its results over](handover).

pub mod fetch;
pub mod handover;
mod log;
mod recorder;
pub mod released;
mod stdio;
mod store;
#[cfg(test)]
mod tests;
mod unattended;

pub(crate) use log::{Head, LogReader};
pub(crate) use recorder::{AnswerSignal, Recorder};

use crate::routed_request::RoutedRequest;
use proto::id::{Nonce, Principal};
use ringway_bridge::{Bridges, CallStream};
use ringway_cluster::Services;
use ringway_cluster::queries::Nodes;
use ringway_cluster::version::Feature;
use ringway_host::LinkCall;
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use store::Store;

#[derive(Debug)]
pub struct KeptCalls {
    nodes: Nodes,
    store: Mutex<Store>,
    /// Knows the bridged calls that are still running.
    bridges: OnceLock<Weak<Bridges>>,
}

/// Names a call in the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum CallKey {
    /// The `uid` that all copies of a request share.
    Request(u64),
    /// A stream that the event ids of a bridged session name. Its log has only the response's event.
    Bridged(Nonce, CallStream),
    /// A call to a stdio server from another node's session. Its log has only the response.
    Linked(LinkCall),
}

/// Whose share of the memory a call uses: the caller's, or without authentication the session's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct User(Principal, Option<Nonce>);

impl User {
    pub(crate) fn new(principal: Principal, session: Option<Nonce>) -> Self {
        Self(principal, session.filter(|_| principal == Principal::ANYONE))
    }
}

/// Whether a finished call's response has left this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Delivery {
    /// The response has been sent, but may have been lost on its way.
    Sent,
    /// The response is still awaited, or another copy of the call may arrive.
    Unsent,
}

pub(crate) enum CallStart {
    /// The first copy to arrive, which must run.
    New(Recorder),
    /// Another copy has run or is running.
    Duplicate(LogReader),
    /// The original has arrived after a retry, and must not run.
    Late,
}

impl KeptCalls {
    pub fn new(nodes: Nodes) -> Self {
        Self { nodes, store: Mutex::default(), bridges: OnceLock::new() }
    }

    /// Lets other nodes read and hand over calls.
    pub fn offer(self: &Arc<Self>, services: &mut Services) {
        services.add::<fetch::ReadResponse>(self);
        services.add::<released::ReadCall>(self);
        services.add::<handover::AdoptResults>(self);
    }

    /// Registers a copy of a call that must not run twice. `copies` is the number of copies sent before it.
    pub(crate) fn begin_once(self: &Arc<Self>, uid: u64, user: User, copies: u8) -> CallStart {
        let key = CallKey::Request(uid);
        let mut store = self.store.locked();
        let log = match store.log(key) {
            Some(_) if copies == 0 => return CallStart::Late,
            Some(known) => return CallStart::Duplicate(LogReader::new(known)),
            None => store.begin(key),
        };
        // A retry is remembered, so that an earlier copy does not run if it arrives later.
        let delivery = (copies > 0).then_some(Delivery::Unsent);
        CallStart::New(Recorder::new(self.clone(), key, user, log, delivery))
    }

    /// Registers a call in place of any earlier copy.
    pub(crate) fn begin(self: &Arc<Self>, uid: u64, user: User) -> Recorder {
        self.begin_with_key(CallKey::Request(uid), user)
    }

    fn begin_with_key(self: &Arc<Self>, key: CallKey, user: User) -> Recorder {
        let log = self.store.locked().begin(key);
        Recorder::new(self.clone(), key, user, log, None)
    }

    /// Returns whether a call's stream is read on for its client even if the HTTP server sends event ids. Many servers
    /// store no event while the stream is closed. Their ids then serve only once the kept call is lost.
    pub(crate) fn prefers_receipt(&self, request: &RoutedRequest) -> bool {
        const RECEIPT_WITH_SOURCE_ID: Feature = Feature::since(0, 9);
        let cluster = self.nodes.cluster();
        request.has_server_event_ids()
            && ringway_mcp::resumes_primed_streams(&request.headers)
            && !cluster.is_isolated()
            && RECEIPT_WITH_SOURCE_ID.is_on_all(&cluster.topology().view)
    }

    /// Drops the responses that have been kept long enough.
    pub fn sweep(&self) {
        self.store.locked().expire();
    }

    /// Returns whether a call is kept here, and nobody reads it.
    pub(crate) fn is_unattended(&self, uid: u64) -> bool {
        self.store.locked().log(CallKey::Request(uid)).is_some_and(|log| log.is_unattended())
    }

    fn reader(&self, key: CallKey) -> Option<LogReader> {
        self.store.locked().log(key).map(LogReader::new)
    }
}
