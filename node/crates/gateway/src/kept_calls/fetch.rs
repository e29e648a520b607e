//! Reads a kept call from any node, by asking for one part of the response after the other.

use super::log::{Head, body_by_offset};
use super::{CallKey, KeptCalls};
use crate::timers::{CALL_POLL_TIME, KEPT_CALL_POLL};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::StatusCode;
use proto::id::Tag;
use proto::wire::{Reason, Refusal};
use ringway_cluster::queries::{NoAnswer, Query, Responder, Wait};
use ringway_cluster::timers::OPTIONAL_QUERY_TIMEOUT;
use ringway_cluster::version::Feature;
use ringway_http::body::{BodyError, BodyStream, poll_body};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::task::{Poll, ready};
use tokio::time::{sleep, timeout};

/// Begins an answer that is a part of a body. Every other answer is JSON.
const DATA_MARK: u8 = 0;

/// Where to look for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    /// The node to which this node has forwarded the call, or that has sent the start of the response.
    Only(Tag),
    /// The call's entry node, or else any node that has got the call from that one.
    First(Tag),
    Any,
}

/// Asks for a part of a kept response.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ReadResponse {
    pub(super) key: CallKey,
    /// The offset in the body from which the reader needs the response.
    pub(super) offset: u64,
    pub(super) part: Part,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Part {
    /// Nothing. The reply comes at once.
    Presence,
    Head,
    Body,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum CallReply {
    /// The node does not have the response from this offset.
    Absent,
    /// The same, although the server has completed the call.
    Dropped,
    /// The node has the call, but not yet the part.
    Pending,
    Head {
        status: u16,
        headers: Vec<(Vec<u8>, Vec<u8>)>,
        upstream: Option<Arc<str>>,
    },
    Refused(Refusal),
    End,
    /// The server has broken the body off.
    Broken,
    TimedOut,
    Withdrawn,
    #[serde(skip)]
    Data(Bytes),
}

impl Query for ReadResponse {
    type Answer = CallReply;
    const NAME: &'static str = "read_response";
    const SINCE: Feature = Feature::since(0, 9);

    fn encode_answer(answer: &CallReply) -> Option<Vec<u8>> {
        let CallReply::Data(data) = answer else { return serde_json::to_vec(answer).ok() };
        Some([&[DATA_MARK], &data[..]].concat())
    }

    fn decode_answer(bytes: &[u8]) -> Option<CallReply> {
        match bytes {
            [DATA_MARK, data @ ..] => Some(CallReply::Data(Bytes::copy_from_slice(data))),
            json => serde_json::from_slice(json).ok(),
        }
    }
}

/// Why a call has no response. Of several nodes' misses, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Miss {
    Absent,
    NodeLost,
    /// The server has completed the call.
    Dropped,
}

/// Why a kept call gives no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FetchError {
    Missed(Miss),
    /// The call itself has failed.
    Refused(Refusal),
}

impl FetchError {
    pub(crate) fn refusal(self) -> Refusal {
        match self {
            Self::Missed(Miss::Absent | Miss::Dropped) => Refusal::maybe_run(Reason::AnswerLost),
            Self::Missed(Miss::NodeLost) => Refusal::maybe_run(Reason::OwnerBroke),
            Self::Refused(refusal) => refusal,
        }
    }
}

impl KeptCalls {
    /// Waits for the response to a call, and returns it with its body from `offset`.
    pub(crate) async fn open(
        self: &Arc<Self>,
        holder: Holder,
        key: CallKey,
        offset: u64,
    ) -> Result<Response, FetchError> {
        let (node, head) = self.read_head(holder, key, offset).await?;
        // The node may be draining, and hand the result over before its body is read.
        let holder = if holder == Holder::Only(node) { holder } else { Holder::First(node) };
        Ok(head.into_response(self.body(holder, key, offset)))
    }

