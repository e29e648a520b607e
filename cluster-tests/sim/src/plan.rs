//! Derives a run's scenario, cluster size and fault schedule from its seed.

mod majority;
mod operation;

pub(super) use operation::{Operation, RECOVERY_TIME};

use super::network::{LinkSet, NetworkFault};
use super::rng::Rng;
use operation::{Rollout, Settings, draw_settings};
use ringway_decisions::lease::Ms;
use std::ops::Range;

/// The mix of faults in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scenario {
    /// Only orderly joins and drains: no request may fail.
    Calm,
    OneCrash,
    /// Nodes that join and soon die permanently.
    Newcomers,
    /// Machines that vanish silently, until an operator declares them gone.
    Lost,
    /// Flapping links, which keep nodes silent for about the silence timeout.
    Flicker,
    /// One node at a time is partitioned under packet loss while its witnesses change, so that proposals compete.
    Duel,
    /// Nodes join, drain and are wrongly reported dead while others crash.
    Churn,
    /// All kinds of faults.
    Storm,
    /// Power cuts and partitions from the start, after which a majority must serve and a minority must not.
    Majority,
    Operation(Operation),
}

impl Scenario {
    /// Chooses the scenario from the seed alone, so that consecutive seeds cover all of them.
    fn from_seed(seed: u64) -> Self {
        let operation = match seed % 40 {
            20 | 30 => Operation::Deploy,
            25 | 26 => Operation::ZoneLoss,
            27 => Operation::Blip,
            38 => Operation::Outage,
            22 => Operation::Partial,
            35 => Operation::CutOff,
            28 => Operation::OneWay,
            29 => Operation::NoQuorum,
            37 => Operation::DeadServer,
            19 | 39 => return Self::Majority,
            _ => return Self::with_faults(seed),
        };
        Self::Operation(operation)
    }

    fn with_faults(seed: u64) -> Self {
        match seed % 20 {
            0 | 10 => Self::Calm,
            1 => Self::OneCrash,
            11 => Self::Newcomers,
            2 | 12 => Self::Flicker,
            3 | 13 => Self::Duel,
            4 | 5 | 14 | 15 => Self::Churn,
            16 => Self::Lost,
            _ => Self::Storm,
        }
    }

    fn name(self) -> String {
        if let Self::Operation(operation) = self { format!("{operation:?}") } else { format!("{self:?}") }
    }

    /// Returns whether the network is reliable, so that only the injected faults can cause failures.
    pub(super) fn has_reliable_network(self) -> bool {
        matches!(self, Self::Calm | Self::Newcomers | Self::Lost | Self::Majority | Self::Operation(_))
    }
}

/// Returns the name of this seed's kind of world, such as `Storm` or `ZoneLoss`.
pub fn scenario_name(seed: u64) -> String {
    Scenario::from_seed(seed).name()
}

#[derive(Clone, Debug)]
pub(super) enum Fault {
    Crash {
        host: usize,
        back_after: Option<Ms>,
        clock_back: bool,
    },
    CrashTwo {
        hosts: [usize; 2],
        back_after: Ms,
    },
    /// Crashes the next node that opens a session, right after it responds.
    CrashOpening,
    Freeze {
        host: usize,
        time: Ms,
    },
    FreezeOthers {
        host: usize,
        time: Ms,
    },
    Network {
        fault: NetworkFault,
        time: Ms,
    },
    Drain {
        host: usize,
    },
    /// Drains one node and crashes another during the handover.
    DrainAndCrash {
        host: usize,
        other: usize,
        after: Ms,
    },
    Join {
        host: usize,
    },
    /// These hosts join, and die permanently once the last has run for `live_for`.
    Newcomers {
        hosts: Range<usize>,
        live_for: Ms,
    },
    /// These machines vanish permanently, and an operator declares them gone later.
    Lose {
        hosts: Vec<usize>,
        forgotten_after: Ms,
    },
    /// These machines vanish permanently, and no operator acts.
    LoseZone {
        hosts: Vec<usize>,
    },
    /// A host loses these links until everything heals.
    CutOff {
        host: usize,
        links: LinkSet,
    },
    /// These links are down until everything heals, and these machines are off. No quorum may be left.
    Split {
        links: LinkSet,
        off: Vec<usize>,
    },
    /// A machine loses its power, and with it these links, for some time.
    PowerCut {
        host: usize,
        links: LinkSet,
        time: Ms,
        keeps_disk: bool,
    },
    /// Like `Split`, but a majority is left.
    Divide {
        links: LinkSet,
        off: Vec<usize>,
    },
    /// The servers on these hosts are down until everything heals. Their nodes keep running.
    StopServers {
        hosts: Vec<usize>,
    },
    FalseDeath {
        host: usize,
        suspect: usize,
        time: Ms,
    },
    Deaf {
        host: usize,
        time: Ms,
    },
    WallClock {
        host: usize,
        by: i64,
    },
}

