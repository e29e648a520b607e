//! Counts calls by outcome, and lists the failures that no fault excuses.

use std::collections::BTreeMap;
use std::time::Duration;

use super::observations::{RunTime, SessionNo};

/// A call that failed although no fault excuses it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct Failure {
    pub(in super::super) sent: RunTime,
    pub(in super::super) took: Duration,
    pub(in super::super) session: SessionNo,
    /// The node that the client sent the call to.
    pub(in super::super) entry: String,
    /// The session's owner, if known.
    pub(in super::super) owner: Option<String>,
    /// The fault that was active or still being recovered from.
    pub(in super::super) fault: Option<String>,
    pub(in super::super) reason: String,
}

/// Call counts. Excused failures are counted separately from the others, of which there must be none.
#[derive(Debug, Clone, Default)]
pub(in super::super) struct CallTally {
    pub(in super::super) ok: u64,
    /// Calls that were refused because their server was replaced. They count as neither `ok` nor failed.
    pub(in super::super) told: u64,
    pub(in super::super) excused: BTreeMap<String, u64>,
    pub(in super::super) failures: Vec<Failure>,
    /// The agents' successful work, by kind. It is also part of `ok`.
    pub(in super::super) work: BTreeMap<&'static str, u64>,
}

impl CallTally {
    pub(in super::super) fn failed(&self) -> u64 {
        self.excused.values().sum::<u64>() + self.failures.len() as u64
    }

    /// The failures that no fault excuses, by reason.
    pub(in super::super) fn by_reason(&self) -> BTreeMap<String, u64> {
        let mut reasons = BTreeMap::new();
        for failure in &self.failures {
            *reasons.entry(failure.reason.clone()).or_default() += 1;
        }
        reasons
    }
}
