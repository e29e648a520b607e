//! The faults of a run, in lanes that run at the same time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::dice::SeededRng;

/// Longer than `takeover_after`, and than the time after which a node gives up on its disk. Both are 10 s.
pub(super) const LONG_STALL: Duration = Duration::from_secs(13);
/// Three times `takeover_after`, so that the checker can tell a takeover from a wait for the cut's end.
pub(super) const CUT_TIME: Duration = Duration::from_secs(30);
/// The delay of a sync on a slow disk.
pub(super) const SLOW_SYNC: Duration = Duration::from_millis(800);
pub(super) const STARVED_PAUSE: Duration = Duration::from_millis(490);
pub(super) const STARVED_RUN: Duration = Duration::from_millis(10);
/// The pauses of a rollout and its rollback, which last over two minutes.
const ROLLOUT_PAUSES: usize = 20;

/// Selects among the running nodes, in the order of their names. An index wraps around.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Victims {
    One(usize),
    AllBut(usize),
    All,
}

/// The packets between a node and its peers that are lost. Clients and servers still reach the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cut {
    /// The node sends, but receives nothing.
    Deaf,
    /// The node receives, but sends nothing.
    Mute,
    /// One peer receives nothing from the node.
    OneLink,
}

/// A loss of power at a majority of the hosts, which keep their disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PowerCut {
    pub(super) survivor: usize,
    /// Selects the victim that returns first.
    pub(super) first: usize,
    /// After this time, just enough hosts return for a majority.
    pub(super) outage: Duration,
    /// The other hosts return once that majority has served for this time.
    pub(super) majority_time: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Wait(Duration),
    /// SIGKILL for a node and its servers.
    Kill(usize),
    /// Like `Kill`, but the peers get neither a reset nor a refusal.
    Vanish(usize),
    Drain(usize),
    /// The node that stopped last starts again, with its disk.
    Restart,
    /// A node starts with a new name and an empty disk.
    Add,
    /// Nodes start with this program from now on.
    Install(PathBuf),
    /// Waits until all running nodes are ready, as an operator does before stopping the next one.
    Settle,
    /// SIGSTOP for nodes and their servers.
    Pause(Victims, Duration),
    /// A node and its servers run for [`STARVED_RUN`] after each [`STARVED_PAUSE`].
    Starve(usize, Duration),
    /// A node loses some of its packets to its peers.
    Loss(usize, Duration),
    SlowDisk {
        victims: Victims,
        delay: Duration,
        time: Duration,
    },
    BusyCpu {
        threads: u32,
        time: Duration,
    },
    Reload,
    Cut(usize, Cut, Duration),
    /// All nodes but the survivor die, and their peers get neither a reset nor a refusal.
    PowerCut(PowerCut),
    /// SIGKILL for a node's stdio servers.
    KillServers(usize),
    /// SIGKILL for a node's sidecar, which starts again after this time.
    KillSidecar(usize, Duration),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Schedule {
    /// Takes away one node at a time, except in a power cut. The end of this lane ends the others.
    pub(super) main: Vec<Step>,
    pub(super) pauses: Vec<Step>,
    pub(super) disks: Vec<Step>,
    pub(super) servers: Vec<Step>,
    pub(super) kills: Vec<Step>,
}

impl Schedule {
    /// Draws `count` faults of the main lane, a cut for every three, and about 10 s of background faults for each. Every
    /// run also has one power cut.
    pub(super) fn overlapping(seed: u64, count: usize) -> Schedule {
        let rng = &mut SeededRng::new(seed);
        let (pauses, disks, servers) =
            (short_pauses(rng, count * 3 / 2), disk_faults(rng, count), server_faults(rng, count));
        let faults = std::iter::repeat_with(|| node_faults(rng)).flatten();
        let mut main = Vec::from_iter(faults.take(count));
        for _ in 0..count.div_ceil(3) {
            let position = rng.below(main.len() + 1);
            main.insert(position, one_way_cut(rng));
        }
        let kills = server_kills(rng, count);
        let position = rng.below(main.len() + 1);
        main.insert(position, power_cut(rng));
        Schedule { main: main.concat(), pauses, disks, servers, kills }
    }

    /// Returns the number of nodes that start with new names.
    pub(super) fn added_nodes(&self) -> usize {
        self.main.iter().filter(|step| **step == Step::Add).count()
    }

