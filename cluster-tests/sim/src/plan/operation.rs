//! Plans the worlds of ordinary operation. Each has one kind of event, which clients must not notice or must get over
//! in a bounded time.

use super::{Fault, Plan, Scenario};
use crate::network::{LinkSet, NetworkFault};
use crate::rng::Rng;
use proto::id::Zone;
use ringway_decisions::lease::Ms;
use std::time::Duration;

/// The longest silence that must cost nothing.
const SHORT_SILENCE: Ms = 5_000;
/// The time within which service resumes after the loss of a zone or a node's links.
pub(crate) const RECOVERY_TIME: Ms = 15_000;
/// The default for a node whose takeover would destroy state.
const TAKEOVER_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// A rolling restart under overlapping calls, elicitations and tasks.
    Deploy,
    /// All machines of one zone vanish, and no operator acts.
    ZoneLoss,
    /// One patient node at a time is paused, cut off or on a flapping link, for up to 5 s.
    Blip,
    /// All links are down for up to 5 s.
    Outage,
    /// Pairs of nodes lose each other, in one or both directions, while a third reaches both.
    Partial,
    /// One node loses its links for a long time, but keeps its clients' connections.
    CutOff,
    /// Like `CutOff`, but the node can still send, or still receive.
    OneWay,
    /// Any number of machines or links are lost for a long time, in front of servers that every node reaches.
    NoQuorum,
    /// Servers die without their nodes, while pairs of nodes lose each other.
    DeadServer,
}

/// The settings of one host's node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    pub(crate) zone: Option<Zone>,
    pub(crate) takeover_after: Option<Duration>,
}

/// A rolling restart.
#[derive(Clone, Debug)]
pub(crate) struct Rollout {
    /// The hosts that have yet to restart, the next one last.
    pub(crate) hosts: Vec<usize>,
    /// How many nodes may be draining or starting at once.
    pub(crate) at_once: usize,
    /// The only host with long work, if any. It drains first, so that the other nodes restart during its drain.
    pub(crate) straggler: Option<usize>,
    pub(crate) drain_timeout: Ms,
    /// The duration of the longest call, elicitation or task.
    pub(crate) longest_work: Ms,
}

impl Operation {
    /// Returns whether one node loses its links, and its clients have to move.
    pub(crate) fn cuts_off_node(self) -> bool {
        matches!(self, Self::CutOff | Self::OneWay)
    }

    /// Returns the invariant that a failed or late request violates.
    pub(crate) fn invariant(self) -> &'static str {
        match self {
            Self::Deploy => "I20",
            Self::Blip => "I23",
            Self::Outage | Self::Partial => "I24",
            Self::ZoneLoss => "I25",
            Self::CutOff => "I26",
            Self::OneWay | Self::DeadServer => "I28",
            Self::NoQuorum => "I29",
        }
    }

    /// Draws the number of nodes. Large clusters are rare, because they are slow to simulate.
    pub(super) fn cluster_size(self, rng: &mut Rng) -> usize {
        let nodes = match (self, rng.below(100)) {
            (Self::ZoneLoss, 0..4) => rng.between(21, 60),
            (Self::ZoneLoss, 4..45) => rng.between(8, 20),
            (Self::NoQuorum, 70..) => 2,
            (_, 0..8) => rng.between(8, 16),
            _ => rng.between(3, 7),
        };
        nodes as usize
    }
}

/// Draws three to five zones of even or uneven size. Some nodes may have none. A node is patient with a chance of
/// `patient_percent`.
pub(super) fn draw_settings(rng: &mut Rng, hosts: usize, patient_percent: u64) -> Vec<Settings> {
    let zones = [3, 3, 3, 4, 5][rng.index(5)];
    let layout = rng.below(4);
    let settings = |host: usize| {
        let zone = match layout {
            _ if host < zones => Some(host),
            0 => Some(if rng.percent(60) { 0 } else { rng.index(zones) }),
            1 => rng.percent(70).then(|| rng.index(zones)),
            _ => Some(host % zones),
        };
        Settings {
            zone: zone.map(|zone| format!("z{zone}").parse().expect("a plain name")),
            takeover_after: rng.percent(patient_percent).then_some(TAKEOVER_AFTER),
        }
    };
    (0..hosts).map(settings).collect()
}

impl Plan {
    pub(super) fn for_operation(rng: &mut Rng, operation: Operation, stands_in: bool) -> Self {
        let nodes = operation.cluster_size(rng);
        let patient_percent = if operation == Operation::Blip { 100 } else { [0, 50, 100][rng.index(3)] };
        let mut plan = Self {
            scenario: Scenario::Operation(operation),
            nodes,
            spares: 0,
            clients: (rng.between(4, 12) as usize).max(nodes),
            balancer_lag: [100, 500, 1_500][rng.index(3)],
            start_together: rng.percent(60),
            fault_phase: 0,
            faults: Vec::new(),
            settings: draw_settings(rng, nodes, patient_percent),
            relays: true,
            stands_in: operation == Operation::NoQuorum || (stands_in && !operation.cuts_off_node()),
            rollout: None,
        };
        let due = rng.between(6_000, 9_000);
        plan.fault_phase = match operation {
            Operation::Deploy => plan.schedule_rollout(rng, due),
            Operation::ZoneLoss => plan.schedule_zone_loss(rng, due),
            Operation::Blip => (0..rng.between(1, 3)).fold(due, |due, _| plan.schedule_blip(rng, due)),
            Operation::Outage => {
                let time = short_silence(rng);
                plan.schedule_cut(due, plan.links(|_, _| true), time) + 3_000
            }
            Operation::Partial => plan.schedule_partial(rng, due),
            Operation::NoQuorum => plan.schedule_split(rng, due),
            Operation::DeadServer => plan.schedule_dead_servers(rng, due),
            Operation::CutOff | Operation::OneWay => {
                let host = rng.index(nodes);
                let direction = if operation == Operation::OneWay { rng.between(1, 2) } else { 0 };
                plan.faults.push((due, Fault::CutOff { host, links: plan.links_of(host, direction) }));
                due + RECOVERY_TIME + 500
            }
        };
        plan
    }

