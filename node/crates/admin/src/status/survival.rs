//! Says which nodes may be drained, and which losses would stop service.
//!
//! Each active node reports its [`Links`]. [`compute`] takes nodes away from those reports, and asks whether the
//! [`Remainder`] would still work. It answers two questions:
//!
//! - **May a node be drained and restarted?** It must be able to come back, no peer may depend on it because of a
//!   problem, and the remaining nodes must reach each other. A drain needs no quorum, because the leaving node votes.
//! - **Would the sudden loss of a node or a zone stop service?** Lost nodes don't vote, so the others also need a quorum.
//!
//! Operators act on the answers, so nothing is guessed. While a report is missing, no node may be drained, and the
//! fatal losses are unknown.

use super::problem::Kind;
use crate::Admin;
use proto::id::{NodeName, NodeRef};
use proto::wire::{Electorate, NodeInfo, Phase, WitnessSet};
use ringway_admin_api::{Problem, Survival};
use ringway_decisions::survival::{Remainder, ServingNode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Problems that keep a node from coming back as it is.
const BLOCK_RESTART: [Kind; 7] = [
    Kind::NoKeys,
    Kind::RestartWouldFail,
    Kind::CheckUnfinished,
    Kind::FileRefused,
    Kind::IssuerUnreachable,
    Kind::StateUnsaved,
    Kind::SeedUnusable,
];
/// Problems of a node that the other nodes must wait for.
const BLOCK_PEERS: [Kind; 8] = [
    Kind::NodeParked,
    Kind::LinkStalled,
    Kind::NodeSilent,
    Kind::NodeDead,
    Kind::NodeUnready,
    Kind::NodeDraining,
    Kind::NodeOverloaded,
    Kind::DiskDown,
];
/// Problems that users don't notice as long as one node is free of them. That node must stay.
const BLOCK_LAST_WORKING: [Kind; 5] =
    [Kind::RouteDown, Kind::PortUnreachable, Kind::NoKeys, Kind::IssuerUnknown, Kind::CertificateExpired];

/// The other nodes that one node depends on, as that node reports them.
#[derive(Serialize, Deserialize)]
pub(super) struct Links {
    witnesses: WitnessSet,
    /// `None` if the node needs only its witnesses.
    #[serde(default)]
    electorate: Option<Electorate>,
    /// The peers that the node reaches only through a third node.
    relayed: Vec<NodeRef>,
}

impl Links {
    pub(super) fn of_node(admin: &Admin) -> Self {
        let relayed = relayed_peers(admin).iter().map(|info| info.node).collect();
        Self { witnesses: admin.cluster.witnesses(), electorate: admin.cluster.electorate(), relayed }
    }
}

/// Returns the active peers that this node reaches through a relay. A silent peer is not reached at all.
pub(super) fn relayed_peers(admin: &Admin) -> Vec<NodeInfo> {
    let topology = admin.cluster.topology();
    let mut relayed = Vec::new();
    for info in topology.view.active() {
        if admin.links.is_relayed(info) && !admin.cluster.is_silent(info.node) {
            relayed.push(info.clone());
        }
    }
    relayed
}

/// Judges the drain and the loss of each active node. `problems` must name their nodes. `restart_doubts` says why a node
/// is not known to come back as it is.
pub(super) fn compute(
    nodes: &[NodeInfo],
    links: BTreeMap<NodeName, Links>,
    problems: &[Problem],
    restart_doubts: &BTreeMap<NodeName, String>,
) -> Survival {
    let reports = Reports::new(nodes, links, problems);

    let mut may_drain = Vec::new();
    let mut drain_risks = BTreeMap::new();
    for info in &reports.active {
        let name = info.name.to_string();
        if let Some(risk) = reports.drain_risk(info).or_else(|| restart_doubts.get(&info.name).cloned()) {
            drain_risks.insert(name, risk);
        } else {
            may_drain.push(name);
        }
    }

    Survival { may_drain, drain_risks, fatal_losses: reports.fatal_losses() }
}

/// What the nodes have reported. Each active node is in either `serving` or `unreported`.
struct Reports<'a> {
    active: Vec<&'a NodeInfo>,
    /// The active nodes that have reported their links.
    serving: Vec<ServingNode>,
    unreported: Vec<&'a NodeName>,
    problems: &'a [Problem],
}

impl<'a> Reports<'a> {
    fn new(nodes: &'a [NodeInfo], mut links: BTreeMap<NodeName, Links>, problems: &'a [Problem]) -> Self {
        let active: Vec<_> = nodes.iter().filter(|info| info.phase == Phase::Active).collect();

        let mut serving = Vec::new();
        let mut unreported = Vec::new();
        for info in &active {
            if let Some(Links { witnesses, electorate, relayed }) = links.remove(&info.name) {
                serving.push(ServingNode { node: info.node, witnesses, electorate, relayed });
            } else {
                unreported.push(&info.name);
            }
        }

        Self { active, serving, unreported, problems }
    }

    /// Returns the first reason not to drain `leaving`, in words for the operator.
    fn drain_risk(&self, leaving: &NodeInfo) -> Option<String> {
        for problem in self.problems {
            if let Some(risk) = self.risk_from_problem(problem, leaving) {
                return Some(risk);
            }
        }
        self.risk_from_links(leaving)
    }

