//! Generates the sequence of faults from a seed, so that a run can be repeated.

use std::collections::BTreeSet;
use std::fmt;

use clap::ValueEnum;

use crate::dice::SeededRng;

/// A kind of fault to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum FaultKind {
    /// SIGKILL; the node is restarted under the same name after --down
    Kill,
    /// SIGSTOP, later SIGCONT
    Freeze,
    /// No packet passes between the node and the other nodes; clients reach all of them
    Partition,
    /// The node's packets to the other nodes are dropped, theirs arrive
    OneWay,
    /// Every node loses 20 % of its packets to the other nodes
    Loss,
    /// Drain through the admin API; the node is restarted once it has left
    Drain,
    /// SIGTERM; the node is restarted once it has exited
    Restart,
    /// Rolling restart: each node in turn gets SIGTERM, and is restarted and ready before the next one stops
    Rollout,
    /// One busy loop per core
    Busy,
    #[value(skip)]
    Upstream(UpstreamFault),
    #[value(skip)]
    Glitch(Glitch),
    #[value(skip)]
    ZoneLoss,
}

/// A fault that leaves every node healthy, and so must lose no state. Injected only if `--faults` names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Glitch {
    /// SIGSTOP, and SIGCONT after --glitch
    Pause,
    /// No packet passes between the node and the other nodes for --glitch
    Cut,
    /// The node's packets to the other nodes are dropped for --glitch
    Mute,
    /// The other nodes' packets to the node are dropped for --glitch
    Deaf,
    /// Three cuts of one node, of a fifth, two fifths and all of --glitch
    Flap,
    /// No packet passes between any two nodes for --glitch
    Outage,
    /// No packet passes between two nodes for --hold, but both reach all other nodes
    Partial,
    /// One node's packets to one other node are dropped for --hold
    PartialOneWay,
}

/// A fault of the upstream servers or their balancer. Injected only if `--faults` names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum UpstreamFault {
    /// The balancer in front of the replicas briefly returns a bare 404
    BalancerReload,
    /// The balancer drops its connections, refuses new ones, then briefly returns 404
    BalancerRestart,
    /// SIGKILL to a replica; the balancer returns 502 until it is replaced after --down
    ReplicaKill,
    /// Each replica in turn is killed and replaced
    ReplicaRollout,
    /// The balancer moves to another port, and the nodes' configuration follows
    AddressChange,
    /// A header of the nodes' route changes
    ConfigReload,
}

impl FaultKind {
    pub fn name(self) -> &'static str {
        match self {
            FaultKind::Kill => "kill",
            FaultKind::Freeze => "freeze",
            FaultKind::Partition => "partition",
            FaultKind::OneWay => "one-way",
            FaultKind::Loss => "loss",
            FaultKind::Drain => "drain",
            FaultKind::Restart => "restart",
            FaultKind::Rollout => "rollout",
            FaultKind::Busy => "busy",
            FaultKind::ZoneLoss => "zone-loss",
            FaultKind::Glitch(Glitch::Pause) => "pause",
            FaultKind::Glitch(Glitch::Cut) => "cut",
            FaultKind::Glitch(Glitch::Mute) => "mute",
            FaultKind::Glitch(Glitch::Deaf) => "deaf",
            FaultKind::Glitch(Glitch::Flap) => "flap",
            FaultKind::Glitch(Glitch::Outage) => "outage",
            FaultKind::Glitch(Glitch::Partial) => "partial",
            FaultKind::Glitch(Glitch::PartialOneWay) => "partial-one-way",
            FaultKind::Upstream(UpstreamFault::BalancerReload) => "balancer-reload",
            FaultKind::Upstream(UpstreamFault::BalancerRestart) => "balancer-restart",
            FaultKind::Upstream(UpstreamFault::ReplicaKill) => "replica-kill",
            FaultKind::Upstream(UpstreamFault::ReplicaRollout) => "replica-rollout",
            FaultKind::Upstream(UpstreamFault::AddressChange) => "address-change",
            FaultKind::Upstream(UpstreamFault::ConfigReload) => "config-reload",
        }
    }

    /// Returns whether the fault breaks the link between only two nodes.
    pub fn is_partial(self) -> bool {
        matches!(self, FaultKind::Glitch(Glitch::Partial | Glitch::PartialOneWay))
    }

    pub fn is_glitch(self) -> bool {
        matches!(self, FaultKind::Glitch(_))
    }

    /// Returns whether the fault takes nodes down without warning, so that in-flight calls are lost or stuck.
    pub fn is_abrupt(self) -> bool {
        self == FaultKind::Kill || self.is_silent()
    }

    /// Returns whether the affected nodes go silent, so that their peers can't tell whether they are alive.
    pub fn is_silent(self) -> bool {
        match self {
            FaultKind::Freeze | FaultKind::Partition | FaultKind::OneWay | FaultKind::ZoneLoss => true,
            FaultKind::Glitch(glitch) => glitch != Glitch::Outage && !self.is_partial(),
            FaultKind::Kill
            | FaultKind::Loss
            | FaultKind::Drain
            | FaultKind::Restart
            | FaultKind::Rollout
            | FaultKind::Busy
            | FaultKind::Upstream(_) => false,
        }
    }

    /// Returns whether the fault stops the processes of its nodes.
    pub fn freezes(self) -> bool {
        matches!(self, FaultKind::Freeze | FaultKind::Glitch(Glitch::Pause))
    }
}

