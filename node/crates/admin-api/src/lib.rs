//! Responses of the admin API (docs/operations.md), which the node writes and the commands read.
//!
//! The node may be older or newer than the command. So missing fields have defaults, unknown fields are ignored, and
//! words such as a phase are strings. `--json` prints the response as it was received.

mod attribution;
mod calls;
mod problem_kind;
mod service;

pub use attribution::{Attribution, Filter};
pub use calls::*;
pub use problem_kind::{CRITICAL, ProblemKind, WARNING};
pub use service::*;

use anyhow::Context;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;

/// `GET /v1/members`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeList {
    pub view: String,
    #[serde(rename = "members")]
    pub nodes: Vec<ListedNode>,
    /// Empty unless this node is parked: it has no lease until enough of these nodes respond.
    pub waits_for: Vec<String>,
    /// The highest wire version that all nodes support.
    pub wire: u8,
    pub cluster: String,
    pub differences: Vec<Difference>,
    pub seeds: Vec<Seed>,
    pub zone_loss: Option<ZoneSurvival>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListedNode {
    pub name: String,
    pub incarnation: u64,
    pub phase: String,
    /// Whether the node has drained. Its phase is then `dead` too.
    pub left: bool,
    /// The node's last announced value, which is outdated if the node is silent.
    pub parked: bool,
    pub silent: bool,
    pub zone: Option<String>,
    pub listen: String,
    pub peer: String,
    pub admin: String,
    /// Where a browser finds the node's dashboard. `None` if only the node's own host reaches it, and peers are elsewhere.
    pub dashboard: Option<String>,
    pub sessions: u32,
    pub version: String,
    pub wire: u8,
    pub differs: Option<Vec<String>>,
    /// The transport that the responding node uses to reach this one.
    pub transport: Option<String>,
    #[serde(rename = "self")]
    pub is_self: bool,
    /// On a draining node: the states that no remaining node has confirmed.
    pub kept: Option<u64>,
}

/// A part of the configuration in which nodes differ.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Difference {
    pub part: String,
    pub groups: Vec<Vec<String>>,
    pub age_s: u64,
    pub why: String,
    pub remedy: String,
}

/// A seed's probe result, and any problem that prevents joining through it.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Seed {
    pub seed: String,
    pub address: Option<String>,
    pub found: String,
    pub problem: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ZoneSurvival {
    pub survivable: bool,
    pub why: String,
    pub remedy: Option<String>,
}

/// `GET /v1/sessions`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, bound(deserialize = "Row: Deserialize<'de> + Default"))]
pub struct SessionList<Row = Session> {
    pub sessions: Vec<Row>,
    /// The value of `after` for the next page.
    pub next: Option<String>,
    pub unreachable: BTreeSet<String>,
}

/// A row of `GET /v1/sessions`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Session {
    pub id: String,
    #[serde(flatten)]
    pub attribution: Attribution,
    /// The token's subject, if the caller's name is an alias.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller_subject: Option<String>,
    pub owner: String,
    pub epoch: u32,
    pub state: String,
    pub age_s: u32,
    pub idle_s: u32,
    pub streams: u32,
    pub client: Option<String>,
    pub caller_state: Option<String>,
    pub shared_state: Option<String>,
    pub protocol: Option<String>,
    pub asleep: bool,
    pub saved: Option<SavedState>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member_of: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedState {
    pub bytes: u64,
    pub age_s: u32,
}

/// A row of `GET /v1/state`. A damaged state has only its `id` and `problem`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    pub id: String,
    pub route: Option<String>,
    pub caller: Option<String>,
    pub caller_name: Option<String>,
    pub caller_subject: Option<String>,
    pub shared: bool,
    pub orphaned: Option<String>,
    pub session: Option<String>,
    pub bytes: u64,
    pub saved_s_ago: Option<u64>,
    pub unsaved_s: Option<u64>,
    pub owner: Option<String>,
    pub copies: Vec<String>,
    pub problem: Option<String>,
}

/// `GET /v1/servers`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerList {
    pub nodes: Vec<NodeResources>,
    pub servers: Vec<Server>,
    pub total: u64,
    pub unreachable: Vec<String>,
    /// The routes whose packages the asked node is installing for the first time.
    pub installing: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeResources {
    pub name: String,
    pub memory_used_bytes: Option<u64>,
    pub memory_limit_bytes: Option<u64>,
    pub memory_limit_source: Option<String>,
    pub servers: u32,
    pub servers_memory_bytes: u64,
    pub servers_cpu_cores: f64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Server {
    pub node: String,
    pub route: Option<String>,
    pub caller: Option<String>,
    pub caller_name: Option<String>,
    pub shared: bool,
    pub child: String,
    pub pid: i32,
    pub memory_bytes: u64,
    pub cpu_cores: f64,
    pub cpu_time_ms: u64,
    pub disk_bytes: u64,
    pub age_s: u64,
}

pub fn decode<T: DeserializeOwned>(response: Value) -> anyhow::Result<T> {
    serde_json::from_value(response).context("can't read the node's response")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn tolerates_missing_and_unknown_fields() {
        let node = json!({ "name": "a", "phase": "resting", "self": true, "later": [1] });
        let list: NodeList = decode(json!({ "members": [node], "later": {} })).expect("tolerated");
        assert!(list.differences.is_empty() && list.nodes[0].is_self);
        assert_eq!(list.nodes[0].phase, "resting");
    }
}
