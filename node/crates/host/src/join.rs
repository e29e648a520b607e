//! The messages with which a session joins a hub, and the errors of an attempt.

use super::process::StartError;
use super::profile::Profile;
use proto::id::{NodeName, Principal};
use proto::wire::{StartFailure, StateFailure};
use ringway_state::{FrameLink, StateError};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for the frame that follows a refusal.
const CAUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Begins the last frame of a shared server that did not start. The cause follows as JSON, and is `null` if unknown.
const NOT_STARTED: &str = "not started: ";

/// The first frame of a link to a server.
#[derive(Serialize, Deserialize)]
pub(super) struct JoinRequest {
    pub(super) caller: Principal,
    pub(super) profile: Profile,
    /// Whether the session only listens, and so must not displace a server with another profile.
    pub(super) is_passive: bool,
    /// Whether the session wakes only for its stream, so that a start must leave room and CPU to calls.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_for_listener: bool,
}

/// The wire form of a [`JoinRequest`]. Nodes before 0.4.0 would not keep callers apart, and can't parse `Shared`.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum JoinFrame<J> {
    Shared { shared: J },
    PerCaller(J),
}

/// A node's refusal of a [`JoinRequest`]. The variants' names are part of the wire format.
#[derive(Serialize, Deserialize)]
pub(super) enum JoinError {
    /// The session must join at this node instead.
    Ask(NodeName),
    Retry(Explanation),
    Failed(Explanation),
    /// Sent only for a shared server.
    NotStarted(StartFailure),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Explanation {
    text: String,
    /// Follows in a frame of its own, which nodes before 0.4.0 neither send nor read.
    #[serde(skip)]
    pub(super) cause: Option<StateFailure>,
}

impl From<&str> for Explanation {
    fn from(text: &str) -> Self {
        Self { text: text.to_owned(), cause: None }
    }
}

impl From<StateError> for JoinError {
    fn from(error: StateError) -> Self {
        let explanation = Explanation { text: error.to_string(), cause: Some(error.to_failure()) };
        if let StateError::OwnedBy(owner) = error {
            Self::Ask(owner)
        } else if error.is_transient() {
            Self::Retry(explanation)
        } else {
            Self::Failed(explanation)
        }
    }
}

impl From<StartError> for JoinError {
    fn from(error: StartError) -> Self {
        match error {
            StartError::NoRoom(_) => Self::Failed(error.to_string().as_str().into()),
            StartError::State(error) => error.into(),
        }
    }
}

/// Why a session can't reach its caller's server.
#[derive(Debug)]
pub(super) enum ConnectError {
    Busy,
    /// The owner's explanation, from a [`JoinError`].
    Refused(Explanation),
    OwnedBy(NodeName),
    OwnerSilent,
    NotStarted(Option<StartFailure>),
    InitializeRefused,
}

impl ConnectError {
    /// Reads the cause that follows the owner's refusal.
    pub(super) async fn refused(explanation: Explanation, link: &mut FrameLink) -> Self {
        let cause = timeout(CAUSE_TIMEOUT, link.receive_json()).await.ok().and_then(Result::ok).flatten();
        Self::Refused(Explanation { cause, ..explanation })
    }

    /// Returns why the owner can't open the state, if the owner has said so.
    pub(super) fn cause(&self) -> Option<StateFailure> {
        if let Self::Refused(explanation) = self { explanation.cause } else { None }
    }

    /// Returns the last frame of a shared server that did not start.
    pub(super) fn not_started_frame(cause: Option<StartFailure>) -> String {
        format!("{NOT_STARTED}{}", serde_json::json!(cause))
    }

    /// Returns the error that a frame from a hub reports in place of a message.
    pub(super) fn from_frame(frame: &[u8]) -> Option<Self> {
        let cause = frame.strip_prefix(NOT_STARTED.as_bytes())?;
        Some(Self::NotStarted(serde_json::from_slice(cause).unwrap_or_default()))
    }
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Busy => f.write_str("another client of this caller keeps the server busy"),
            Self::Refused(explanation) => f.write_str(&explanation.text),
            Self::OwnedBy(node) => StateError::OwnedBy(node.clone()).fmt(f),
            Self::OwnerSilent => f.write_str("the node that runs the server does not respond"),
            Self::NotStarted(Some(cause)) => write!(f, "the server did not start; it {cause}"),
            Self::NotStarted(None) => f.write_str("the server did not respond to initialize"),
            Self::InitializeRefused => f.write_str("the server has refused initialize"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cause_follows_a_refusal_that_older_nodes_can_read() {
        let frame = serde_json::json!(JoinError::from(StateError::DiskDown));
        assert_eq!(frame, serde_json::json!({ "Failed": StateError::DiskDown.to_string() }));

        for cause in [Some(StateFailure::Disk), None] {
            let (mut link, owner) = FrameLink::pair();
            if cause.is_some() {
                owner.send_json(&cause).await.expect("an open link");
            }
            drop(owner);
            assert_eq!(ConnectError::refused("any text".into(), &mut link).await.cause(), cause);
        }
    }
}
