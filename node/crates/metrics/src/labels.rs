//! The label sets of metrics.

use prometheus_client::encoding::EncodeLabelSet;

/// Declares label sets with the types of their values. Values are constants, configured paths, and the names of nodes
/// and of servers' tools, never anything that a client chooses.
macro_rules! labels {
    ($($set:ident { $($label:ident: $of:ty),+ })+) => { $(
        #[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
        pub struct $set { $(pub $label: $of),+ }
    )+ };
}

labels! {
    RequestLabels { route: String, outcome: &'static str, hops: &'static str }
    WayLabels { way: &'static str }
    ForwardLabels { peer: String, outcome: &'static str }
    PeerLabels { peer: String }
    PartLabels { part: &'static str }
    ProblemLabels { kind: &'static str, severity: &'static str }
    PhaseLabels { phase: &'static str }
    StateLabels { state: &'static str }
    WhyLabels { why: &'static str }
    EndedLabels { why: &'static str }
    RouteLabels { route: String }
    UpstreamLabels { route: String, upstream: String, address: String }
    ErrorLabels { route: String, reason: &'static str }
    ToolCallLabels { route: String, tool: String, outcome: &'static str }
    ToolLabels { route: String, tool: String }
    TakeoverLabels { how: &'static str, outcome: &'static str }
    MemberLabels { route: String, member: String, event: &'static str }
    LossLabels { route: String, evidence: &'static str }
    StopLabels { route: String, cause: &'static str }
    OutcomeLabels { outcome: &'static str }
    ListenerLabels { mouth: &'static str }
    EventLabels { kind: &'static str }
    SecretLabels { fingerprint: String, role: &'static str }
    SecretUseLabels { fingerprint: String, by: &'static str }
    StrangerLabels { at: &'static str }
    BuildLabels { version: &'static str, node: String }
}
