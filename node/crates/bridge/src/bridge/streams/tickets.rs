//! Puts a merger's tickets into event ids, and links a resumed stream to its previous owner's last event.

use super::super::stream::{BridgedStream, EventId, ResponseFormat, StreamNo};
use super::Streams;
use bytes::Bytes;
use ringway_mcp::channel::Checkpoint;
use tokio::time::Instant;

impl Streams {
    pub(in crate::bridge) fn handle_checkpoint(&mut self, checkpoint: &Checkpoint, now: Instant) {
        let Some(stream_no) = self.in_flight.get(&checkpoint.call).map(|call| call.stream) else { return };
        let Some(stream) = self.streams.get_mut(&stream_no) else { return };
        // An event id can hold only one call's ticket, so batches get none.
        if stream.format != ResponseFormat::Events || stream.calls.len() > 1 {
            return;
        }

        if stream.ticket != checkpoint.ticket {
            checkpoint.ticket.clone_into(&mut stream.ticket);
            stream.has_unsent_ticket = true;
        }

        if checkpoint.is_silent && stream.has_unsent_ticket && self.sends_priming {
            self.push(stream_no, Bytes::new(), None, now);
            self.trim();
        }
    }

    /// Returns whether another bridge issued the event id, and this bridge has not resumed that stream yet.
    pub(in crate::bridge) fn is_foreign(&self, id: EventId) -> bool {
        id.session != self.session && self.stream_continuing_from(id).is_none()
    }

    pub(super) fn stream_continuing_from(&self, id: EventId) -> Option<StreamNo> {
        self.streams.values().find(|stream| stream.continues == Some(id)).map(BridgedStream::number)
    }

    pub(in crate::bridge) fn set_continued(&mut self, stream_no: StreamNo, id: EventId, ticket: &str) {
        if let Some(stream) = self.streams.get_mut(&stream_no) {
            stream.continues = Some(id);
            if stream.ticket.is_empty() {
                ticket.clone_into(&mut stream.ticket);
            }
        }
    }

    /// Returns whether a stream is open, and has had no event.
    pub(in crate::bridge) fn is_silent(&self, stream_no: StreamNo) -> bool {
        self.streams.get(&stream_no).is_some_and(|stream| stream.is_open() && stream.last_id().seq == 0)
    }
}
