//! The kinds of events, with their fields and their names in logs, metrics and `/v1/events`.

use proto::id::NodeName;
use proto::wire::ReplicaState;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};
use std::net::SocketAddr;
use std::time::Duration;

/// How a node's death was detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DeathDetection {
    /// The node's process is proven to have exited.
    Proven,
    /// The node has been silent for too long.
    Silent,
    /// The node's witnesses reached a verdict before this node detected the death.
    Agreed,
}

/// The names of the fields are those of `/v1/events`.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum Event {
    /// A new node has appeared.
    Joined {
        name: NodeName,
        peer: SocketAddr,
        incarnation: u64,
    },
    /// A node has become active and may own sessions.
    Active {
        name: NodeName,
    },
    /// A node is draining and accepts no new sessions.
    Draining {
        name: NodeName,
    },
    /// A node has drained and left.
    Left {
        name: NodeName,
    },
    Died {
        name: NodeName,
        how: DeathDetection,
    },
    /// The cluster agreed that an incarnation has ended; its heirs own its sessions.
    Verdict {
        #[serde(rename = "name")]
        over: String,
        heirs: Vec<String>,
    },
    /// This node has taken over sessions of a node that has ended.
    Takeover {
        from: String,
        sessions: usize,
    },
    /// The others declared this node dead; it continues as a new incarnation.
    Reborn {
        incarnation: u64,
        /// The number of sessions that continue at other nodes.
        moved: usize,
        /// The number of sessions that ended with their owner.
        lost: usize,
    },
    /// This node has acquired its lease and may serve sessions.
    Leased,
    /// This node has lost its lease until enough of `waits_for` respond.
    Parked {
        waits_for: Vec<String>,
    },
    DrainBegan {
        #[serde(rename = "deadline_s", serialize_with = "as_seconds")]
        deadline: Duration,
        sessions: u32,
    },
    DrainProgress {
        sessions: usize,
        busy: usize,
    },
    DrainEnded {
        #[serde(rename = "seconds", serialize_with = "as_seconds")]
        took: Duration,
        /// The number of sessions that were not handed over in time, and that other nodes take over as after a crash.
        inherited: usize,
        /// The number of sessions that were not handed over and can't continue.
        lost: usize,
        /// The number of durable states whose latest version is only on this node's disk.
        kept: usize,
    },
    SessionEnded {
        session: String,
        route: String,
    },
    /// The state of a replica has changed, as seen by this node.
    UpstreamChanged {
        route: String,
        upstream: String,
        address: Option<SocketAddr>,
        #[serde(skip)]
        state: ReplicaState,
        error: Option<String>,
    },
    /// An operator has taken an upstream, or one of its addresses, out of service.
    UpstreamRetired {
        upstream: String,
        address: Option<SocketAddr>,
    },
    /// An operator has put an upstream back into service.
    UpstreamRestored {
        upstream: String,
        address: Option<SocketAddr>,
    },
    /// A file has changed, and its new content is in use.
    Reloaded {
        what: &'static str,
    },
    /// A file is invalid or unreadable. `why` also says what is in use instead.
    ReloadFailed {
        what: &'static str,
        why: String,
    },
}

impl DeathDetection {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Proven => "proven",
            Self::Silent => "silent",
            Self::Agreed => "agreed",
        }
    }
}

impl Event {
    /// Returns the stable, machine-readable name of the event.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Joined { .. } => "joined",
            Self::Active { .. } => "active",
            Self::Draining { .. } => "draining",
            Self::Left { .. } => "left",
            Self::Died { .. } => "died",
            Self::Verdict { .. } => "verdict",
            Self::Takeover { .. } => "takeover",
            Self::Reborn { .. } => "reborn",
            Self::Leased => "leased",
            Self::Parked { .. } => "parked",
            Self::DrainBegan { .. } => "drain_began",
            Self::DrainProgress { .. } => "drain_progress",
            Self::DrainEnded { .. } => "drain_ended",
            Self::SessionEnded { .. } => "session_ended",
            Self::UpstreamChanged { state: ReplicaState::Up, .. } => "upstream_back",
            Self::UpstreamChanged { state: ReplicaState::Failing, .. } => "upstream_failing",
            Self::UpstreamChanged { state: ReplicaState::Unreachable, .. } => "upstream_unreachable",
            Self::UpstreamChanged { state: ReplicaState::Retired, .. } | Self::UpstreamRetired { .. } => {
                "upstream_retired"
            }
            Self::UpstreamRestored { .. } => "upstream_restored",
            Self::Reloaded { .. } => "reloaded",
            Self::ReloadFailed { .. } => "refused",
        }
    }

    /// Returns whether the other nodes detect the event themselves, so that it need not be broadcast.
    pub(super) fn is_seen_everywhere(&self) -> bool {
        match self {
            Self::Joined { .. }
            | Self::Active { .. }
            | Self::Draining { .. }
            | Self::Left { .. }
            | Self::Died { .. }
            | Self::Verdict { .. } => true,
            Self::Takeover { .. }
            | Self::Reborn { .. }
            | Self::Leased
            | Self::Parked { .. }
            | Self::DrainBegan { .. }
            | Self::DrainProgress { .. }
            | Self::DrainEnded { .. }
            | Self::SessionEnded { .. }
            | Self::UpstreamChanged { .. }
            | Self::UpstreamRetired { .. }
            | Self::UpstreamRestored { .. }
            | Self::Reloaded { .. }
            | Self::ReloadFailed { .. } => false,
        }
    }

    /// Returns the JSON fields other than `id`, `at`, `node` and `kind`.
    pub(super) fn fields(&self) -> Map<String, Value> {
        let Value::Object(mut fields) = json!(self) else { return Map::new() };
        if matches!(
            self,
            Self::SessionEnded { .. } | Self::UpstreamRetired { .. } | Self::UpstreamRestored { .. }
        ) {
            fields.insert("by".to_owned(), "operator".into());
        }
        fields
    }
}

fn as_seconds<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(duration.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_keep_their_released_names() {
        let check = |event: Event, expected| assert_eq!(Value::Object(event.fields()), expected);
        let (text, time) = (|| "a".to_owned(), Duration::from_millis(1_500));
        check(Event::Leased, json!({}));
        check(
            Event::Died { name: "a".parse().expect("a name"), how: DeathDetection::Proven },
            json!({ "name": "a", "how": "proven" }),
        );
        check(Event::Verdict { over: text(), heirs: vec![text()] }, json!({ "name": "a", "heirs": ["a"] }));
        check(Event::DrainBegan { deadline: time, sessions: 1 }, json!({ "deadline_s": 1.5, "sessions": 1 }));
        check(
            Event::DrainEnded { took: time, inherited: 1, lost: 2, kept: 3 },
            json!({ "seconds": 1.5, "inherited": 1, "lost": 2, "kept": 3 }),
        );
        check(
            Event::UpstreamChanged {
                route: text(),
                upstream: text(),
                address: None,
                state: ReplicaState::Up,
                error: None,
            },
            json!({ "route": "a", "upstream": "a", "address": null, "error": null }),
        );
        check(
            Event::UpstreamRetired { upstream: text(), address: None },
            json!({ "upstream": "a", "address": null, "by": "operator" }),
        );
    }
}