    pub(super) async fn read_head(
        &self,
        holder: Holder,
        key: CallKey,
        offset: u64,
    ) -> Result<(Tag, Head), FetchError> {
        match self
            .read(holder, ReadResponse { key, offset, part: Part::Head })
            .await
            .map_err(FetchError::Missed)?
        {
            (node, CallReply::Head { status, headers, upstream }) => {
                let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
                let pairs = Vec::from_iter(headers.iter().map(|(name, value)| (&name[..], &value[..])));
                Ok((node, Head { status, headers: Headers::from_unchecked(&pairs), upstream }))
            }
            (_, CallReply::Refused(refusal)) => Err(FetchError::Refused(refusal)),
            (_, _) => Err(FetchError::Missed(Miss::Absent)),
        }
    }

    /// Returns the body of a response from `offset`. The body fails with [`BodyError::Hop`] where the rest is lost.
    pub(crate) fn body(self: &Arc<Self>, holder: Holder, key: CallKey, offset: u64) -> BodyStream {
        let calls = self.clone();
        body_by_offset(offset, move |offset| {
            let calls = calls.clone();
            async move { calls.read_body(holder, key, offset).await }
        })
    }

    pub(super) async fn read_body(
        &self,
        holder: Holder,
        key: CallKey,
        offset: u64,
    ) -> Result<Option<Bytes>, BodyError> {
        match self.read(holder, ReadResponse { key, offset, part: Part::Body }).await {
            Ok((_, CallReply::Data(data))) => Ok(Some(data)),
            Ok((_, CallReply::End)) => Ok(None),
            Ok((_, CallReply::Broken)) => Err(BodyError::Upstream),
            Ok((_, CallReply::TimedOut)) => Err(BodyError::CallTimeout),
            Ok((_, CallReply::Withdrawn)) => Err(BodyError::Withdrawn),
            Ok(_) | Err(_) => Err(BodyError::Hop),
        }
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
                    Some(calls) => body = calls.body(Holder::Only(node), CallKey::Request(uid), offset),
                    None => return Poll::Ready(next),
                }
            }
        })
    }

    /// Returns whether another node says that it has the call. That node then keeps the call even if its entry node drops
    /// it.
    pub(crate) async fn is_kept_elsewhere(&self, key: CallKey) -> bool {
        let me = self.nodes.cluster().me().tag;
        let asking = self.ask_all_except(Some(me), ReadResponse { key, offset: 0, part: Part::Presence });
        matches!(timeout(OPTIONAL_QUERY_TIMEOUT, asking).await, Ok(Ok(_)))
    }

    /// Waits for a part of the response, and returns it with the node that has sent it.
    async fn read(&self, mut holder: Holder, query: ReadResponse) -> Result<(Tag, CallReply), Miss> {
        loop {
            let found = match holder {
                Holder::Only(node) => (node, self.ask(node, query).await?),
                Holder::First(node) => self.ask_beginning_with(node, query).await?,
                Holder::Any => self.ask_all_except(None, query).await?,
            };
            let (node, CallReply::Pending) = found else { return Ok(found) };
            if holder != Holder::Only(node) {
                holder = Holder::First(node);
            }
        }
    }

    /// Asks the other nodes only if `first` lacks the call or is out of reach.
    async fn ask_beginning_with(&self, first: Tag, query: ReadResponse) -> Result<(Tag, CallReply), Miss> {
        let topology = self.nodes.cluster().topology();
        let reply = match topology.view.by_tag(first) {
            Some(info) if info.node == self.nodes.cluster().me() => Ok(self.read_here(query).await),
            Some(info) => self.nodes.ask(info.node, &query, Wait::UntilJudged).await,
            None => Err(NoAnswer::Unavailable),
        };
        drop(topology);

        let first_again = async {
            let reply = match reply {
                Ok(reply) => found(reply),
                Err(_) => self.ask(first, query).await,
            };
            reply.map(|reply| (first, reply))
        };
        let others = self.ask_all_except(Some(first), query);
        let (mut first_again, mut others) = (std::pin::pin!(first_again), std::pin::pin!(others));
        tokio::select! {
            biased;
            reply = &mut first_again => match reply {
                Err(miss) => others.await.map_err(|other| other.max(miss)),
                found => found,
            },
            reply = &mut others => match reply {
                Err(miss) => first_again.await.map_err(|other| other.max(miss)),
                found => found,
            },
        }
    }

    /// Returns the first reply of a node that has the call.
    async fn ask_all_except(
        &self,
        except: Option<Tag>,
        query: ReadResponse,
    ) -> Result<(Tag, CallReply), Miss> {
        let topology = self.nodes.cluster().topology();
        let members = topology.view.nodes().iter().filter(|info| !self.nodes.cluster().is_stranger(info));
        let others = Vec::from_iter(members.map(|info| info.node.tag).filter(|tag| Some(*tag) != except));
        let mut misses = match self.ask_each(&others, query).await {
            Ok(found) => return Ok(found),
            Err(misses) => misses,
        };

        // A node that has left meanwhile may have handed the result to one that had already answered.
        if misses.extract_if(.., |(_, miss)| *miss == Miss::NodeLost).count() > 0 {
            let remaining = Vec::from_iter(misses.iter().map(|(node, _)| *node));
            if let Ok(found) = self.ask_each(&remaining, query).await {
                return Ok(found);
            }
        }
        // A lost node is not known to have had the call.
        Err(misses.into_iter().map(|(_, miss)| miss).max().unwrap_or(Miss::Absent))
    }

    async fn ask_each(
        &self,
        nodes: &[Tag],
        query: ReadResponse,
    ) -> Result<(Tag, CallReply), Vec<(Tag, Miss)>> {
        let ask = async |node| (node, self.ask(node, query).await);
        let mut replies = FuturesUnordered::from_iter(nodes.iter().copied().map(ask));
        let mut misses = Vec::new();
        while let Some((node, reply)) = replies.next().await {
            match reply {
                Ok(reply) => return Ok((node, reply)),
                Err(miss) => misses.push((node, miss)),
            }
        }
        Err(misses)
    }

    async fn ask(&self, node: Tag, query: ReadResponse) -> Result<CallReply, Miss> {
        if node == self.nodes.cluster().me().tag {
            return found(self.read_here(query).await);
        }
        let reply = match self.nodes.ask_process(node, &query).await {
            Err(NoAnswer::Older) => self.ask_released(node, query).await,
            reply => reply,
        };
        found(reply.map_err(|_| Miss::NodeLost)?)
    }

    pub(super) async fn read_here(&self, ReadResponse { key, offset, part }: ReadResponse) -> CallReply {
        if part == Part::Head && self.is_running_at_bridge(key) {
            sleep(KEPT_CALL_POLL).await;
            return CallReply::Pending;
        }
        let Some(reader) = self.reader(key) else { return CallReply::Absent };
        let missing = || if reader.has_completed() { CallReply::Dropped } else { CallReply::Absent };
        if !reader.has(offset) {
            return missing();
        }
        let reading = async {
            match part {
                Part::Presence => CallReply::Pending,
                Part::Head => match reader.head().await {
                    Some(Ok(head)) => head.into(),
                    Some(Err(refusal)) => CallReply::Refused(refusal),
                    None => missing(),
                },
                Part::Body => match reader.read(offset).await {
                    Ok(Some(data)) => CallReply::Data(data),
                    Ok(None) => {
                        self.store.locked().mark_sent(key);
                        CallReply::End
                    }
                    Err(BodyError::Upstream) => CallReply::Broken,
                    Err(BodyError::CallTimeout) => CallReply::TimedOut,
                    Err(BodyError::Withdrawn) => CallReply::Withdrawn,
                    Err(_) => missing(),
                },
            }
        };
        timeout(CALL_POLL_TIME, reading).await.unwrap_or(CallReply::Pending)
    }
}

fn found(reply: CallReply) -> Result<CallReply, Miss> {
    if matches!(reply, CallReply::Absent) {
        return Err(Miss::Absent);
    }
    if matches!(reply, CallReply::Dropped) { Err(Miss::Dropped) } else { Ok(reply) }
}

impl Responder<ReadResponse> for KeptCalls {
    async fn respond(&self, query: ReadResponse) -> Option<CallReply> {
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
