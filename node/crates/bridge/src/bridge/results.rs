//! Passes on the results that a client may need after this session has moved, or has dropped them.

use super::stream::{COPIED_LEN_MAX, CallStream};
use bytes::Bytes;
use ringway_http::budget::REPLAYED_LEN_MAX;
use ringway_upstream::request::ClientSession;
use std::fmt::Debug;
use std::sync::Arc;

/// The response to a call whose client may resume its stream.
#[derive(Debug)]
pub struct CallResult {
    pub client: ClientSession,
    pub stream: CallStream,
    pub message: Bytes,
    /// Whether a client was connected when the response arrived.
    pub has_reader: bool,
}

/// Keeps results beyond their sessions.
pub trait ResultSink: Debug + Send + Sync {
    fn keep(&self, result: CallResult);
}

/// A response that its session should pass on.
#[derive(Debug)]
pub(super) struct LastingResult {
    pub(super) stream: CallStream,
    pub(super) message: Bytes,
    pub(super) has_reader: bool,
}

/// Where one session's results go.
#[derive(Debug)]
pub(super) struct ResultKeeper {
    pub(super) client: ClientSession,
    pub(super) sink: Arc<dyn ResultSink>,
}

impl ResultKeeper {
    pub(super) fn keep(&self, LastingResult { stream, message, has_reader }: LastingResult) {
        // A small message may point into a larger buffer, and a large one holds a part of the budget for messages.
        let is_shareable = (COPIED_LEN_MAX..=REPLAYED_LEN_MAX).contains(&message.len());
        let message = if is_shareable { message } else { Bytes::copy_from_slice(&message) };
        self.sink.keep(CallResult { client: self.client, stream, message, has_reader });
    }
}
