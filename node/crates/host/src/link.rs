//! The frames between a session's node and the node that runs its server. Their bytes are part of the wire format.

use crate::actor::{Attachment, INPUT_CAPACITY, OUTPUT_CAPACITY};
use crate::link_calls::{LinkId, SentCalls, ServedCalls};
use crate::machine::{Ending, Output};
use crate::process::StartError;
use crate::profile::Profile;
use crate::remote::RemoteRequest;
use crate::timers::CAUSE_TIMEOUT;
use bytes::Bytes;
use proto::id::{NodeName, NodeRef, Principal, RouteId};
use proto::wire::{KeyDerivation, Limit, StartFailure, StateFailure, StateStream};
use ringway_mcp::Message;
use ringway_mcp::channel::{Channel, ServerBoundMessage};
use ringway_mcp::memory::MemoryMessage;
use ringway_runtime::awake::timeout;
use ringway_runtime::boxed;
use ringway_state::{FrameLink, Network, StateError};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;
use std::ops::Not;
use tokio::sync::mpsc;

/// Begins the last frame of a shared server that did not start. The cause follows as JSON, and is `null` if unknown.
const NOT_STARTED: &str = "not started: ";
/// The last frame for [`Ending::Moved`].
const MOVED: &str = "moved";
/// The frames of each [`MemoryMessage`], or their beginnings before its JSON. Only offers and reports go to a node of
/// 0.8.0. It takes an unknown frame for JSON, and ignores it if that is no message.
const MEMORY_OFFER: &str = r#""memory is recorded""#;
const MEMORY_QUESTION: &str = "memory before: ";
const MEMORY_ANSWER: &str = "memory used: ";
const MEMORY_REPORT: &str = "memory: ";

/// The first frame of a link.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Opening {
    Remote(RemoteRequest),
    Shared { shared: JoinRequest },
    PerCaller(JoinRequest),
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    pub(crate) caller: Principal,
    /// How the session's node has derived `caller`. During a change of the route, the hub's node may do that otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) key_derivation: Option<KeyDerivation>,
    pub(crate) profile: Profile,
    /// Whether the session only listens, and so must not displace a server with another profile.
    pub(crate) is_passive: bool,
    /// Whether the session wakes only for its stream, so that a start must leave room and CPU to calls.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) is_for_listener: bool,
    /// `None` if the session's node follows no further [`JoinError::StartAt`].
    pub(crate) search: Option<RoomSearch>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) link: Option<LinkId>,
    #[serde(skip_deserializing)]
    pub(crate) can_translate: AlwaysTrue,
    #[serde(skip_deserializing)]
    pub(crate) records_memory: AlwaysTrue,
}

/// A flag that is only written. A node of 0.8.0 withholds the flag's feature from a request without it.
#[derive(Clone, Copy, Default)]
pub(crate) struct AlwaysTrue;

impl Serialize for AlwaysTrue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bool(true)
    }
}

/// The progress of a session's search for a node that starts its server.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct RoomSearch {
    /// Whether another node has chosen the receiver, which then passes the start on only for lack of room.
    pub(crate) is_chosen: bool,
    pub(crate) full: Vec<NodeRef>,
}