    /// Replaces three nodes with each program in turn. In each mixed cluster, the node `b` hangs: once before its
    /// replacement, and once after it.
    pub(super) fn rollouts(seed: u64, programs: [&Path; 2]) -> Schedule {
        let mut main = Vec::new();
        for program in programs {
            main.push(Step::Install(program.to_owned()));
            for node in 0..3 {
                if node > 0 {
                    main.extend([Step::Pause(Victims::One(1), LONG_STALL), Step::Settle]);
                }
                main.extend([
                    Step::Drain(node),
                    Step::Restart,
                    Step::Settle,
                    Step::Wait(Duration::from_secs(2)),
                ]);
            }
        }
        Schedule {
            main,
            pauses: short_pauses(&mut SeededRng::new(seed), ROLLOUT_PAUSES),
            ..Schedule::default()
        }
    }
}

/// Returns one fault of each kind, in random order.
fn node_faults(rng: &mut SeededRng) -> [Vec<Step>; 5] {
    let loss = [Step::Kill, Step::Vanish][rng.below(2)];
    let mut faults = [
        vec![Step::Kill(node(rng)), wait(rng, 0, 4), Step::Restart],
        vec![loss(node(rng)), wait(rng, 0, 4), Step::Add],
        vec![Step::Drain(node(rng)), wait(rng, 0, 2), Step::Restart],
        vec![Step::Add, Step::Settle, wait(rng, 0, 2), Step::Drain(node(rng))],
        vec![Step::Pause(Victims::One(node(rng)), LONG_STALL)],
    ];
    rng.shuffle(&mut faults);
    faults.map(|steps| [vec![wait(rng, 1, 4)], steps, vec![Step::Settle]].concat())
}

fn one_way_cut(rng: &mut SeededRng) -> Vec<Step> {
    let cut = [Cut::Deaf, Cut::Mute, Cut::OneLink][rng.below(3)];
    vec![wait(rng, 1, 4), Step::Cut(node(rng), cut, CUT_TIME), Step::Settle]
}

/// The first host may return before the survivor's lease has run out, or after it: `takeover_after` is 10 s.
fn power_cut(rng: &mut SeededRng) -> Vec<Step> {
    let cut = PowerCut {
        survivor: node(rng),
        first: node(rng),
        outage: seconds(rng, 1, 18),
        majority_time: seconds(rng, 3, 6),
    };
    vec![wait(rng, 1, 4), Step::PowerCut(cut)]
}

/// A sidecar may return before its sessions have moved, or only after their calls would have given up.
fn server_kills(rng: &mut SeededRng, rounds: usize) -> Vec<Step> {
    let round = |_| {
        [
            wait(rng, 1, 6),
            Step::KillServers(node(rng)),
            wait(rng, 1, 6),
            Step::KillSidecar(node(rng), seconds(rng, 1, 15)),
        ]
    };
    (0..rounds).flat_map(round).collect()
}

fn short_pauses(rng: &mut SeededRng, rounds: usize) -> Vec<Step> {
    let round = |_| {
        let node = node(rng);
        let victims = [Victims::One(node), Victims::One(node), Victims::AllBut(node), Victims::All];
        let fault = match victims.get(rng.below(victims.len() + 1)) {
            Some(victims) => Step::Pause(*victims, seconds(rng, 1, 4)),
            None => Step::Starve(node, seconds(rng, 4, 8)),
        };
        [wait(rng, 2, 6), fault]
    };
    (0..rounds).flat_map(round).collect()
}

fn disk_faults(rng: &mut SeededRng, rounds: usize) -> Vec<Step> {
    let round = |_| {
        let fault = match rng.below(5) {
            0 => Step::SlowDisk { victims: Victims::All, delay: LONG_STALL, time: LONG_STALL },
            _ => Step::SlowDisk {
                victims: Victims::One(node(rng)),
                delay: SLOW_SYNC,
                time: seconds(rng, 3, 7),
            },
        };
        [wait(rng, 4, 10), fault]
    };
    (0..rounds).flat_map(round).collect()
}

fn server_faults(rng: &mut SeededRng, rounds: usize) -> Vec<Step> {
    let round = |_| {
        [
            wait(rng, 2, 9),
            Step::Reload,
            wait(rng, 2, 9),
            Step::BusyCpu { threads: 16, time: seconds(rng, 1, 3) },
        ]
    };
    (0..rounds).flat_map(round).collect()
}

/// Returns an index that is uniform among three nodes and among four.
fn node(rng: &mut SeededRng) -> usize {
    rng.below(12)
}

fn wait(rng: &mut SeededRng, min: u64, max: u64) -> Step {
    Step::Wait(seconds(rng, min, max))
}

fn seconds(rng: &mut SeededRng, min: u64, max: u64) -> Duration {
    Duration::from_secs(min) + rng.duration(Duration::from_secs(max - min))
}
