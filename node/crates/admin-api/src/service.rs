//! Responses about problems, failed requests and users.

use crate::Attribution;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `GET /v1/status`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// `ok`, or the severity of the worst problem.
    pub health: String,
    pub summary: String,
    /// The worst first.
    pub problems: Vec<Problem>,
    pub backup: Option<BackupStatus>,
    pub survival: Survival,
    /// Empty unless the cluster's secret is being rotated.
    pub other_secrets: Vec<OtherSecret>,
}

/// A cluster secret that some node accepts, but does not use.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OtherSecret {
    pub fingerprint: String,
    /// The nodes that seal new sessions with the secret.
    pub used_by: Vec<String>,
    /// How many sessions would end without the secret. `None` if that is unknown, or can still grow.
    pub sessions: Option<u64>,
}

/// What the cluster can do without, one node or zone at a time.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Survival {
    pub may_drain: Vec<String>,
    /// Why a drain and restart of each other node may make users fail.
    pub drain_risks: BTreeMap<String, String>,
    /// The nodes and zones whose sudden loss would stop service. `None` if that is unknown.
    pub fatal_losses: Option<Vec<String>>,
}

impl Survival {
    /// Returns sentences about the drains and losses that would do harm.
    pub fn warnings(&self) -> Vec<String> {
        let mut by_risk = BTreeMap::<&str, Vec<&str>>::new();
        for (node, risk) in &self.drain_risks {
            by_risk.entry(risk).or_default().push(node);
        }
        let mut sentences = Vec::from_iter(
            by_risk.iter().map(|(risk, nodes)| format!("Don't drain {}: {risk}.", name_any(nodes))),
        );
        if let Some(losses) = self.fatal_losses.as_ref().filter(|losses| !losses.is_empty()) {
            sentences.push(format!(
                "The sudden loss of {} would stop the routes that need a quorum.",
                name_any(losses)
            ));
        }
        sentences
    }
}

/// Joins alternatives, and only counts those that would make the sentence illegible.
pub fn name_any(names: &[impl std::borrow::Borrow<str>]) -> String {
    const NAMED_MAX: usize = 6;
    match names.len().saturating_sub(NAMED_MAX) {
        0 | 1 => names.join(" or "),
        more => format!("{} or {more} others", names[..NAMED_MAX].join(", ")),
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Problem {
    pub kind: String,
    /// `critical` or `warning`.
    pub severity: String,
    /// The route or setting concerned.
    pub subject: Option<String>,
    pub nodes: Vec<String>,
    pub cause: String,
    pub remedy: String,
    /// Set if the problem consists of failed requests.
    pub failures: Option<FailureTotal>,
}

/// The failures of one route and reason: those of the last minute, or those that no success has followed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailureTotal {
    pub reason: String,
    pub count: u64,
    pub callers: Vec<String>,
    /// Whether no success has followed.
    pub ongoing: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupStatus {
    pub role: String,
    /// The age of the oldest change that the backup lacks.
    pub lag_s: u64,
    pub failing: bool,
}

/// `GET /v1/failures`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FailureList {
    /// The newest first.
    pub failures: Vec<FailedRequest>,
    pub more: bool,
    pub unreachable: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailedRequest {
    /// Unix time in milliseconds.
    pub at: u64,
    pub ms: u64,
    pub node: String,
    #[serde(flatten)]
    pub attribution: Attribution,
    pub client: Option<String>,
    pub session: Option<String>,
    pub method: Option<String>,
    /// The number of later failures of this kind, which have no entry of their own.
    pub repeats: u64,
    pub reason: String,
    pub cause: String,
    pub stderr: Vec<String>,
}

/// `GET /v1/users/NAME`: all that the cluster has of a user.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct User {
    pub caller: String,
    pub caller_name: Option<String>,
    pub sessions: Vec<Belonging>,
    pub servers: Vec<Belonging>,
    pub homes: Vec<Belonging>,
    pub states: Vec<Belonging>,
    pub accounts: Vec<Belonging>,
    /// The files that still admit the user.
    pub keys: Vec<Belonging>,
    /// The issuer or proxy that decides whether the user has access.
    pub admitted_by: Option<String>,
    pub blocked: bool,
    /// The nodes that may have more.
    pub absent: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Belonging {
    /// A session's or state's id, a server's name in the log, or a path.
    pub id: String,
    pub node: Option<String>,
    pub route: Option<String>,
    /// A server's memory, or a state's size.
    pub bytes: Option<u64>,
}

/// `DELETE /v1/users/NAME`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Removal {
    /// Whether all nodes have confirmed that nothing is left.
    pub complete: bool,
    pub before: User,
    pub after: User,
    pub errors: Vec<String>,
    /// The accounts that their vendors may still honour.
    pub unrevoked: Vec<String>,
    /// What becomes of the states' snapshots, in the words of a state's deletion.
    pub backup: Option<String>,
}

impl User {
    /// Returns each kind of data, with its noun.
    pub fn data(&self) -> [(&'static str, &[Belonging]); 5] {
        [
            ("session", &self.sessions),
            ("server", &self.servers),
            ("home", &self.homes),
            ("state", &self.states),
            ("account", &self.accounts),
        ]
    }

    pub fn has_data(&self) -> bool {
        self.data().iter().any(|(_, items)| !items.is_empty())
    }
}

/// `GET /v1/blocks`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockList {
    pub blocks: Vec<BlockedUser>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockedUser {
    pub caller: String,
    pub caller_name: Option<String>,
    /// Unix time in milliseconds.
    pub since: u64,
}

/// `PUT` and `DELETE /v1/blocks/NAME`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockChange {
    pub caller: String,
    pub caller_name: Option<String>,
    pub blocked: bool,
    /// The nodes that have not confirmed the change. Each gets it when it is back in touch.
    pub unreachable: Vec<String>,
    /// The nodes whose release has no blocks. Each gets the change with its upgrade.
    pub outdated: Vec<String>,
    /// The nodes that don't run. Each gets the change when it starts beside one that has it.
    pub stopped: Vec<String>,
    /// The nodes that apply the change, but could not write it to their `state_dir`.
    pub unsaved: Vec<String>,
}

impl BlockChange {
    /// Returns a sentence for each reason why the change may not hold at a running node.
    pub fn shortfalls(&self) -> Vec<String> {
        let reasons = [
            (&self.unreachable, "have not confirmed the change, and follow when they are back in touch"),
            (&self.outdated, "run an older release, and admit blocked users until their upgrade"),
            (&self.unsaved, "could not save the change, so a restart of all nodes may undo it"),
        ];
        let applying = reasons.into_iter().filter(|(nodes, _)| !nodes.is_empty());
        applying.map(|(nodes, reason)| format!("These nodes {reason}: {}.", nodes.join(", "))).collect()
    }
}

/// `GET` and `DELETE /v1/accounts`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AccountList {
    pub accounts: Vec<ListedAccount>,
    pub unreachable: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListedAccount {
    pub route: String,
    pub caller: Option<String>,
    pub caller_name: Option<String>,
    pub state: String,
    /// In milliseconds since the Unix epoch.
    pub connected_at: Option<u64>,
    /// Why the account has lapsed or will lapse, or what its vendor has not revoked.
    pub detail: Option<String>,
    /// Why the state is `unknown`, or why a revocation has failed.
    pub error: Option<String>,
}