impl Fault {
    pub(super) const KINDS: [&str; 20] = [
        "crash",
        "two crashes",
        "crash while opening",
        "freeze",
        "freeze of all others",
        "network",
        "drain",
        "drain and crash",
        "join",
        "false death",
        "deafness",
        "wall clock",
        "newcomers that die",
        "lost machines",
        "lost zone",
        "cut-off node",
        "split",
        "dead servers",
        "power cut",
        "division",
    ];

    pub(super) fn kind(&self) -> usize {
        match self {
            Self::Crash { .. } => 0,
            Self::CrashTwo { .. } => 1,
            Self::CrashOpening => 2,
            Self::Freeze { .. } => 3,
            Self::FreezeOthers { .. } => 4,
            Self::Network { .. } => 5,
            Self::Drain { .. } => 6,
            Self::DrainAndCrash { .. } => 7,
            Self::Join { .. } => 8,
            Self::FalseDeath { .. } => 9,
            Self::Deaf { .. } => 10,
            Self::WallClock { .. } => 11,
            Self::Newcomers { .. } => 12,
            Self::Lose { .. } => 13,
            Self::LoseZone { .. } => 14,
            Self::CutOff { .. } => 15,
            Self::Split { .. } => 16,
            Self::StopServers { .. } => 17,
            Self::PowerCut { .. } => 18,
            Self::Divide { .. } => 19,
        }
    }
}

/// The percentage of runs with more nodes than a witness set holds. Each takes about ten times as long, so they use
/// about half of the total time.
const LARGE_PERCENT: u64 = 10;
/// The range of host counts in a large run, including joining hosts.
const LARGE: (u64, u64) = (10, 40);

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) scenario: Scenario,
    pub(super) nodes: usize,
    /// Hosts that start without a node.
    pub(super) spares: usize,
    pub(super) clients: usize,
    /// How long clients keep using a node after it has started draining.
    pub(super) balancer_lag: Ms,
    /// Whether all nodes start together and know each other.
    pub(super) start_together: bool,
    pub(super) fault_phase: Ms,
    pub(super) faults: Vec<(Ms, Fault)>,
    /// The settings of each host.
    pub(super) settings: Vec<Settings>,
    /// Whether nodes relay for each other.
    pub(super) relays: bool,
    /// Whether nodes serve sessions without a quorum, as at external servers.
    pub(super) stands_in: bool,
    /// A rolling restart, which starts at the end of `fault_phase` and postpones the healing.
    pub(super) rollout: Option<Rollout>,
}

