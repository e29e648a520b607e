//! Ties a client's stream to its [kept call](crate::kept_calls).
//!
//! A call is kept at its entry node from the moment at which its client gets an event id that the server does not know.
//! That is the case for [a slow response](super::slow), and for a stream that waits for its answer. Other calls pay nothing.

use super::call_ids::AnsweredId;
use super::events::EventTracker;
use crate::kept_calls::fetch::Holder;
use crate::kept_calls::{AnswerSignal, CallKey, Head, KeptCalls, Recorder, User};
use crate::routed_request::RoutedRequest;
use proto::id::{CallReceipt, ReceiptScope, Tag};
use ringway_cluster::Cluster;
use ringway_http::body::{BodyStream, full};
use ringway_http::headers::{EVENT_STREAM, Headers, name};
use ringway_log::request_context::with_current;
use ringway_runtime::boxed;
use std::sync::Arc;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// What keeping a call needs of its request.
#[derive(Clone, Copy, Debug)]
pub(in crate::front) struct ClientCall {
    pub(super) uid: u64,
    scope: ReceiptScope,
    /// The end of the route's `call_timeout`.
    expires_at: Option<Instant>,
}

impl ClientCall {
    #[inline]
    pub(in crate::front) fn new(request: &RoutedRequest, started: std::time::Instant) -> Self {
        let expires_at = request.route.call_timeout.map(|limit| Instant::from_std(started + limit));
        Self { uid: request.uid, scope: receipt_scope(request), expires_at }
    }
}

#[inline]
pub(super) fn receipt_scope(request: &RoutedRequest) -> ReceiptScope {
    ReceiptScope {
        route: request.route.id,
        principal: request.caller.principal(),
        session: request.session(),
    }
}

/// Keeps the calls of this node's clients.
#[derive(Debug)]
pub(in crate::front) struct CallKeeper {
    pub(in crate::front) calls: Arc<KeptCalls>,
    pub(in crate::front) cluster: Arc<Cluster>,
    /// A drain waits for these.
    pub(in crate::front) tasks: TaskTracker,
}

impl CallKeeper {
    pub(super) fn answered_id(&self, uid: u64) -> AnsweredId {
        AnsweredId { request: Some(uid) }
    }

    pub(super) fn keep(&self, call: &ClientCall) -> Option<KeptCall> {
        // The client may resume at another node, which could not fetch the call.
        if self.cluster.is_isolated() {
            return None;
        }
        let receipt = CallReceipt { entry: self.cluster.me().tag, uid: call.uid };
        Some(KeptCall {
            receipt: self.cluster.seal_keys().seal_receipt(&call.scope, receipt),
            recorder: self
                .calls
                .begin(call.uid, User::new(call.scope.principal, call.scope.session))
                .at_entry(),
            expires_at: call.expires_at,
            tasks: self.tasks.clone(),
        })
    }
}

/// A kept call whose response has yet to be recorded.
#[derive(Debug)]
pub(in crate::front) struct KeptCall {
    pub(super) receipt: String,
    pub(super) recorder: Recorder,
    expires_at: Option<Instant>,
    tasks: TaskTracker,
}

impl KeptCall {
    /// Records an event stream in a task that outlives the client, and returns the stream that the client reads instead.
    /// `received` has been read from `events` already, and begins at `offset`. See [`Recorder::begin`] for `may_have_ids`.
    pub(super) fn record(
        self,
        events: BodyStream,
        offset: u64,
        received: &[u8],
        may_have_ids: bool,
    ) -> BodyStream {
        let Self { mut recorder, expires_at, tasks, .. } = self;
        let headers = Headers::from_iter([(name::CONTENT_TYPE, EVENT_STREAM)]);
        recorder.begin(Head { headers, ..Head::default() }, offset, may_have_ids);
        recorder.record_prefix(received);

        let reader = recorder.reader();
        tasks.spawn(boxed(with_current(recorder.record_rest(events, expires_at))));
        reader.into_body(offset + received.len() as u64)
    }
}

/// The kept call behind one event stream.
pub(in crate::front) struct KeptStream {
    keeper: Arc<CallKeeper>,
    uid: u64,
    /// Set while this node may still begin to keep the call.
    call: Option<ClientCall>,
    /// The other node that has the response, until the stream continues from there.
    holder: Option<Holder>,
    answer_signal: Option<AnswerSignal>,
    /// Whether the stream has switched to the holder, and has had no event since.
    has_switched: bool,
}

impl KeptStream {
    pub(super) fn new(
        keeper: &Arc<CallKeeper>,
        uid: u64,
        call: Option<ClientCall>,
        holder: Option<Holder>,
    ) -> Self {
        Self { keeper: keeper.clone(), uid, call, holder, answer_signal: None, has_switched: false }
    }

    /// Keeps the call if its client is about to get an id of this node's own. `source` then reads the kept response.
    pub(super) fn keep_if_primed(&mut self, source: &mut BodyStream, events: &mut EventTracker) {
        if events.will_prime() {
            self.keep(source, events, b"");
        }
    }

    /// Keeps the call if `chunk`, which `source` has just yielded, has the server's first event id.
    pub(super) fn keep_if_first_id(
        &mut self,
        source: &mut BodyStream,
        events: &mut EventTracker,
        chunk: &[u8],
    ) {
        if self.call.is_some() && events.is_first_id_in(chunk) {
            self.keep(source, events, chunk);
        }
    }

    fn keep(&mut self, source: &mut BodyStream, events: &mut EventTracker, chunk: &[u8]) {
        if events.offset_to_keep().is_some()
            && let Some(kept) = self.call.take().and_then(|call| self.keeper.keep(&call))
        {
            self.record(kept, source, events, chunk);
        }
    }

    /// Makes `source` read through `kept`, from the last complete event. `chunk` has left `source`, but not reached `events`.
    pub(super) fn record(
        &mut self,
        kept: KeptCall,
        source: &mut BodyStream,
        events: &mut EventTracker,
        chunk: &[u8],
    ) {
        events.set_receipt(&kept.receipt);
        self.answer_signal = Some(kept.recorder.answer_signal());
        let (offset, partial) = events.offset_to_keep().unwrap_or_default();
        let unread = std::mem::replace(source, full(""));
        *source = kept.record(unread, offset, &[partial, chunk].concat(), !events.prefers_receipt());
    }

    /// Ends the call with its client's stream from now on.
    pub(super) fn on_answer(&mut self) {
        if let Some(signal) = self.answer_signal.take() {
            signal.send();
        }
    }

    /// Records which node has responded to another copy of the call.
    pub(super) fn set_sender(&mut self, sender: Option<Tag>) {
        self.holder = sender.map(Holder::Only);
    }

    /// Returns whether the call outlives this node.
    pub(super) fn is_kept_elsewhere(&self) -> bool {
        self.holder.is_some()
    }

    /// Returns the response from `offset`, read from the other node that has it. Does so only once.
    pub(super) fn take_rest(&mut self, offset: u64) -> Option<BodyStream> {
        let holder = self.holder.take()?;
        self.has_switched = true;
        Some(self.keeper.calls.body(holder, CallKey::Request(self.uid), offset))
    }

    /// Records an event, and returns whether it is the first since [`Self::take_rest`].
    pub(super) fn on_event(&mut self) -> bool {
        std::mem::take(&mut self.has_switched)
    }
}