/// A directed link: the packets from the first node to the second.
pub type Link = (String, String);

/// Returns the zone of the node at `index`. Zones are assigned round-robin.
pub fn zone_of(index: usize, zones: u8) -> usize {
    index % usize::from(zones)
}

/// A fault and the nodes that it affects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub kind: FaultKind,
    /// The affected nodes; empty if all are affected.
    pub nodes: Vec<String>,
}

impl Fault {
    /// Returns the links between `all` nodes that this fault takes down.
    pub fn links(&self, all: &[String]) -> BTreeSet<Link> {
        let is_hit = |node| self.nodes.contains(node);
        let pairs = all.iter().flat_map(|from| all.iter().map(move |to| (from, to)));
        let down = pairs.filter(|(from, to)| from != to).filter(|&(from, to)| match self.kind {
            FaultKind::Partition | FaultKind::ZoneLoss | FaultKind::Glitch(Glitch::Cut | Glitch::Flap) => {
                is_hit(from) || is_hit(to)
            }
            FaultKind::OneWay | FaultKind::Glitch(Glitch::Mute) => is_hit(from),
            FaultKind::Glitch(Glitch::Deaf) => is_hit(to),
            FaultKind::Glitch(Glitch::Outage) => true,
            FaultKind::Glitch(Glitch::Partial) => is_hit(from) && is_hit(to),
            FaultKind::Glitch(Glitch::PartialOneWay) => self.nodes.iter().eq([from, to]),
            FaultKind::Kill
            | FaultKind::Freeze
            | FaultKind::Loss
            | FaultKind::Drain
            | FaultKind::Restart
            | FaultKind::Rollout
            | FaultKind::Busy
            | FaultKind::Upstream(_)
            | FaultKind::Glitch(Glitch::Pause) => false,
        });
        down.map(|(from, to)| (from.clone(), to.clone())).collect()
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let FaultKind::Upstream(_) = self.kind {
            return f.write_str(self.kind.name());
        }
        let nodes = if self.nodes.is_empty() { "all".to_owned() } else { self.nodes.join("+") };
        write!(f, "{} {nodes}", self.kind.name())
    }
}

/// An endless iterator of random faults.
#[derive(Debug)]
pub struct Schedule {
    rng: SeededRng,
    kinds: Vec<FaultKind>,
    /// The kinds that remain in the current round.
    remaining: Vec<FaultKind>,
    nodes: Vec<String>,
    kill_together: usize,
    zones: u8,
}

impl Schedule {
    pub fn new(
        seed: u64,
        kinds: &[FaultKind],
        nodes: &[String],
        kill_together: usize,
        zones: u8,
    ) -> Schedule {
        let (kinds, nodes) = (kinds.to_vec(), nodes.to_vec());
        Schedule { rng: SeededRng::new(seed), kinds, remaining: Vec::new(), nodes, kill_together, zones }
    }