impl Plan {
    pub(super) fn generate(rng: &mut Rng, seed: u64) -> Self {
        let scenario = Scenario::from_seed(seed);
        let stands_in = seed / 20 % 3 == 1; // one round of scenarios in three
        if let Scenario::Operation(operation) = scenario {
            return Self::for_operation(rng, operation, stands_in);
        }
        if scenario == Scenario::Majority {
            return Self::for_majority(rng);
        }
        let is_large = rng.percent(LARGE_PERCENT);
        let (nodes, spares) =
            if is_large { large_cluster_size(rng) } else { small_cluster_size(rng, scenario) };
        let hosts = (nodes + spares) as u64;
        let mut plan = Self {
            scenario,
            nodes,
            spares,
            // Enough clients that every node receives requests and owns sessions.
            clients: rng.between(4, 12).max(if is_large { hosts } else { 0 }) as usize,
            balancer_lag: [100, 500, 1_500][rng.index(3)],
            start_together: rng.percent(60),
            fault_phase: rng.between(18_000, 34_000),
            faults: Vec::new(),
            settings: vec![Settings::default(); nodes + spares],
            relays: false,
            stands_in,
            rollout: None,
        };
        plan.schedule_faults(rng);

        // One round of scenarios in eight has zones, patient nodes and relays.
        if seed / 20 % 8 == 2 {
            plan.settings = draw_settings(rng, nodes + spares, 50);
            plan.relays = true;
        }
        plan
    }

    pub(super) fn operation(&self) -> Option<Operation> {
        if let Scenario::Operation(operation) = self.scenario { Some(operation) } else { None }
    }

    /// Returns whether there are more nodes than a witness set holds.
    fn is_large(&self) -> bool {
        self.nodes + self.spares >= LARGE.0 as usize
    }

    fn schedule_faults(&mut self, rng: &mut Rng) {
        let mut drained = 0;
        let mut spare = self.nodes;
        let last_drain = self.fault_phase.saturating_sub(13_000);
        let mut due = rng.between(2_500, 4_500);
        while due + 500 < self.fault_phase {
            let fault = match self.scenario {
                Scenario::Majority | Scenario::Operation(_) => break,
                Scenario::Calm if due > last_drain => break,
                Scenario::Calm => match rng.below(3) {
                    0 if spare < self.nodes + self.spares => Some(Fault::Join { host: spare }),
                    _ if drained + 2 < spare => {
                        // Drain one node, or up to all but two at once.
                        let more = if rng.percent(25) { rng.index(spare - 2 - drained) } else { 0 };
                        for host in drained..drained + more {
                            self.faults.push((due + rng.below(50), Fault::Drain { host }));
                        }
                        drained += more;
                        Some(Fault::Drain { host: drained })
                    }
                    _ => None,
                },
                Scenario::OneCrash => return self.schedule_crash(rng, due),
                Scenario::Newcomers => return self.schedule_newcomers(rng, due),
                Scenario::Lost => return self.schedule_lost_machines(rng, due),
                Scenario::Flicker => Some(self.flicker_fault(rng)),
                Scenario::Duel if rng.percent(12) && spare < self.nodes + self.spares => {
                    Some(Fault::Join { host: spare })
                }
                Scenario::Duel => {
                    self.schedule_duel(rng, due);
                    None
                }
                Scenario::Churn if due < last_drain && rng.percent(35) && drained + 2 < spare => {
                    let other = rng.index(self.nodes);
                    let after = rng.between(10, 1_500);
                    Some(if rng.percent(50) && other != drained {
                        Fault::DrainAndCrash { host: drained, other, after }
                    } else {
                        Fault::Drain { host: drained }
                    })
                }
                Scenario::Churn if rng.percent(30) && spare < self.nodes + self.spares => {
                    Some(Fault::Join { host: spare })
                }
                Scenario::Churn => Some(self.churn_fault(rng)),
                Scenario::Storm if due < last_drain && rng.percent(8) && drained + 2 < spare => {
                    Some(Fault::Drain { host: drained })
                }
                Scenario::Storm if rng.percent(6) && spare < self.nodes + self.spares => {
                    Some(Fault::Join { host: spare })
                }
                Scenario::Storm => Some(match rng.below(3) {
                    0 => self.flicker_fault(rng),
                    1 => self.churn_fault(rng),
                    _ => self.storm_fault(rng),
                }),
            };
            match &fault {
                Some(Fault::Drain { .. } | Fault::DrainAndCrash { .. }) => drained += 1,
                Some(Fault::Join { .. }) => spare += 1,
                Some(_) | None => {}
            }
            self.faults.extend(fault.map(|fault| (due, fault)));
            due += match self.scenario {
                Scenario::Calm if self.is_large() || rng.percent(30) => rng.between(0, 1_200),
                Scenario::Calm => rng.between(1_500, 6_000),
                Scenario::OneCrash
                | Scenario::Newcomers
                | Scenario::Lost
                | Scenario::Majority
                | Scenario::Operation(_) => self.fault_phase,
                Scenario::Duel => rng.between(1_500, 5_000),
                Scenario::Flicker | Scenario::Churn | Scenario::Storm => rng.between(200, 4_500),
            };
        }
    }

