//! Tracks which calls have a connected client, for the host of a stdio server.

use super::super::stream::{CallStream, StreamNo};
use super::Streams;
use ringway_mcp::Message;
use ringway_mcp::call_signal::CallSignal;

impl Streams {
    /// Records that a stream has got or lost its reader.
    pub(super) fn update_attendance(&mut self, stream_no: StreamNo) {
        let signal = match self.reader_of(stream_no) {
            Some(_) => CallSignal::ClientReturned,
            None => CallSignal::ClientLeft,
        };
        for call in self.in_flight.values_mut().filter(|call| call.stream == stream_no) {
            call.unsent_signal = Some(signal);
            self.may_have_signals = true;
        }
    }

    /// Returns whether a call is running whose client has an event id for it.
    pub(in crate::bridge) fn has_resumable_call(&self) -> bool {
        self.sends_priming && !self.event_streams.is_empty()
    }

    pub(in crate::bridge) fn is_running(&self, call: CallStream) -> bool {
        let mut open = self.event_streams.iter().filter_map(|stream_no| self.streams.get(stream_no));
        open.any(|stream| stream.last_id().call_stream() == call)
    }

    pub(in crate::bridge) fn may_have_signals(&self) -> bool {
        self.may_have_signals
    }

    pub(in crate::bridge) fn take_signal(&mut self) -> Option<Message> {
        let signal = self
            .in_flight
            .values_mut()
            .find_map(|call| Some(call.unsent_signal.take()?.to_message(&call.id)));
        self.may_have_signals = signal.is_some();
        signal
    }
}
