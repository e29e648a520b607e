//! Buffers one message within the node's memory budget.

use super::limits::{BATCH_LEN_MAX, EVENT_LEN_MAX};
use super::summary::{BodyFormat, Summarizer};
use super::{Calls, NOT_SERVED, error_body};
use bytes::Bytes;
use http_body_util::BodyExt;
use proto::wire::Reason;
use ringway_http::body::{BodyError, BodyStream};
use ringway_http::budget::{BUDGET, BudgetPriority, Permit, REPLAYED_LEN_MAX, yield_if_large};
use serde_json::value::RawValue;

/// Length limit for the retained ids of a dropped batch, since they don't count against the budget.
const BATCH_ID_LEN_MAX: usize = 64;

/// Buffers one message. If the budget runs out, it drops the message but retains its ids, so that every pending call
/// gets an error.
#[derive(Debug)]
pub struct MessageBuffer {
    format: BodyFormat,
    permit: Permit,
    bytes: Vec<u8>,
    len: usize,
    dropped: Option<Box<DroppedMessage>>,
}

/// The ids of a dropped message.
#[derive(Debug)]
pub struct DroppedMessage {
    summarizer: Summarizer,
    is_batch: bool,
    requests: Vec<Box<RawValue>>,
    responses: Vec<Box<RawValue>>,
}

impl MessageBuffer {
    pub fn new(format: BodyFormat, permit: Permit) -> Self {
        Self { format, permit, bytes: Vec::new(), len: 0, dropped: None }
    }

    pub fn for_response(format: BodyFormat) -> Self {
        Self::new(format, BUDGET.permit(BudgetPriority::Response))
    }

    /// Returns the length of the message so far, including dropped bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn push(&mut self, chunk: &[u8]) {
        self.len += chunk.len();
        if let Some(dropped) = &mut self.dropped {
            return dropped.feed(chunk);
        }

        if self.permit.grow_to(self.len).is_ok() {
            return self.bytes.extend_from_slice(chunk);
        }

        let buffered = std::mem::take(&mut self.bytes);
        self.permit.release();
        let dropped = self.dropped.insert(Box::new(DroppedMessage {
            summarizer: Summarizer::new(self.format),
            is_batch: buffered.iter().chain(chunk).find(|byte| !byte.is_ascii_whitespace()) == Some(&b'['),
            requests: Vec::new(),
            responses: Vec::new(),
        }));
        dropped.feed(&buffered);
        dropped.feed(chunk);
    }

    /// Like [`Self::push`], but paced if the chunk must be scanned instead of copied.
    pub async fn push_paced(&mut self, chunk: &[u8]) {
        if self.dropped.is_some() {
            yield_if_large(chunk.len()).await;
        }
        self.push(chunk);
    }

    /// Takes the message, which counts against the budget until it is dropped.
    pub fn take(&mut self) -> Result<Bytes, Box<DroppedMessage>> {
        self.len = 0;
        match self.dropped.take() {
            Some(dropped) => Err(dropped),
            None => Ok(self.permit.attach(std::mem::take(&mut self.bytes).into())),
        }
    }

    /// Takes a server's message. A dropped message is replaced by errors for the calls that it responded to.
    pub(crate) fn take_or_errors(&mut self) -> Bytes {
        self.take().unwrap_or_else(|dropped| dropped.into_errors(self.format))
    }

    /// Like [`Self::take_or_errors`], for a message that goes into a replay buffer.
    pub fn take_for_replay(&mut self) -> Bytes {
        if self.len <= REPLAYED_LEN_MAX {
            self.permit.release();
        }
        self.take_or_errors()
    }
}

/// Reads a server's JSON response, of at most [`EVENT_LEN_MAX`] bytes.
pub async fn collect_response(mut body: BodyStream) -> Result<Bytes, BodyError> {
    let mut buffer = MessageBuffer::for_response(BodyFormat::Json);
    while let Some(frame) = body.frame().await {
        buffer.push_paced(&frame?.into_data().unwrap_or_default()).await;
        if buffer.len() > EVENT_LEN_MAX {
            tracing::warn!(len_max = EVENT_LEN_MAX, "a server's response is too large to buffer");
            return Err(BodyError::Response);
        }
    }
    yield_if_large(buffer.len()).await;
    Ok(buffer.take_or_errors())
}

impl DroppedMessage {
    fn feed(&mut self, chunk: &[u8]) {
        self.summarizer.feed(chunk, |summary| {
            let ids = if summary.is_response() { &mut self.responses } else { &mut self.requests };
            if ids.len() < BATCH_LEN_MAX {
                let is_first = ids.is_empty();
                ids.extend(summary.id().filter(|id| is_first || id.get().len() <= BATCH_ID_LEN_MAX));
            }
        });
    }

    /// Returns the request ids of the dropped message.
    pub fn into_calls(self) -> Calls {
        Calls::new(self.requests, self.is_batch)
    }

    fn into_errors(self, format: BodyFormat) -> Bytes {
        tracing::warn!(
            "dropped a server's message: max_buffered_bytes is reached, or the node's memory is short"
        );
        if self.responses.is_empty() {
            return Bytes::new();
        }
        let is_batch = self.responses.len() > 1;
        let errors = budget_exceeded_error(&Calls::new(self.responses, is_batch), true);
        match format {
            BodyFormat::Json => errors,
            BodyFormat::Events => super::format_event(&errors),
        }
    }
}

/// Builds the error for calls whose request or response exceeds the memory budget.
pub fn budget_exceeded_error(calls: &Calls, may_have_run: bool) -> Bytes {
    let message = if may_have_run {
        "The gateway has no memory for the response (max_buffered_bytes); the request may have run"
    } else {
        "The gateway has no memory for the request (max_buffered_bytes); try again"
    };
    let mut data = crate::not_served_data(Reason::Overloaded, may_have_run);
    data["limit"] = "max_buffered_bytes".into();
    data["scope"] = "node".into();
    error_body(calls, NOT_SERVED, message, Some(&data))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_http::budget::Budget;

    fn overflowed(format: BodyFormat, message: &str) -> MessageBuffer {
        static EMPTY: Budget = Budget::new(0);
        let mut buffer = MessageBuffer::new(format, EMPTY.permit(BudgetPriority::Response));
        let message = message.replace('X', &"x".repeat(50_000));
        for chunk in message.as_bytes().chunks(1_000) {
            buffer.push(chunk);
        }
        assert_eq!(buffer.bytes.capacity(), 0);
        buffer
    }

    #[test]
    fn dropped_request_keeps_ids() {
        let mut buffer =
            overflowed(BodyFormat::Json, r#"[{"id":1,"method":"a"},{"method":"b","params":["X"],"id":"z"}]"#);
        let calls = buffer.take().expect_err("the budget is empty").into_calls();
        assert_eq!(calls.ids().iter().map(|id| id.get()).collect::<Vec<_>>(), ["1", "\"z\""]);
    }

    #[test]
    fn dropped_response_becomes_error() {
        let mut buffer = overflowed(BodyFormat::Events, "data: {\"result\":{\"x\":\"X\"},\"id\":7}\n\n");
        let event = String::from_utf8(buffer.take_or_errors().into()).expect("text");
        assert!(event.contains(r#""id":7,"error""#) && event.contains(r#""mayHaveRun":true"#), "{event}");
        buffer.push(b"next");
        assert_eq!(buffer.take_or_errors(), "next");
    }
}