    fn schedule_crash(&mut self, rng: &mut Rng, due: Ms) {
        let host = rng.index(self.nodes);
        let back_after = rng.percent(50).then(|| rng.between(50, 4_000));
        let opening = rng.percent(50);
        let crash = Fault::Crash { host, back_after, clock_back: rng.percent(20) };
        let due = due + rng.below(3_000);
        self.faults.push((due, if opening { Fault::CrashOpening } else { crash }));
    }

    fn schedule_newcomers(&mut self, rng: &mut Rng, due: Ms) {
        let live_for = rng.between(100, 1_500);
        let hosts = self.nodes..self.nodes + self.spares;
        self.faults.push((due + rng.below(4_000), Fault::Newcomers { hosts, live_for }));
    }

    fn schedule_lost_machines(&mut self, rng: &mut Rng, due: Ms) {
        let hosts = self.all_but_some(rng);
        let forgotten_after = rng.between(500, 9_000);
        self.faults.push((due, Fault::Lose { hosts, forgotten_after }));
        // Requests for lost sessions get their 404 only once the view has settled.
        self.fault_phase = due + forgotten_after + rng.between(6_000, 9_000);
    }

    /// Draws links to cut in one or both directions: between two hosts, around one host, or between two groups.
    fn random_links(&self, rng: &mut Rng) -> LinkSet {
        let hosts = self.nodes + self.spares;
        let one = rng.index(self.nodes);
        let mut links = Vec::new();
        let side: Vec<bool> = match rng.below(3) {
            0 => (0..hosts).map(|host| host == one).collect(),
            1 => (0..hosts).map(|_| rng.percent(50)).collect(),
            _ => {
                let other = (one + 1 + rng.index(self.nodes - 1)) % self.nodes;
                links.push((one, other));
                if rng.percent(50) {
                    links.push((other, one));
                }
                return links.into_iter().collect();
            }
        };
        let direction = rng.below(4);
        for from in 0..hosts {
            for to in 0..hosts {
                let crosses = side[from] != side[to];
                if crosses && (direction < 2 || (direction == 2) == side[from]) {
                    links.push((from, to));
                }
            }
        }
        links.into_iter().collect()
    }