    fn risk_from_problem(&self, problem: &Problem, leaving: &NodeInfo) -> Option<String> {
        if affects(problem, leaving) && is_one_of(problem, &BLOCK_RESTART) {
            return Some(format!("solve {} first", problem.kind));
        }

        // Any other problem matters only at a node that stays.
        let peer = problem.nodes.iter().find(|name| *name != leaving.name.as_str())?;
        let is_needed = is_one_of(problem, &BLOCK_LAST_WORKING) && self.is_last_working(leaving, problem);
        if is_needed || is_one_of(problem, &BLOCK_PEERS) {
            return Some(format!("{peer} has {}", problem.kind));
        }
        None
    }

    /// Returns whether `leaving` is the only active node without `problem`.
    fn is_last_working(&self, leaving: &NodeInfo, problem: &Problem) -> bool {
        if affects(problem, leaving) {
            return false;
        }
        let mut others = self.active.iter().filter(|info| info.node != leaving.node);
        others.all(|info| affects(problem, info))
    }

    fn risk_from_links(&self, leaving: &NodeInfo) -> Option<String> {
        if let Some(name) = self.unreported.first() {
            return Some(format!("{name} has not reported its links, so the effect is unknown"));
        }

        let remainder = Remainder::without(&self.serving, &[leaving.node]);
        if remainder.is_empty() {
            return Some("no other node serves".to_owned());
        }

        let separated = remainder.separated_pair()?;
        let mut names = Vec::new();
        for info in &self.active {
            if separated.contains(&info.node) {
                names.push(info.name.as_str());
            }
        }
        Some(format!("{} reach each other only through that node", names.join(" and ")))
    }

    /// Returns the nodes and zones whose sudden loss would stop service, or `None` if that is unknown.
    fn fatal_losses(&self) -> Option<Vec<String>> {
        if !self.unreported.is_empty() {
            return None;
        }

        let mut fatal = Vec::new();
        for (name, lost_nodes) in self.failure_domains() {
            let remainder = Remainder::without(&self.serving, &lost_nodes);
            if !remainder.survives_silence() {
                fatal.push(name);
            }
        }
        Some(fatal)
    }

    /// Returns the groups of nodes that can be lost at once, by name: each node alone, and each zone.
    fn failure_domains(&self) -> BTreeMap<String, Vec<NodeRef>> {
        let mut domains = BTreeMap::new();
        for info in &self.active {
            domains.insert(info.name.to_string(), vec![info.node]);
            if let Some(zone) = &info.zone {
                domains.entry(format!("zone {zone}")).or_default().push(info.node);
            }
        }
        domains
    }
}

fn affects(problem: &Problem, info: &NodeInfo) -> bool {
    problem.nodes.iter().any(|name| name == info.name.as_str())
}

fn is_one_of(problem: &Problem, kinds: &[Kind]) -> bool {
    kinds.iter().any(|kind| kind.is(problem))
}

#[cfg(test)]
mod tests {
    use super::super::problem::Problems;
    use super::*;
    use proto::id::{Incarnation, Tag};

    fn may_drain(problem: Option<(Kind, &str)>, adjust: impl Fn(&mut Vec<(NodeName, Links)>)) -> String {
        let nodes = Vec::from_iter((0..).zip(["a", "b", "c"]).map(|(tag, name)| {
            let node = NodeRef { tag: Tag(tag), inc: Incarnation(1) };
            NodeInfo::at(name.parse().expect("a name"), node, Phase::Active, ([127, 0, 0, 1], 1).into())
        }));
        let witnesses =
            WitnessSet { witnesses: nodes.iter().map(|info| info.node).collect(), ..WitnessSet::default() };
        let mut links = Vec::from_iter(nodes.iter().map(|info| {
            (info.name.clone(), Links { witnesses: witnesses.clone(), electorate: None, relayed: Vec::new() })
        }));
        adjust(&mut links);
        let mut problems = Problems::default();
        if let Some((kind, names)) = problem {
            problems.add(kind, "", "").nodes = names.chars().map(String::from).collect();
        }
        compute(&nodes, links.into_iter().collect(), &problems.0, &BTreeMap::new()).may_drain.concat()
    }

    #[test]
    fn drain_needs_a_working_restart_and_working_peers() {
        for (kind, nodes, expected) in [
            (Kind::CertificateExpiring, "abc", "abc"),
            (Kind::RestartWouldFail, "a", "bc"),
            (Kind::CheckUnfinished, "a", "bc"),
            (Kind::DiskDown, "a", "a"),
            (Kind::RouteDown, "a", "abc"),
            (Kind::RouteDown, "ab", "ab"),
            (Kind::RouteDown, "abc", "abc"),
        ] {
            assert_eq!(may_drain(Some((kind, nodes)), |_| {}), expected, "{kind:?} at {nodes}");
        }
    }

    #[test]
    fn drain_needs_known_and_working_links() {
        assert_eq!(may_drain(None, |links| links.truncate(2)), "");
        assert_eq!(
            may_drain(None, |links| links[0].1.relayed = vec![links[0].1.witnesses.witnesses[1]]),
            "ab"
        );
    }
}