    /// Returns when the rollout starts. Its end depends on the drains.
    fn schedule_rollout(&mut self, rng: &mut Rng, due: Ms) -> Ms {
        let (drain_timeout, longest_work, restarts) = match rng.below(10) {
            0 => (150_000, 120_000, 2),
            1 => (30_000, 120_000, 2),
            2..5 => (30_000, 20_000, 3),
            5..7 => (8_000, 20_000, 5),
            _ => (15_000, 4_000, 7),
        };
        let at_once = if rng.percent(50) { 2 + rng.index((self.nodes - 2).min(3)) } else { 1 };
        let has_straggler = at_once > 1 && rng.percent(50);
        let restarts = if has_straggler { self.nodes } else { self.nodes.min(restarts) };
        self.rollout = Some(Rollout {
            hosts: (0..restarts).collect(),
            at_once,
            straggler: has_straggler.then_some(restarts - 1),
            drain_timeout,
            longest_work,
        });
        due
    }

    fn schedule_zone_loss(&mut self, rng: &mut Rng, due: Ms) -> Ms {
        let zone = &self.settings[rng.index(3)].zone;
        let hosts = (0..self.nodes).filter(|host| self.settings[*host].zone == *zone).collect();
        self.faults.push((due, Fault::LoseZone { hosts }));
        due + RECOVERY_TIME + 500
    }

    fn schedule_split(&mut self, rng: &mut Rng, due: Ms) -> Ms {
        let fault = if rng.percent(50) {
            Fault::Split { links: self.random_links(rng), off: Vec::new() }
        } else {
            let off = self.all_but_some(rng);
            Fault::Split { links: self.links(|from, to| off.contains(&from) || off.contains(&to)), off }
        };
        self.faults.push((due, fault));
        due + 2 * RECOVERY_TIME
    }

    fn schedule_dead_servers(&mut self, rng: &mut Rng, due: Ms) -> Ms {
        let cut_ends = self.schedule_partial(rng, due);
        let due = due + rng.between(1_000, 4_000);
        self.faults.push((due, Fault::StopServers { hosts: self.all_but_some(rng) }));
        cut_ends.max(due + RECOVERY_TIME + 500)
    }

    /// Draws at least one host, and leaves at least one.
    pub(super) fn all_but_some(&self, rng: &mut Rng) -> Vec<usize> {
        let first = rng.index(self.nodes);
        let count = rng.between(1, self.nodes as u64 - 1) as usize;
        (first..first + count).map(|host| host % self.nodes).collect()
    }

    fn schedule_blip(&mut self, rng: &mut Rng, due: Ms) -> Ms {
        let host = rng.index(self.nodes);
        let links = self.links_of(host, rng.below(3));
        let time = short_silence(rng);
        let end = match rng.below(4) {
            0 => {
                self.faults.push((due, Fault::Freeze { host, time }));
                due + time
            }
            1 => {
                let fault = NetworkFault::Flip { links, half: time };
                self.faults.push((due, Fault::Network { fault, time: 4 * time }));
                due + 4 * time
            }
            _ => self.schedule_cut(due, links, time),
        };
        end + rng.between(2_000, 5_000)
    }

    fn schedule_partial(&mut self, rng: &mut Rng, due: Ms) -> Ms {
        let hub = rng.index(self.nodes);
        let mut links = Vec::new();
        for _ in 0..rng.between(1, 3) {
            let first = rng.index(self.nodes - 1);
            let second = (first + 1 + rng.index(self.nodes - 2)) % (self.nodes - 1);
            let [one, other] = [first, second].map(|offset| (hub + 1 + offset) % self.nodes);
            links.push((one, other));
            links.extend(rng.percent(50).then_some((other, one)));
        }
        self.schedule_cut(due, links.into_iter().collect(), rng.between(5_000, 25_000))
    }

    /// Returns when the cut ends.
    fn schedule_cut(&mut self, due: Ms, links: LinkSet, time: Ms) -> Ms {
        self.faults.push((due, Fault::Network { fault: NetworkFault::Cut(links), time }));
        due + time
    }

    /// Returns a host's links: all (`direction` 0), only the outgoing (1) or only the incoming (2).
    fn links_of(&self, host: usize, direction: u64) -> LinkSet {
        self.links(|from, to| (from == host && direction != 2) || (to == host && direction != 1))
    }

    pub(super) fn links(&self, is_included: impl Fn(usize, usize) -> bool) -> LinkSet {
        let all = (0..self.nodes).flat_map(|from| (0..self.nodes).map(move |to| (from, to)));
        all.filter(|(from, to)| from != to && is_included(*from, *to)).collect()
    }
}

fn short_silence(rng: &mut Rng) -> Ms {
    if rng.percent(50) { SHORT_SILENCE } else { rng.between(1_000, SHORT_SILENCE) }
}
