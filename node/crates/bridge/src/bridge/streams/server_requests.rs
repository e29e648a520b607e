//! Finds a way to the client for each request of the server, or responds in the client's place.
//!
//! A client need not open the standalone stream, and a server behind the bridge can't tell whether it has.

use super::super::stream::{BridgedStream, STANDALONE, StreamNo};
use super::{IN_FLIGHT_MAX, Streams};
use crate::timers::LISTENER_TIMEOUT;
use bytes::Bytes;
use ringway_mcp::{Id, Message, Method};
use serde_json::value::RawValue;
use tokio::time::Instant;

impl Streams {
    pub(super) fn handle_server_request(&mut self, request: &Message, now: Instant) {
        let (id, message) = (request.id(), Bytes::clone(request));
        let stream_no = self.guess_stream();
        if request.method() == Method::Ping && self.reader_of(stream_no).is_none() {
            return self.effects.pings.push(id.to_owned());
        }
        if self.server_requests.len() >= IN_FLIGHT_MAX {
            return self.fail_server_request(id.to_owned());
        }

        if stream_no == STANDALONE && !self.standalone_was_read {
            self.listener_deadline.get_or_insert(now + LISTENER_TIMEOUT);
        }
        self.server_requests.insert(Id::from_raw(id), (stream_no, id.to_owned()));
        self.enqueue(stream_no, message, Some(id), now);
    }

    /// Moves the requests that wait for a listener to a tool call's stream, since the tool may need their responses.
    pub(in crate::bridge) fn move_waiting_requests(&mut self, stream_no: StreamNo, now: Instant) {
        if self.server_requests.is_empty()
            || self.standalone().reader().is_some()
            || !self.event_streams.contains(&stream_no)
        {
            return;
        }
        for (id, message) in self.take_waiting_requests() {
            self.push(stream_no, message, Some(&id), now);
            self.server_requests.insert(Id::from_raw(&id), (stream_no, id));
        }
    }

    pub(super) fn fail_waiting_requests(&mut self) {
        for (id, _) in self.take_waiting_requests() {
            self.fail_server_request(id);
        }
    }

    fn take_waiting_requests(&mut self) -> Vec<(Box<RawValue>, Bytes)> {
        self.listener_deadline = None;
        let mut requests =
            self.update_stream(STANDALONE, BridgedStream::take_unread_requests).unwrap_or_default();
        requests.retain(|(id, _)| self.server_requests.contains_key(&Id::from_raw(id)));
        requests
    }
}