    fn pick_victims(&mut self, kind: FaultKind) -> Vec<String> {
        if kind == FaultKind::ZoneLoss {
            let zone = self.rng.below(self.zones.into());
            let in_zone = (0..self.nodes.len()).filter(|index| zone_of(*index, self.zones) == zone);
            return in_zone.map(|index| self.nodes[index].clone()).collect();
        }

        let count = if kind == FaultKind::Kill {
            self.kill_together
        } else if kind.is_partial() {
            2
        } else {
            (kind.is_silent() || matches!(kind, FaultKind::Drain | FaultKind::Restart)).into()
        };
        let mut others = self.nodes.clone();
        let mut nodes: Vec<String> =
            (0..count.min(others.len())).map(|_| others.swap_remove(self.rng.below(others.len()))).collect();

        // The order of this pair is the direction of its link.
        if kind != FaultKind::Glitch(Glitch::PartialOneWay) {
            nodes.sort_unstable();
        }
        nodes
    }
}

impl Iterator for Schedule {
    type Item = Fault;

    fn next(&mut self) -> Option<Fault> {
        if self.remaining.is_empty() {
            self.remaining = self.kinds.clone();
        }
        if self.remaining.is_empty() {
            return None;
        }
        let kind = self.remaining.swap_remove(self.rng.below(self.remaining.len()));
        Some(Fault { kind, nodes: self.pick_victims(kind) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults_for_seed(seed: u64) -> Vec<String> {
        let nodes = ["a", "b", "c"].map(str::to_owned);
        let kinds = [FaultKind::Kill, FaultKind::Loss, FaultKind::Freeze];
        Schedule::new(seed, &kinds, &nodes, 2, 1).take(9).map(|fault| fault.to_string()).collect()
    }

    #[test]
    fn schedule_is_determined_by_seed() {
        assert_eq!(faults_for_seed(7), faults_for_seed(7));
        assert_ne!(faults_for_seed(7), faults_for_seed(8));
    }

    #[test]
    fn each_fault_kind_occurs_once_per_round() {
        for seed in 0..50 {
            for round in faults_for_seed(seed).chunks(3) {
                for kind in ["kill", "loss all", "freeze"] {
                    assert_eq!(round.iter().filter(|fault| fault.starts_with(kind)).count(), 1, "{round:?}");
                }
                let kill = round.iter().find(|fault| fault.starts_with("kill"));
                assert!(kill.is_some_and(|kill| kill.contains('+')), "two at once: {round:?}");
            }
        }
    }

    fn names(names: &str) -> Vec<String> {
        names.chars().map(String::from).collect()
    }

    fn victims(kind: FaultKind, nodes: &str) -> BTreeSet<String> {
        Schedule::new(1, &[kind], &names(nodes), 1, 3).take(50).map(|fault| fault.nodes.concat()).collect()
    }

    #[test]
    fn zone_loss_takes_exactly_one_zone() {
        assert_eq!(Vec::from_iter(victims(FaultKind::ZoneLoss, "abcdefgh")), ["adg", "beh", "cf"]);
    }

    #[test]
    fn partial_faults_pick_every_pair_and_direction() {
        assert_eq!(Vec::from_iter(victims(FaultKind::Glitch(Glitch::Partial), "abc")), ["ab", "ac", "bc"]);
        assert_eq!(victims(FaultKind::Glitch(Glitch::PartialOneWay), "abc").len(), 6);
    }

    #[test]
    fn each_fault_takes_down_its_links() {
        for (kind, nodes, expected) in [
            (FaultKind::Partition, "a", "ab ac ba ca"),
            (FaultKind::OneWay, "a", "ab ac"),
            (FaultKind::ZoneLoss, "c", "ac bc ca cb"),
            (FaultKind::Glitch(Glitch::Pause), "a", ""),
            (FaultKind::Glitch(Glitch::Flap), "b", "ab ba bc cb"),
            (FaultKind::Glitch(Glitch::Mute), "b", "ba bc"),
            (FaultKind::Glitch(Glitch::Deaf), "b", "ab cb"),
            (FaultKind::Glitch(Glitch::Outage), "", "ab ac ba bc ca cb"),
            (FaultKind::Glitch(Glitch::Partial), "ac", "ac ca"),
            (FaultKind::Glitch(Glitch::PartialOneWay), "ca", "ca"),
        ] {
            let links = Fault { kind, nodes: names(nodes) }.links(&names("abc"));
            let links: Vec<String> = links.iter().map(|(from, to)| format!("{from}{to}")).collect();
            assert_eq!(links.join(" "), expected, "{kind:?}");
        }
    }

    #[test]
    fn no_kinds_yield_no_faults() {
        assert_eq!(Schedule::new(1, &[], &["a".to_owned()], 1, 1).next(), None);
    }
}
