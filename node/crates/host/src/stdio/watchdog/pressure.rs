//! Decides which servers to pause or kill when the node's memory or pids run out. Pure.
//!
//! The node keeps a *reserve* free. A server's *growth* is what it has gained since two reserves were last free, so the
//! growths add up to a reserve if servers have caused a shortage, and to little if other programs have.

use crate::timers::WATCHDOG_INTERVAL;
use std::time::Instant;

/// The node's memory in bytes, or its pids.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pressure {
    pub(super) free: u64,
    pub(super) reserve: u64,
    /// Whether idle servers may yet make room.
    pub(super) expects_relief: bool,
    /// Whether the limit is that of a cgroup with no other programs, where the kernel would kill the node too.
    pub(super) is_container: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) size: u64,
    pub(super) growth: u64,
    pub(super) grew_at: Option<Instant>,
    pub(super) is_starting: bool,
    pub(super) phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Phase {
    Running,
    /// A system call such as mmap(2) continues despite SIGSTOP, so a paused server can still gain memory.
    Paused {
        gained: u64,
    },
    /// Killed, and still freeing its memory.
    Dying,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Verdict {
    Run,
    Pause,
    Kill,
}

impl Pressure {
    /// Returns a verdict for each server.
    pub(super) fn decide(self, servers: &[Candidate]) -> Vec<Verdict> {
        if self.free >= self.reserve {
            return vec![Verdict::Run; servers.len()];
        }

        let alive = || servers.iter().enumerate().filter(|(_, server)| server.phase != Phase::Dying);
        let is_critical = self.free < self.reserve / 4;
        let have_grown = alive().map(|(_, server)| server.growth).sum::<u64>() >= self.reserve / 4;
        let latest = servers.iter().filter_map(|server| server.grew_at).max();
        let is_growing = |server: &Candidate| server.grew_at.map(|time| time + WATCHDOG_INTERVAL) >= latest;
        let victim = if have_grown {
            // A server that is still growing has caused the shortage, unless another one has taken far more before. A
            // starting server has no state to lose.
            alive().max_by_key(|(_, server)| {
                server.growth
                    * if server.is_starting { 2 } else { 1 }
                    * if is_growing(server) { 8 } else { 1 }
            })
        } else {
            alive().max_by_key(|(_, server)| server.size).filter(|_| is_critical && self.is_container)
        };
        // A runaway begins like any small gain. A quarter of the reserve tells them apart, before a resting server dies.
        if victim.is_some_and(|(_, server)| !is_growing(server)) && self.free >= self.reserve / 4 * 3 {
            return vec![Verdict::Run; servers.len()];
        }
        let must_wait = alive().count() < servers.len() || (self.expects_relief && !is_critical);

        let verdict = |(index, server): (usize, &Candidate)| {
            let is_victim = victim.is_some_and(|(victim, _)| victim == index);
            let is_suspect = is_victim || (have_grown && server.growth > self.noise());
            match server.phase {
                Phase::Paused { .. } if is_suspect && self.is_runaway(server) => Verdict::Kill,
                Phase::Running | Phase::Paused { .. } if is_victim && !must_wait => Verdict::Kill,
                Phase::Running | Phase::Paused { .. } if is_suspect => Verdict::Pause,
                Phase::Running | Phase::Paused { .. } | Phase::Dying => Verdict::Run,
            }
        };
        servers.iter().enumerate().map(verdict).collect()
    }

    /// Returns whether a server keeps growing although it is paused.
    pub(super) fn is_runaway(self, server: &Candidate) -> bool {
        matches!(server.phase, Phase::Paused { gained } if gained > self.noise())
    }

    fn noise(self) -> u64 {
        self.reserve / 16
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Kill, Pause, Run};
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    const RESERVE: u64 = 160;
    const SHORT: Pressure =
        Pressure { free: 150, reserve: RESERVE, expects_relief: false, is_container: true };

    fn running(size: u64, growth: u64) -> Candidate {
        Candidate { size, growth, grew_at: None, is_starting: false, phase: Phase::Running }
    }

    #[test]
    fn kills_the_grower_only_if_idle_servers_make_no_room() {
        let servers = [running(900, 1), running(200, 170)];
        assert_eq!(Pressure { expects_relief: true, ..SHORT }.decide(&servers), [Run, Pause]);
        assert_eq!(Pressure { free: RESERVE, ..SHORT }.decide(&servers), [Run, Run]);
        assert_eq!(SHORT.decide(&servers), [Run, Kill]);
    }

    #[test]
    fn prefers_a_starting_server_among_growers() {
        let servers = |growth| [running(200, 100), Candidate { is_starting: true, ..running(90, growth) }];
        assert_eq!(SHORT.decide(&servers(70)), [Pause, Kill]);
        assert_eq!(SHORT.decide(&servers(0)), [Kill, Run]);
    }

    #[test]
    fn resting_server_dies_only_if_it_took_far_more_than_a_growing_one() {
        let decide = |earlier, growth| {
            let growing = Candidate { grew_at: Some(Instant::now()), ..running(90, growth) };
            Pressure { free: RESERVE - growth, ..SHORT }.decide(&[running(900, earlier), growing])
        };
        assert_eq!(decide(200, 20), [Run, Run]);
        assert_eq!(decide(200, 41), [Pause, Kill]);
        assert_eq!(decide(800, 41), [Kill, Pause]);
    }

    #[test]
    fn only_a_container_at_its_limit_kills_without_growth() {
        let servers = [running(900, 0), running(200, 9)];
        assert_eq!(SHORT.decide(&servers), [Run, Run]);
        assert_eq!(Pressure { free: 9, is_container: false, ..SHORT }.decide(&servers), [Run, Run]);
        assert_eq!(Pressure { free: 9, ..SHORT }.decide(&servers), [Kill, Run]);
    }

    proptest! {
        #[test]
        fn kills_one_stoppable_server_at_a_time(
            free in 0..RESERVE,
            expects_relief: bool,
            servers in vec((0..300u64, 0..3usize), 1..6),
        ) {
            let phases = [Phase::Running, Phase::Paused { gained: 0 }, Phase::Dying];
            let server = |(growth, phase)| Candidate { phase: phases[phase], ..running(300, growth) };
            let servers: Vec<_> = servers.into_iter().map(server).collect();
            let verdicts = Pressure { free, expects_relief, ..SHORT }.decide(&servers);
            let kills_max = usize::from(servers.iter().all(|server| server.phase != Phase::Dying));
            prop_assert!(verdicts.iter().filter(|verdict| **verdict == Kill).count() <= kills_max);
        }

        /// Each server gains its rate in every step, and some do so even while paused.
        #[test]
        fn growers_never_exhaust_memory_or_harm_others(
            habits in vec((1..900u64, prop_oneof![Just(0), 1..6u64], any::<bool>()), 1..6),
            relief_steps in 0..400,
            freeing_rate in 1..200u64,
        ) {
            let mut servers: Vec<_> = habits.iter().map(|(size, ..)| running(*size, 0)).collect();
            let used = |servers: &[Candidate]| servers.iter().map(|server| server.size).sum::<u64>();
            let (limit, mut habits) = (used(&servers) + 2 * RESERVE, habits);
            let innocent = habits.iter().filter(|(_, rate, _)| *rate == 0).count();

            for step in 0.. {
                prop_assert!(used(&servers) < limit && step < 100_000);
                let pressure = Pressure { free: limit - used(&servers), expects_relief: step < relief_steps, ..SHORT };
                for (index, verdict) in pressure.decide(&servers).into_iter().enumerate().rev() {
                    let (server, (_, rate, ignores_pause)) = (&mut servers[index], habits[index]);
                    prop_assert!(rate > 0 || verdict == Run);
                    let gain = if verdict == Run || ignores_pause { rate } else { 0 };
                    server.phase = match (server.phase, verdict) {
                        (Phase::Dying, _) | (_, Kill) => Phase::Dying,
                        (Phase::Paused { gained }, Pause) => Phase::Paused { gained: gained + gain },
                        (Phase::Running, Pause) => Phase::Paused { gained: gain },
                        (_, Run) => Phase::Running,
                    };
                    if server.phase != Phase::Dying {
                        server.size += gain;
                        server.growth += gain;
                    } else if server.size > freeing_rate {
                        server.size -= freeing_rate;
                    } else {
                        servers.remove(index);
                        habits.remove(index);
                    }
                }
                if servers.len() == innocent {
                    break;
                }
            }
        }
    }
}
