//! Says which nodes may be drained, and which losses would stop service. What is unknown allows no drain.

use super::problem::Kind;
use crate::Admin;
use proto::id::{NodeName, NodeRef};
use proto::wire::{Electorate, NodeInfo, Phase, WitnessSet};
use ringway_admin_api::{Problem, Survival};
use ringway_decisions::survival::{Remainder, ServingNode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Problems that keep a node from coming back as it is.
const BLOCK_RESTART: [Kind; 6] = [
    Kind::RestartWouldFail,
    Kind::CheckUnfinished,
    Kind::FileRefused,
    Kind::IssuerUnreachable,
    Kind::StateUnsaved,
    Kind::SeedUnusable,
];
/// Problems of a node that the other nodes must wait for.
const BLOCK_PEERS: [Kind; 7] = [
    Kind::NodeParked,
    Kind::NodeSilent,
    Kind::NodeDead,
    Kind::NodeUnready,
    Kind::NodeDraining,
    Kind::NodeOverloaded,
    Kind::DiskDown,
];

#[derive(Serialize, Deserialize)]
pub(super) struct Links {
    witnesses: WitnessSet,
    #[serde(default)]
    electorate: Option<Electorate>,
    relayed: Vec<NodeRef>,
}

impl Links {
    pub(super) fn of_node(admin: &Admin) -> Self {
        let relayed = relayed_peers(admin).iter().map(|info| info.node).collect();
        Self { witnesses: admin.cluster.witnesses(), electorate: admin.cluster.electorate(), relayed }
    }
}

pub(super) fn relayed_peers(admin: &Admin) -> Vec<NodeInfo> {
    let is_relayed =
        |info: &&NodeInfo| admin.peers.is_relayed(info.peer) && !admin.gossip.is_silent(info.node);
    admin.cluster.topology().view.active().filter(is_relayed).cloned().collect()
}

/// `problems` must name their nodes.
pub(super) fn compute(
    nodes: &[NodeInfo],
    mut links: BTreeMap<NodeName, Links>,
    problems: &[Problem],
) -> Survival {
    let active = Vec::from_iter(nodes.iter().filter(|info| info.phase == Phase::Active));
    let mut facts = Facts { active: &active, serving: Vec::new(), unknown: Vec::new(), problems };
    for info in &active {
        match links.remove(&info.name) {
            Some(Links { witnesses, electorate, relayed }) => {
                facts.serving.push(ServingNode { node: info.node, witnesses, electorate, relayed })
            }
            None => facts.unknown.push(&info.name),
        }
    }

    let mut survival = Survival { fatal_losses: facts.fatal_losses(), ..Survival::default() };
    for info in &active {
        match facts.drain_risk(info) {
            Some(risk) => _ = survival.drain_risks.insert(info.name.to_string(), risk),
            None => survival.may_drain.push(info.name.to_string()),
        }
    }
    survival
}

struct Facts<'a> {
    active: &'a [&'a NodeInfo],
    serving: Vec<ServingNode>,
    /// The active nodes that have not reported their links.
    unknown: Vec<&'a NodeName>,
    problems: &'a [Problem],
}

impl Facts<'_> {
    fn drain_risk(&self, leaving: &NodeInfo) -> Option<String> {
        if let Some(risk) = self.problems.iter().find_map(|problem| self.risk_from(problem, leaving)) {
            return Some(risk);
        }
        if let Some(name) = self.unknown.first() {
            return Some(format!("{name} has not reported its links, so the effect is unknown"));
        }
        let remainder = Remainder::without(&self.serving, &[leaving.node]);
        if remainder.is_empty() {
            return Some("no other node serves".to_owned());
        }
        let pair = remainder.separated_pair()?;
        let names =
            self.active.iter().filter(|info| pair.contains(&info.node)).map(|info| info.name.as_str());
        Some(format!("{} reach each other only through that node", Vec::from_iter(names).join(" and ")))
    }

    fn risk_from(&self, problem: &Problem, leaving: &NodeInfo) -> Option<String> {
        let is_any = |kinds: &[Kind]| kinds.iter().any(|kind| kind.is(problem));
        let affects = |info: &NodeInfo| problem.nodes.iter().any(|name| name == info.name.as_str());
        if affects(leaving) && is_any(&BLOCK_RESTART) {
            return Some(format!("solve {} first", problem.kind));
        }

        let peer = problem.nodes.iter().find(|name| *name != leaving.name.as_str())?;
        let is_last_working = self.active.iter().all(|info| affects(info) != (info.node == leaving.node));
        let needs_node = is_last_working
            && is_any(&[
                Kind::RouteDown,
                Kind::PortUnreachable,
                Kind::NoKeys,
                Kind::IssuerUnknown,
                Kind::CertificateExpired,
            ]);
        (needs_node || is_any(&BLOCK_PEERS)).then(|| format!("{peer} has {}", problem.kind))
    }

    fn fatal_losses(&self) -> Option<Vec<String>> {
        if !self.unknown.is_empty() {
            return None;
        }
        let mut losses = BTreeMap::<String, Vec<NodeRef>>::new();
        for info in self.active {
            losses.insert(info.name.to_string(), vec![info.node]);
            if let Some(zone) = &info.zone {
                losses.entry(format!("zone {zone}")).or_default().push(info.node);
            }
        }
        losses.retain(|_, lost| !Remainder::without(&self.serving, lost).survives_silence());
        Some(losses.into_keys().collect())
    }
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
        compute(&nodes, links.into_iter().collect(), &problems.0).may_drain.concat()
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
