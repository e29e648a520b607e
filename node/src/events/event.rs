//! The kinds of events, with their fields and their names in logs, metrics and `/v1/events`.

use proto::id::NodeName;
use proto::wire::ReplicaState;
use serde_json::{Map, Value, json};
use std::{net::SocketAddr, time::Duration};

/// How a node's death was detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum How {
    /// Its process is gone for certain.
    Proven,
    /// It has been silent for too long.
    Silent,
    /// Its witnesses agreed on it before this node detected it.
    Agreed,
}

#[derive(Debug)]
pub(crate) enum Event {
    /// A member that was not there before.
    Joined {
        name: NodeName,
        peer: SocketAddr,
        incarnation: u64,
    },
    /// It may own sessions.
    Active {
        name: NodeName,
    },
    /// It takes no new sessions.
    Draining {
        name: NodeName,
    },
    /// It has drained and left.
    Left {
        name: NodeName,
    },
    Died {
        name: NodeName,
        how: How,
    },
    /// The cluster agreed that an incarnation has ended; its heirs own its sessions.
    Verdict {
        over: String,
        heirs: Vec<String>,
    },
    /// This node has taken over sessions of a node that has ended.
    Takeover {
        from: String,
        sessions: usize,
    },
    /// The others declared this node dead; it continues as a new incarnation, without `lost` sessions.
    Reborn {
        incarnation: u64,
        lost: usize,
    },
    /// This node has acquired its lease and may serve sessions.
    Leased,
    /// This node has lost its lease: it serves no session until enough of `waits_for` answer.
    Parked {
        waits_for: Vec<String>,
    },
    DrainBegan {
        deadline: Duration,
        sessions: u32,
    },
    DrainProgress {
        sessions: usize,
        busy: usize,
    },
    /// `lost` counts the sessions that no other node has taken over.
    DrainEnded {
        took: Duration,
        lost: usize,
        /// States whose last version is only on this node's disk.
        kept: usize,
    },
    SessionEnded {
        session: String,
        route: String,
    },
    /// This node finds a server behind a route in another state than before.
    UpstreamChanged {
        route: String,
        upstream: String,
        address: Option<SocketAddr>,
        state: ReplicaState,
        error: Option<String>,
    },
    /// An operator has taken an upstream out of service: all of it, or the server at one address.
    UpstreamRetired {
        upstream: String,
        address: Option<SocketAddr>,
    },
    /// An operator has put it back into service.
    UpstreamRestored {
        upstream: String,
        address: Option<SocketAddr>,
    },
    /// A file has changed, and its new content is in use.
    Reloaded {
        what: &'static str,
    },
    /// A file has changed to something that can't be used; the previous content stays in use.
    Refused {
        what: &'static str,
        why: String,
    },
}

impl How {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Proven => "proven",
            Self::Silent => "silent",
            Self::Agreed => "agreed",
        }
    }
}

impl Event {
    /// The word for scripts.
    pub(crate) fn kind(&self) -> &'static str {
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
            Self::Refused { .. } => "refused",
        }
    }

    /// Whether the other nodes detect it themselves, so that nobody has to tell them.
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
            | Self::Refused { .. } => false,
        }
    }

    /// The fields beside `id`, `at`, `node` and `kind`.
    pub(super) fn facts(&self) -> Map<String, Value> {
        let facts = match self {
            Self::Joined { name, peer, incarnation } => {
                json!({ "name": name, "peer": peer, "incarnation": incarnation })
            }
            Self::Active { name } | Self::Draining { name } | Self::Left { name } => json!({ "name": name }),
            Self::Died { name, how } => json!({ "name": name, "how": how.word() }),
            Self::Verdict { over, heirs } => json!({ "name": over, "heirs": heirs }),
            Self::Takeover { from, sessions } => json!({ "from": from, "sessions": sessions }),
            Self::Reborn { incarnation, lost } => json!({ "incarnation": incarnation, "lost": lost }),
            Self::Leased => json!({}),
            Self::Parked { waits_for } => json!({ "waits_for": waits_for }),
            Self::DrainBegan { deadline, sessions } => {
                json!({ "deadline_s": deadline.as_secs_f64(), "sessions": sessions })
            }
            Self::DrainProgress { sessions, busy } => json!({ "sessions": sessions, "busy": busy }),
            Self::DrainEnded { took, lost, kept } => {
                json!({ "seconds": took.as_secs_f64(), "lost": lost, "kept": kept })
            }
            Self::SessionEnded { session, route } => {
                json!({ "session": session, "route": route, "by": "operator" })
            }
            Self::UpstreamChanged { route, upstream, address, state: _, error } => {
                json!({ "route": route, "upstream": upstream, "address": address, "error": error })
            }
            Self::UpstreamRetired { upstream, address } | Self::UpstreamRestored { upstream, address } => {
                json!({ "upstream": upstream, "address": address, "by": "operator" })
            }
            Self::Reloaded { what } => json!({ "what": what }),
            Self::Refused { what, why } => json!({ "what": what, "why": why }),
        };
        match facts {
            Value::Object(facts) => facts,
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
                Map::new()
            }
        }
    }
}
