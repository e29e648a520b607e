//! Reports a route on which one key carries nearly all calls, so that one replica does nearly all the work.

use super::CallerId;
use crate::timers::CROWDING_MEMORY;
use ringway_config::Route;
use ringway_os::{Condition, ConditionKind};
use tokio::time::Instant;

/// So many calls are judged together. A person's short test stays below that.
const SAMPLE_LEN: u32 = 100;
const CROWDED_LEN: u32 = 95;

/// One route's calls at this node.
#[derive(Debug, Default)]
pub(super) struct Crowding {
    /// The key of the sample's first call. A key with nearly all calls is nearly always this one.
    candidate: u64,
    calls: u32,
    matches: u32,
    condition: Option<(Instant, Condition)>,
}

impl Crowding {
    /// Counts a call. Returns whether that completes a sample, and then whether `key` has nearly all of its calls.
    fn count(&mut self, key: u64) -> Option<bool> {
        if self.calls == 0 {
            self.candidate = key;
        }
        self.calls += 1;
        self.matches += u32::from(key == self.candidate);
        let is_crowded = self.matches >= CROWDED_LEN;
        if !is_crowded && self.calls < SAMPLE_LEN {
            return None;
        }
        (self.calls, self.matches) = (0, 0);
        Some(is_crowded)
    }

    pub(super) fn record(&mut self, route: &Route, key: u64, caller: impl FnOnce() -> CallerId) {
        match self.count(key) {
            None => {}
            Some(false) => self.condition = None,
            Some(true) => {
                let condition =
                    self.condition.take().map_or_else(|| begin(route, caller()), |(_, begun)| begun);
                self.condition = Some((Instant::now(), condition));
            }
        }
    }

    /// Returns whether the route's calls have ceased while they were crowded.
    pub(super) fn is_stale(&self) -> bool {
        self.condition.as_ref().is_some_and(|(seen_at, _)| seen_at.elapsed() >= CROWDING_MEMORY)
    }
}

fn begin(route: &Route, caller: CallerId) -> Condition {
    let (source, remedy) = match caller {
        CallerId::Address(address) => (
            format!(
                "come from the address {address} without a credential, as behind a proxy that is not trusted"
            ),
            format!(
                "if {address} is a proxy, list it in trusted_proxies; otherwise give the users credentials"
            ),
        ),
        CallerId::Principal(_) | CallerId::Credential => {
            ("have the same credential".to_owned(), "if users share it, give each their own".to_owned())
        }
        CallerId::Key => {
            ("have the same affinity key".to_owned(), "choose a key that tells the users apart".to_owned())
        }
    };
    Condition::begin(
        ConditionKind::Other,
        "affinity",
        format!(
            "one replica of {} gets nearly all calls without a session, because they {source}",
            route.path
        ),
        format!("{remedy}; for a server that keeps nothing in memory, set stateless = true"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdicts(keys: impl Iterator<Item = u64>) -> Vec<bool> {
        let mut crowding = Crowding::default();
        keys.filter_map(|key| crowding.count(key)).collect()
    }

    #[test]
    fn only_a_key_with_nearly_all_calls_is_reported() {
        assert_eq!(verdicts((1..=100).map(|call| u64::from(call % 50 == 0))), [true]);
        assert_eq!(verdicts((0..200).map(|call| call / 50)), [false, false], "bursts of several callers");
        assert_eq!(verdicts((1..=100).map(|call| u64::from(call % 10 == 0))), [false]);
        assert!(verdicts((0..20).map(|_| 0)).is_empty());
    }
}