/// Why a session can't attach to its server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum JoinError {
    /// The session must join at this node instead.
    Ask(NodeName),
    Retry(Explanation),
    Failed(Explanation),
    /// Sent only for a shared server.
    NotStarted(StartFailure),
    /// The server does not run, and should start at this node. `full` is the sender, if it has no room.
    StartAt {
        node: NodeRef,
        full: Option<NodeRef>,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Explanation {
    pub(crate) text: String,
    /// Follows in a frame of its own, which a node ignores if it does not know the cause.
    #[serde(skip)]
    pub(crate) cause: Option<Cause>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Cause {
    State(StateFailure),
    NoRoom { limit: Limit },
}

impl From<&str> for Explanation {
    fn from(text: &str) -> Self {
        Self { text: text.to_owned(), cause: None }
    }
}

impl From<StartError> for JoinError {
    fn from(error: StartError) -> Self {
        let explain = |cause| Explanation { text: error.to_string(), cause: Some(cause) };
        match &error {
            &StartError::NoRoom(limit) => Self::Failed(explain(Cause::NoRoom { limit })),
            StartError::State(StateError::OwnedBy(owner)) => Self::Ask(owner.clone()),
            StartError::State(error) if error.is_transient() => {
                Self::Retry(explain(Cause::State(error.to_failure())))
            }
            StartError::State(error) => Self::Failed(explain(Cause::State(error.to_failure()))),
        }
    }
}

/// The frames that follow the opening and its reply.
impl Output {
    /// Returns `None` for text that is not JSON-RPC.
    fn decode(frame: Bytes) -> Option<Self> {
        if frame.is_empty() {
            return Some(Self::End(Ending::Released));
        }
        if frame == MOVED {
            return Some(Self::End(Ending::Moved));
        }
        if let Some(message) = decode_memory(&frame) {
            return Some(Self::Message(message.into()));
        }
        let Some(cause) = frame.strip_prefix(NOT_STARTED.as_bytes()) else {
            return Message::parse(frame).ok().map(Self::Message);
        };
        Some(Self::End(Ending::NotStarted(serde_json::from_slice(cause).unwrap_or_default())))
    }

    /// A broken attachment has no frame: its link just closes.
    fn encode(self) -> Option<Bytes> {
        match self {
            Self::Message(message) => Some(encode_message(message)),
            Self::End(Ending::Released) => Some(Bytes::new()),
            Self::End(Ending::NotStarted(cause)) => Some(format!("{NOT_STARTED}{}", json!(cause)).into()),
            Self::End(Ending::Moved) => Some(MOVED.into()),
            Self::End(Ending::Broken) => None,
        }
    }
}

fn decode_memory(frame: &[u8]) -> Option<MemoryMessage> {
    if frame == MEMORY_OFFER.as_bytes() {
        return Some(MemoryMessage::Offer);
    }
    let after = |start: &str| serde_json::from_slice(frame.strip_prefix(start.as_bytes())?).ok();
    after(MEMORY_REPORT)
        .map(MemoryMessage::Report)
        .or_else(|| after(MEMORY_QUESTION).map(MemoryMessage::Question))
        .or_else(|| after(MEMORY_ANSWER).map(MemoryMessage::Answer))
}

fn encode_message(message: Message) -> Bytes {
    let (start, used) = match message.memory() {
        None => return message.into_bytes(),
        Some(MemoryMessage::Offer) => return MEMORY_OFFER.into(),
        Some(MemoryMessage::Question(current)) => (MEMORY_QUESTION, current),
        Some(MemoryMessage::Answer(used)) => (MEMORY_ANSWER, used),
        Some(MemoryMessage::Report(used)) => (MEMORY_REPORT, used),
    };
    format!("{start}{}", json!(used)).into()
}

/// Asks another node for an attachment.
pub(crate) async fn join(
    network: &dyn Network,
    node: NodeRef,
    state_name: RouteId,
    opening: &Opening,
    calls: Option<SentCalls>,
) -> Result<Attachment, JoinError> {
    let mut link = network.connect(node, StateStream::Server(state_name));
    let _ = link.send_json(opening).await;
    let reply = network.reply(node, &mut link).await.and_then(|reply| serde_json::from_slice(&reply).ok());
    let mut reply = reply.ok_or(JoinError::Retry("the node that runs the server does not respond".into()))?;
    if let Err(JoinError::Retry(explanation) | JoinError::Failed(explanation)) = &mut reply {
        explanation.cause = timeout(CAUSE_TIMEOUT, link.receive_json()).await.ok().and_then(Result::ok);
    }
    reply.map(|()| attach(Some(node), link, calls))
}

/// Replies to [`join`], and serves the attachment.
pub(crate) async fn reply(
    link: FrameLink,
    joined: Result<Attachment, JoinError>,
    calls: Option<ServedCalls>,
) {
    let _ = link.send_json(&joined.as_ref().map(|_| ())).await;
    match joined {
        Ok(attachment) => serve(link, attachment, calls).await,
        Err(JoinError::Retry(explanation) | JoinError::Failed(explanation)) => {
            _ = link.send_json(&explanation.cause).await
        }
        Err(JoinError::Ask(_) | JoinError::NotStarted(_) | JoinError::StartAt { .. }) => {}
    }
}

/// Returns the attachment that the other node [serves](serve).
pub(crate) fn attach(
    peer: Option<NodeRef>,
    FrameLink { to: frames, from: mut replies }: FrameLink,
    calls: Option<SentCalls>,
) -> Attachment {
    let (to, mut input) = mpsc::channel::<ServerBoundMessage>(INPUT_CAPACITY);
    let (output, from) = mpsc::channel(OUTPUT_CAPACITY);
    let ending = ringway_runtime::spawn(async move {
        let calls = calls.as_ref();
        let sending = async move {
            while let Some(ServerBoundMessage { message, .. }) = input.recv().await {
                calls.inspect(|calls| calls.on_client_message(&message));
                if frames.send(encode_message(message)).await.is_err() {
                    break;
                }
            }
        };
        let ending = tokio::select! {
            _ = async { tokio::join!(sending, output.closed()) } => return Ending::Broken,
            ending = receive(&mut replies, &output, |message| _ = calls.inspect(|calls| calls.on_server_message(message))) => ending,
        };
        if let (Ending::Broken, Some(calls)) = (ending, calls) {
            tokio::select! {
                () = calls.fetch_responses(&output) => {}
                () = output.closed() => {}
            }
        }
        ending
    });
    let ending = boxed(async { ending.await.unwrap_or(Ending::Broken) });
    Attachment { channel: Channel { to, from }, ending, peer }
}

/// Forwards messages until the attachment ends or the link closes.
pub(crate) async fn serve(
    mut link: FrameLink,
    Attachment { mut channel, ending, .. }: Attachment,
    calls: Option<ServedCalls>,
) {
    let calls = calls.as_ref();
    let send = async |frame: Output| link.to.send(frame.encode()?).await.ok();
    let sending = async {
        while let Some(message) = channel.from.recv().await {
            calls.inspect(|calls| calls.on_server_message(&message));
            send(Output::Message(message)).await?;
        }
        send(Output::End(ending.await)).await
    };
    let record = |message: &Message| _ = calls.inspect(|calls| calls.on_client_message(message));
    tokio::select! {
        _ = sending => {}
        _ = receive(&mut link.from, &channel.to, record) => {}
        () = link.to.closed() => {}
    }
    drop(link);
    if let Some(calls) = calls {
        calls.outlast_link(&mut channel.from).await;
    }
}

async fn receive<T: From<Message>>(
    frames: &mut mpsc::Receiver<Bytes>,
    to: &mpsc::Sender<T>,
    record: impl Fn(&Message),
) -> Ending {
    while let Some(frame) = frames.recv().await {
        match Output::decode(frame) {
            // If the receiver has closed, the other direction still has to report why.
            Some(Output::Message(message)) => {
                record(&message);
                let _ = to.send(message.into()).await;
            }
            Some(Output::End(ending)) => return ending,
            None => {}
        }
    }
    Ending::Broken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endings_keep_their_released_bytes() {
        for (ending, bytes) in [
            (Ending::Released, ""),
            (Ending::Moved, "moved"),
            (Ending::NotStarted(None), "not started: null"),
            (Ending::NotStarted(Some(StartFailure::Exited(3))), r#"not started: {"Exited":3}"#),
        ] {
            assert_eq!(Output::End(ending).encode(), Some(bytes.into()));
            assert!(matches!(Output::decode(bytes.into()), Some(Output::End(decoded)) if decoded == ending));
        }
    }

    #[test]
    fn join_keeps_the_flags_that_0_8_0_reads() {
        let profile = json!({ "revision": null, "capabilities": null, "env": {} });
        let expected = json!({
            "caller": Principal::ANYONE, "profile": profile, "is_passive": false, "search": null,
            "can_translate": true, "records_memory": true,
        });
        let mut released = expected.clone();
        released["visit"] = json!({ "session": null, "is_returning": false });

        let opening: Opening = serde_json::from_value(released).expect("an opening");
        assert_eq!(json!(opening), expected);
    }

    #[tokio::test]
    async fn cause_follows_a_refusal_in_its_own_frame() {
        let (mut link, owner) = FrameLink::pair();
        reply(owner, Err(StartError::from(StateError::DiskDown).into()), None).await;
        let refusal = serde_json::json!({ "Err": { "Failed": StateError::DiskDown.to_string() } });
        assert_eq!(link.receive_json().await.ok(), Some(refusal));
        assert_eq!(link.receive_json().await.ok(), Some(StateFailure::Disk));
    }
}