    /// Partitions one node for about as long as a verdict takes, under packet loss, while others crash or wrongly
    /// report nodes dead.
    fn schedule_duel(&mut self, rng: &mut Rng, due: Ms) {
        let host = rng.index(self.nodes);
        let hosts = 0..self.nodes + self.spares;
        let mut links: Vec<_> = hosts.clone().map(|other| (host, other)).collect();
        if rng.percent(50) {
            links.extend(hosts.map(|other| (other, host)));
        }

        let silent = rng.between(1_300, 2_400);
        let cut = Fault::Network { fault: NetworkFault::Cut(links.into_iter().collect()), time: silent };
        let percent = [0, 20, 40, 60][rng.index(4)];
        let loss =
            Fault::Network { fault: NetworkFault::Loss { percent }, time: silent + rng.between(200, 1_500) };
        self.faults.extend([(due, cut), (due, loss)]);
        for _ in 0..rng.below(3) {
            let other = (host + 1 + rng.index(self.nodes - 1)) % self.nodes;
            let then = due + rng.below(silent + 500);
            let fault = match rng.below(3) {
                0 => {
                    Fault::Crash { host: other, back_after: Some(rng.between(50, 2_000)), clock_back: false }
                }
                1 => Fault::FalseDeath { host, suspect: other, time: rng.between(300, 3_000) },
                _ => Fault::FalseDeath { host: other, suspect: host, time: rng.between(300, 3_000) },
            };
            self.faults.push((then, fault));
        }
    }

    fn flicker_fault(&self, rng: &mut Rng) -> Fault {
        let links = self.random_links(rng);
        let fault = if rng.percent(40) {
            NetworkFault::Flip { links, half: rng.between(150, 2_200) }
        } else {
            NetworkFault::Cut(links)
        };
        Fault::Network { fault, time: rng.between(800, 6_000) }
    }

    fn churn_fault(&self, rng: &mut Rng) -> Fault {
        let host = rng.index(self.nodes);
        let other = (host + 1 + rng.index(self.nodes - 1)) % self.nodes;
        match rng.below(7) {
            0 | 1 => Fault::Crash {
                host,
                back_after: Some([50, rng.between(50, 6_000)][rng.index(2)]),
                clock_back: rng.percent(30),
            },
            2 => Fault::FalseDeath { host, suspect: other, time: rng.between(300, 4_000) },
            3 => Fault::Deaf { host, time: rng.between(500, 7_000) },
            4 => Fault::CrashTwo { hosts: [host, other], back_after: rng.between(50, 6_000) },
            5 => Fault::WallClock { host, by: [-3_600_000, 3_600_000][rng.index(2)] },
            _ => self.flicker_fault(rng),
        }
    }

    fn storm_fault(&self, rng: &mut Rng) -> Fault {
        let host = rng.index(self.nodes);
        match rng.below(8) {
            0 | 1 => Fault::Freeze { host, time: rng.between(200, 4_000) },
            2 => Fault::Freeze { host, time: rng.between(1_000, 20_000) },
            3 => Fault::FreezeOthers { host, time: rng.between(300, 4_000) },
            4 => Fault::Network {
                fault: NetworkFault::Loss { percent: [5, 20, 40][rng.index(3)] },
                time: rng.between(1_000, 8_000),
            },
            5 => Fault::Network { fault: NetworkFault::Slow(host), time: rng.between(1_000, 6_000) },
            6 => Fault::CrashOpening,
            _ => Fault::Crash { host, back_after: None, clock_back: false },
        }
    }
}

/// Draws the numbers of initial and spare hosts for a small run.
fn small_cluster_size(rng: &mut Rng, scenario: Scenario) -> (usize, usize) {
    let nodes = [2, 3, 3, 3, 4, 4, 5, 5, 6, 7][rng.index(10)];
    match scenario {
        Scenario::Calm | Scenario::OneCrash | Scenario::Majority | Scenario::Operation(_) => {
            (nodes.max(3), rng.index(3))
        }
        Scenario::Newcomers => (nodes, rng.between(1, 9) as usize),
        Scenario::Lost | Scenario::Flicker | Scenario::Duel | Scenario::Churn | Scenario::Storm => {
            (nodes, rng.index(3))
        }
    }
}

/// Draws the numbers of initial and spare hosts for a large run, which may start small.
fn large_cluster_size(rng: &mut Rng) -> (usize, usize) {
    let hosts = rng.between(LARGE.0, LARGE.1);
    let nodes = rng.between(3, hosts);
    (nodes as usize, (hosts - nodes) as usize)
}
