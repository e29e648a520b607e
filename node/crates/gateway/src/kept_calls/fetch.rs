//! Reads a kept call from any node.
//!
//! A reader asks the call's node for one part of the response after the other. If that node is out of reach, the reader
//! waits for a path until the node has exited or been silent for [`CUT_TIME_MAX`].

use super::KeptCalls;
use super::log::{Head, body_by_offset};
use crate::timers::{CALL_POLL_TIME, CUT_TIME_MAX, ROUTING_PAUSE_MAX};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::StatusCode;
use proto::id::Tag;
use proto::wire::{Reason, Refusal};
use ringway_cluster::queries::{Query, Responder, Wait};
use ringway_http::body::{BodyError, BodyStream, poll_body};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Where to look for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    /// The node to which this node has forwarded the call.
    Only(Tag),
    /// The call's entry node, or else any node to which that one may have forwarded the call.
    First(Tag),
}

/// Asks for a part of a kept response.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ReadCall {
    uid: u64,
    /// The offset in the body from which the reader needs the response.
    offset: u64,
    part: Part,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Part {
    /// Nothing. The reply comes at once.
    Presence,
    Head,
    Body,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum CallReply {
    /// The node does not have the response from this offset.
    Absent,
    /// The node has the call, but not yet the part.
    Pending,
    Head {
        status: u16,
        headers: Vec<(Vec<u8>, Vec<u8>)>,
        upstream: Option<String>,
    },
    Refused(Refusal),
    Data(#[serde(with = "base64")] Bytes),
    End,
    /// The server has broken the body off.
    Broken,
    TimedOut,
}

impl Query for ReadCall {
    type Answer = CallReply;
    const NAME: &'static str = "read_call";
}

/// Why a node has not shown a call. Of several nodes' misses, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Miss {
    Absent,
    NodeLost,
    /// The node is out of reach, but may return within `patience`.
    Unreachable {
        patience: Duration,
    },
}

impl Miss {
    fn refusal(self) -> Refusal {
        Refusal::maybe_run(if self == Self::Absent { Reason::AnswerLost } else { Reason::OwnerBroke })
    }
}

impl KeptCalls {
    /// Waits for the response to a call, and returns it with its body from `offset`.
    pub(crate) async fn open(
        self: &Arc<Self>,
        holder: Holder,
        uid: u64,
        offset: u64,
    ) -> Result<Response, Refusal> {
        let query = ReadCall { uid, offset, part: Part::Head };
        match self.read(holder, query).await.map_err(Miss::refusal)? {
            (node, CallReply::Head { status, headers, upstream }) => {
                let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
                let pairs = Vec::from_iter(headers.iter().map(|(name, value)| (&name[..], &value[..])));
                let head = Head { status, headers: Headers::from_unchecked(&pairs), upstream };
                Ok(head.into_response(self.body(Holder::Only(node), uid, offset)))
            }
            (_, CallReply::Refused(refusal)) => Err(refusal),
            (_, _) => Err(Miss::Absent.refusal()),
        }
    }

    /// Returns the body of a response from `offset`. The body fails with [`BodyError::Hop`] where the rest is lost.
    pub(crate) fn body(self: &Arc<Self>, holder: Holder, uid: u64, offset: u64) -> BodyStream {
        let calls = self.clone();
        body_by_offset(offset, move |offset| {
            let calls = calls.clone();
            async move {
                match calls.read(holder, ReadCall { uid, offset, part: Part::Body }).await {
                    Ok((_, CallReply::Data(data))) => Ok(Some(data)),
                    Ok((_, CallReply::End)) => Ok(None),
                    Ok((_, CallReply::Broken)) => Err(BodyError::Upstream),
                    Ok((_, CallReply::TimedOut)) => Err(BodyError::CallTimeout),
                    Ok(_) | Err(_) => Err(BodyError::Hop),
                }
            }
        })
    }

    /// Returns `body`, which `node` is sending. If the hop breaks, the rest comes from the response that `node` has kept.
    pub(crate) fn continue_body(self: &Arc<Self>, mut body: BodyStream, node: Tag, uid: u64) -> BodyStream {
        let mut calls = Some(self.clone());
        let mut offset = 0;
        poll_body(move |cx| {
            loop {
                let next = ready!(body.poll_chunk(cx));
                if let Some(Ok(chunk)) = &next {
                    offset += chunk.len() as u64;
                }
                match calls.take_if(|_| next == Some(Err(BodyError::Hop))) {
                    Some(calls) => body = calls.body(Holder::Only(node), uid, offset),
                    None => return Poll::Ready(next),
                }
            }
        })
    }

    /// Returns whether another node has the call. That node then keeps the call even if its entry node drops it.
    pub(crate) async fn is_kept_elsewhere(&self, uid: u64) -> bool {
        let query = ReadCall { uid, offset: 0, part: Part::Presence };
        self.ask_all_except(self.nodes.cluster().me().tag, query).await.is_ok()
    }

    /// Waits for a part of the response, and returns it with the node that has sent it.
    async fn read(&self, mut holder: Holder, query: ReadCall) -> Result<(Tag, CallReply), Miss> {
        let mut last_contact = Instant::now();
        loop {
            match self.ask_once(holder, query).await {
                Ok((node, CallReply::Pending)) => {
                    last_contact = Instant::now();
                    if let Holder::First(first) = &mut holder {
                        *first = node;
                    }
                }
                Err(Miss::Unreachable { patience }) if last_contact.elapsed() < patience => {
                    sleep(ROUTING_PAUSE_MAX).await;
                }
                result => return result,
            }
        }
    }

    async fn ask_once(&self, holder: Holder, query: ReadCall) -> Result<(Tag, CallReply), Miss> {
        let (Holder::Only(node) | Holder::First(node)) = holder;
        match (self.ask(node, query).await, holder) {
            (Ok(reply), _) => Ok((node, reply)),
            (Err(miss), Holder::Only(_)) => Err(miss),
            (Err(miss), Holder::First(_)) => {
                self.ask_all_except(node, query).await.map_err(|other| other.max(miss))
            }
        }
    }

    /// Returns the first reply of a node that has the call. Fails as `Unreachable` while a silent node may have it.
    async fn ask_all_except(&self, except: Tag, query: ReadCall) -> Result<(Tag, CallReply), Miss> {
        let ask = async |node| (node, self.ask(node, query).await);
        let topology = self.nodes.cluster().topology();
        let others = topology.view.nodes().iter().map(|info| info.node.tag).filter(|tag| *tag != except);
        let mut replies = FuturesUnordered::from_iter(others.map(ask));
        let mut miss = Miss::Absent;
        while let Some((node, reply)) = replies.next().await {
            match reply {
                Ok(reply) => return Ok((node, reply)),
                Err(silent @ Miss::Unreachable { .. }) => miss = miss.max(silent),
                Err(Miss::NodeLost | Miss::Absent) => {}
            }
        }
        Err(miss)
    }

    /// Asks the present incarnation of `node`. A node that was declared dead continues in the same process.
    async fn ask(&self, node: Tag, query: ReadCall) -> Result<CallReply, Miss> {
        let cluster = self.nodes.cluster();
        if cluster.has_exited(node) {
            return Err(Miss::NodeLost);
        }
        let topology = cluster.topology();
        let Some(info) = topology.view.by_tag(node) else {
            return Err(Miss::Unreachable { patience: CUT_TIME_MAX }); // this node may still be joining
        };
        let reply = if node == cluster.me().tag {
            Ok(self.read_here(query).await)
        } else {
            self.nodes.ask(info.node, &query, Wait::UntilJudged).await
        };

        match reply {
            Ok(CallReply::Absent) => Err(Miss::Absent),
            Ok(reply) => Ok(reply),
            Err(_) => {
                // A verdict shows that the node has been silent for its `takeover_after` already.
                let silence = info.takeover_after.filter(|_| topology.succession.has_verdict(info.node));
                Err(Miss::Unreachable { patience: CUT_TIME_MAX.saturating_sub(silence.unwrap_or_default()) })
            }
        }
    }

    async fn read_here(&self, ReadCall { uid, offset, part }: ReadCall) -> CallReply {
        let Some(reader) = self.reader(uid).filter(|reader| reader.has(offset)) else {
            return CallReply::Absent;
        };
        let reading = async {
            match part {
                Part::Presence => CallReply::Pending,
                Part::Head => match reader.head().await {
                    Some(Ok(head)) => head.into(),
                    Some(Err(refusal)) => CallReply::Refused(refusal),
                    None => CallReply::Absent,
                },
                Part::Body => match reader.read(offset).await {
                    Ok(Some(data)) => CallReply::Data(data),
                    Ok(None) => CallReply::End,
                    Err(BodyError::Upstream) => CallReply::Broken,
                    Err(BodyError::CallTimeout) => CallReply::TimedOut,
                    Err(_) => CallReply::Absent,
                },
            }
        };
        timeout(CALL_POLL_TIME, reading).await.unwrap_or(CallReply::Pending)
    }
}

impl Responder<ReadCall> for KeptCalls {
    async fn respond(&self, query: ReadCall) -> Option<CallReply> {
        Some(self.read_here(query).await)
    }
}

impl From<Head> for CallReply {
    fn from(Head { status, headers, upstream }: Head) -> Self {
        let headers =
            headers.iter().map(|(name, value)| (name.as_bytes().to_vec(), value.as_bytes().to_vec()));
        Self::Head { status: status.as_u16(), headers: headers.collect(), upstream }
    }
}

/// JSON has no type for bytes.
mod base64 {
    use bytes::Bytes;
    use data_encoding::BASE64;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        let text = String::deserialize(deserializer)?;
        BASE64.decode(text.as_bytes()).map(Bytes::from).map_err(D::Error::custom)
    }
}
