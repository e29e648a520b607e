//! Responses about recent calls.

use crate::Attribution;
use serde::{Deserialize, Serialize};

/// `GET /v1/calls`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CallList {
    /// The newest first, without gaps.
    pub calls: Vec<Call>,
    /// Whether there were earlier calls, beyond the limit or no longer kept.
    pub more: bool,
    pub unreachable: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Call {
    /// The call's end, or the start of a pending one, as Unix time in milliseconds.
    pub at: u64,
    pub ms: f64,
    /// The node at which the call has entered.
    pub node: String,
    #[serde(flatten)]
    pub attribution: Attribution,
    /// The address of an MCP client without a caller.
    pub client: Option<String>,
    /// The method of MCP, or on a plain HTTP route the method and the start of the path.
    pub method: String,
    /// The reason of a failure, `pending`, or else an outcome of the audit trail.
    pub outcome: String,
    pub failed: bool,
}

/// `GET /v1/calls?by=`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CallSummary {
    /// Callers with the most calls first. Tools and replicas with the highest share of errors first, then the slowest.
    pub groups: Vec<CallGroup>,
    /// The start of the period, as Unix time in milliseconds.
    pub since: u64,
    /// The nodes that have started after `since`. The calls that they took before a restart are missing.
    pub started_later: Vec<String>,
    /// Whether groups beyond the limit are left out.
    pub more: bool,
    /// The nodes that had no room for some calls of the period.
    pub capped: Vec<String>,
    pub unreachable: Vec<String>,
}

/// The calls of one tool, caller or replica. Only the fields that define the group are set.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CallGroup {
    #[serde(flatten)]
    pub attribution: Attribution,
    pub client: Option<String>,
    pub method: Option<String>,
    pub calls: u64,
    pub errors: u64,
    /// How many of the calls have no result yet. Each counts with its time so far.
    pub pending: u64,
    pub p50_ms: f64,
    pub p99_ms: f64,
}
