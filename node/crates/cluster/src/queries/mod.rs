//! Asks other nodes.
//!
//! A feature defines a [`Query`], answers it in a [`Responder`], and adds that responder to the node's
//! [`Services`](crate::Services). It asks through [`Nodes`], which has the only rule for peers that don't answer.

mod answers;
mod json;
mod nodes;
#[cfg(test)]
mod tests;

pub use answers::{Answers, NoAnswer, Replies};
pub use nodes::{Nodes, Transport, Wait};

use crate::version::Feature;
use proto::wire::{FrameKind, FramedQuery, codec};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A question to another node. A new query sets only the first three items, and travels as JSON.
///
/// Released names and fields never change. An encoded query must fit a frame of 128 KiB; an answer has no limit.
pub trait Query: Serialize + DeserializeOwned + Send + Sync + 'static {
    type Answer: Serialize + DeserializeOwned + Send + 'static;
    /// Unique among all queries.
    const NAME: &'static str;
    /// The first release that answers.
    const SINCE: Feature = Feature::BASELINE;

    const CHANNEL: Channel = Channel::Json;

    /// Returns `None` if the query is too large.
    fn encode(&self) -> Option<Vec<u8>> {
        json::encode(Self::NAME, self)
    }

    /// Returns `None` for another query's bytes.
    fn decode(bytes: &[u8]) -> Option<Self> {
        json::decode(Self::NAME, bytes)
    }

    fn encode_answer(answer: &Self::Answer) -> Option<Vec<u8>> {
        serde_json::to_vec(answer).ok()
    }

    fn decode_answer(bytes: &[u8]) -> Option<Self::Answer> {
        serde_json::from_slice(bytes).ok()
    }
}

/// Answers a query at this node.
pub trait Responder<Q: Query>: Send + Sync + 'static {
    /// Returns `None` if this node can't answer. The asker then gets [`NoAnswer::Failed`].
    fn respond(&self, query: Q) -> impl Future<Output = Option<Q::Answer>> + Send;
}

/// How a query travels. All channels but the first exist for released queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    /// In a [`proto::wire::JsonQuery`].
    Json,
    /// As JSON, on a link to the node's host of stdio servers.
    Link,
    /// As one frame of this kind.
    Frame(FrameKind),
    /// As any number of frames of this kind, with at most so many bytes in all.
    Frames(FrameKind, usize),
}

impl<Q> Query for Q
where
    Q: FramedQuery<Answer: Send> + Send + Sync + 'static,
{
    type Answer = <Q as FramedQuery>::Answer;
    const NAME: &'static str = <Q as FramedQuery>::NAME;
    const CHANNEL: Channel = Channel::Frame(Q::KIND);

    fn encode(&self) -> Option<Vec<u8>> {
        codec::encode_frame(self).ok()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        codec::read(bytes).ok()
    }

    fn encode_answer(answer: &Self::Answer) -> Option<Vec<u8>> {
        codec::encode_frame(answer).ok()
    }

    fn decode_answer(bytes: &[u8]) -> Option<Self::Answer> {
        codec::read(bytes).ok()
    }
}
