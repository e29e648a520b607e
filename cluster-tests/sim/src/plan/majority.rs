//! Plans the worlds in which majorities come and go: power cuts and partitions from the first millisecond on, and then
//! a lasting division that leaves one majority.

use super::operation::Settings;
use super::{Fault, Plan, RECOVERY_TIME, Scenario};
use crate::network::{LinkSet, NetworkFault};
use crate::rng::Rng;
use ringway_decisions::lease::Ms;
use std::time::Duration;

impl Plan {
    pub(super) fn for_majority(rng: &mut Rng) -> Self {
        let nodes = rng.between(3, 7) as usize;
        let takeover_after = rng.percent(50).then_some(Duration::from_secs(10));
        let mut plan = Self {
            scenario: Scenario::Majority,
            nodes,
            spares: 0,
            clients: rng.between(4, 12) as usize,
            balancer_lag: 100,
            start_together: rng.percent(60),
            fault_phase: 0,
            faults: Vec::new(),
            settings: vec![Settings { zone: None, takeover_after }; nodes],
            relays: rng.percent(50),
            stands_in: false,
            rollout: None,
        };

        let mut due = [rng.below(400), rng.below(2_000), rng.between(6_000, 9_000)][rng.index(3)];
        let mut repaired_at = due;
        for _ in 0..rng.below(5) {
            let time = rng.between(100, 20_000);
            plan.schedule_passing_fault(rng, due, time);
            repaired_at = repaired_at.max(due + time);
            due += [0, rng.below(2_000), rng.below(15_000)][rng.index(3)];
        }

        let minority = plan.draw_hosts(rng, (nodes - 1) / 2);
        let off = if rng.percent(50) { minority.clone() } else { Vec::new() };
        plan.faults.push((due, Fault::Divide { links: plan.links_around(&minority), off }));
        plan.fault_phase = repaired_at.max(due) + 2 * RECOVERY_TIME;
        plan
    }

    fn schedule_passing_fault(&mut self, rng: &mut Rng, due: Ms, time: Ms) {
        let hosts = self.draw_hosts(rng, self.nodes - 1);
        match rng.below(4) {
            0 => self
                .faults
                .push((due, Fault::Network { fault: NetworkFault::Cut(self.links_around(&hosts)), time })),
            1 => self.faults.push((due, Fault::Freeze { host: hosts[0], time })),
            _ => {
                for host in hosts {
                    let links = self.links_around(&[host]);
                    let time = rng.between(time / 2, time);
                    self.faults
                        .push((due, Fault::PowerCut { host, links, time, keeps_disk: rng.percent(50) }));
                }
            }
        }
    }

    /// Draws one to `count_max` hosts.
    fn draw_hosts(&self, rng: &mut Rng, count_max: usize) -> Vec<usize> {
        let mut hosts = Vec::from_iter(0..self.nodes);
        let count = 1 + rng.index(count_max);
        (0..count).map(|_| hosts.swap_remove(rng.index(hosts.len()))).collect()
    }

    fn links_around(&self, hosts: &[usize]) -> LinkSet {
        self.links(|from, to| hosts.contains(&from) != hosts.contains(&to))
    }
}
