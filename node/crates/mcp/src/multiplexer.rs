//! Lets many clients share one connection to a server. Their request ids and progress tokens may collide, so each call
//! gets a number that stands in for both. Does no IO and reads no clock.

use crate::modern::{MessageTarget, OriginalIds, message_target, renumber_request, restore_ids};
use crate::{Calls, Id, error_body};
use bytes::Bytes;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::fmt::Display;

/// How many finished calls still have their progress forwarded, as tasks need.
const FINISHED_MAX: usize = 256;
/// Beyond this many unanswered requests of the server, only the latest is tracked as well.
const SERVER_REQUESTS_MAX: usize = 1_024;

/// The requests in flight in both directions. The user attaches a `C` to each call, and an `R` to each request of the
/// server.
#[derive(Debug)]
pub struct Multiplexer<C, R = ()> {
    /// Numbers are never reused, so a late message can't reach another call.
    last_number: u64,
    running: BTreeMap<u64, NumberedCall<C>>,
    finished: BTreeMap<u64, NumberedCall<C>>,
    /// Oldest first.
    server_requests: Vec<(ServerRequest, R)>,
}

/// A client's request, with the number under which the server knows it.
#[derive(Debug)]
pub struct NumberedCall<C> {
    pub number: u64,
    pub original_ids: OriginalIds,
    pub context: C,
}

/// A request from the server. Its id needs no renumbering, since there is only one server.
#[derive(Debug)]
pub struct ServerRequest(Box<RawValue>);

/// Where a server's message belongs.
#[derive(Debug)]
pub enum Routed<'a, C> {
    /// A response, which has ended its call. `call` is `None` if that was no longer running.
    Response {
        number: u64,
        is_error: bool,
        call: Option<NumberedCall<C>>,
    },
    /// Progress of a call, or a notification for a subscription.
    Notification(&'a NumberedCall<C>),
    /// Without a session, the server ends the call with this number. In a session, it withdraws its own request.
    Cancellation(u64),
    Request(ServerRequest),
    /// A log message, which names no call.
    Log,
    /// Any other message that names no call.
    Unaddressed,
    /// A notification about a call that is no longer known.
    Stale,
}

impl<C, R> Default for Multiplexer<C, R> {
    fn default() -> Self {
        Self {
            last_number: 0,
            running: BTreeMap::new(),
            finished: BTreeMap::new(),
            server_requests: Vec::new(),
        }
    }
}

impl<C, R> Multiplexer<C, R> {
    /// Gives a request the next number, and also returns its text for the server. Returns `None` if it has no id.
    pub fn renumber(&mut self, request: &Bytes, context: C) -> Option<(NumberedCall<C>, Bytes)> {
        let number = self.last_number + 1;
        let (chunks, original_ids) = renumber_request(request, number)?;
        self.last_number = number;
        Some((NumberedCall { number, original_ids, context }, chunks.concat().into()))
    }

    /// Records that a renumbered call is sent to the server.
    pub fn start(&mut self, call: NumberedCall<C>) {
        self.running.insert(call.number, call);
    }

    /// Returns the running calls, oldest first.
    pub fn running(&self) -> impl DoubleEndedIterator<Item = &NumberedCall<C>> + ExactSizeIterator {
        self.running.values()
    }

    pub fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// Finds the call that a server's message belongs to.
    pub fn route(&mut self, message: &Bytes) -> Routed<'_, C> {
        match message_target(message) {
            MessageTarget::Response { to: number, is_error } => {
                Routed::Response { number, is_error, call: self.remove(number) }
            }
            MessageTarget::Request(number) => {
                let call = self.running.get(&number).or_else(|| self.finished.get(&number));
                call.map_or(Routed::Stale, Routed::Notification)
            }
            MessageTarget::Cancel(number) => Routed::Cancellation(number),
            MessageTarget::ServerRequest(id) => Routed::Request(ServerRequest(id)),
            MessageTarget::Log => Routed::Log,
            MessageTarget::Nothing => Routed::Unaddressed,
        }
    }

    /// Keeps routing notifications to a call after its response.
    pub fn keep_finished(&mut self, call: NumberedCall<C>) {
        self.finished.insert(call.number, call);
        if self.finished.len() > FINISHED_MAX {
            self.finished.pop_first();
        }
    }

    /// Ends a running call without telling the server.
    pub fn remove(&mut self, number: u64) -> Option<NumberedCall<C>> {
        self.running.remove(&number)
    }

    /// Ends a running call, and returns the cancellation to send to the server.
    pub fn cancel(&mut self, number: u64) -> Option<Bytes> {
        self.remove(number).map(|_| cancellation(number))
    }

    /// Records that a server's request was passed to a client.
    pub fn await_answer(&mut self, request: ServerRequest, context: R) {
        self.server_requests.truncate(SERVER_REQUESTS_MAX);
        self.server_requests.push((request, context));
    }

    /// Records a client's response to a server's request.
    pub fn record_answer(&mut self, id: &Id) {
        self.server_requests.retain(|(request, _)| request.id() != *id);
    }

    /// Returns the server's requests that await a response, oldest first.
    pub fn unanswered(&self) -> impl Iterator<Item = &(ServerRequest, R)> {
        self.server_requests.iter()
    }

    pub fn oldest_unanswered(&self) -> Option<&R> {
        self.server_requests.first().map(|(_, context)| context)
    }

    /// Removes the selected requests of the server, so that they can be rejected.
    pub fn take_unanswered(&mut self, is_selected: impl Fn(&R) -> bool) -> Vec<ServerRequest> {
        let selected = self.server_requests.extract_if(.., |(_, context)| is_selected(context));
        selected.map(|(request, _)| request).collect()
    }
}

impl<C> NumberedCall<C> {
    /// Puts the client's id and progress token into a server's message. Returns chunks, to avoid a copy.
    pub fn restore_ids(&self, message: &Bytes) -> Vec<Bytes> {
        restore_ids(message, &self.original_ids)
    }

    /// Returns the notification that tells the client that the server has ended this call.
    pub fn cancellation_for_client(&self) -> Bytes {
        cancellation(&self.original_ids.id)
    }
}

impl ServerRequest {
    pub fn id(&self) -> Id {
        Id::from_raw(&self.0)
    }

    /// Returns the error response to send to the server.
    pub fn reject(self, code: i64, message: &str) -> Bytes {
        error_body(&Calls::One(self.0), code, message, None)
    }
}

fn cancellation(id: impl Display) -> Bytes {
    format!(r#"{{"jsonrpc":"2.0","method":"notifications/cancelled","params":{{"requestId":{id}}}}}"#).into()
}
