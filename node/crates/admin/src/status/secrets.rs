//! Adds up the sessions that a rotation's last step would end.

use proto::id::NodeName;
use ringway_admin_api::OtherSecret;
use ringway_gateway::sessions::secret_use::SecretUse;
use ringway_text::join_list;
use std::collections::BTreeSet;

/// What all nodes have reported about their secrets.
pub(super) struct SecretReports {
    counted: Vec<(String, SecretUse)>,
    /// The nodes whose sessions are not known.
    missing: BTreeSet<String>,
    /// The verdicts that a complete count reflects.
    digest: u64,
}

impl SecretReports {
    pub(super) fn new(unreachable: &BTreeSet<NodeName>, digest: u64) -> Self {
        Self { counted: Vec::new(), missing: unreachable.iter().map(ToString::to_string).collect(), digest }
    }

    /// `report` is `None` for a node that is too old to count.
    pub(super) fn add(&mut self, node: String, report: Option<SecretUse>) {
        if report.as_ref().is_none_or(|report| report.digest != Some(self.digest)) {
            self.missing.insert(node.clone());
        }
        self.counted.extend(report.map(|report| (node, report)));
    }

    pub(super) fn other_secrets(&self) -> Vec<OtherSecret> {
        let needs = self.counted.iter().flat_map(|(_, report)| &report.others);
        let fingerprints = BTreeSet::from_iter(needs.map(|need| need.fingerprint));
        fingerprints.into_iter().map(|fingerprint| self.add_up(fingerprint)).collect()
    }

    fn add_up(&self, fingerprint: u32) -> OtherSecret {
        let mut used_by = Vec::new();
        let mut owned = 0;
        let mut moving_max = 0;
        for (node, report) in &self.counted {
            if report.used == fingerprint {
                used_by.push(node.clone());
            }
            if let Some(need) = report.others.iter().find(|need| need.fingerprint == fingerprint) {
                owned += need.owned;
                moving_max = need.moving.max(moving_max);
            }
        }
        // Several nodes list a moving session. The maximum counts none twice, and is 0 only if no session is left.
        let sessions = (used_by.is_empty() && self.missing.is_empty()).then_some(owned.max(moving_max));
        OtherSecret { fingerprint: format!("{fingerprint:08x}"), used_by, sessions }
    }

    pub(super) fn describe(&self, OtherSecret { fingerprint, used_by, sessions }: &OtherSecret) -> String {
        match sessions {
            Some(0) => format!("No session needs the secret {fingerprint}."),
            Some(1) => format!("1 session still needs the secret {fingerprint}."),
            Some(count) => format!("{count} sessions still need the secret {fingerprint}."),
            None if used_by.is_empty() => format!(
                "It is unknown how many sessions need the secret {fingerprint}, until {} can tell.",
                join_list(&self.missing)
            ),
            None => format!("The secret {fingerprint} is in use at {}.", join_list(used_by)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_gateway::sessions::secret_use::SecretNeed;

    const OLD: u32 = 0x0d;
    const NEW: u32 = 0xe0;
    const DIGEST: u64 = 7;

    fn rotated(owned: u64, moving: u64) -> Option<SecretUse> {
        let others = vec![SecretNeed { fingerprint: OLD, owned, moving }];
        Some(SecretUse { used: NEW, others, digest: Some(DIGEST) })
    }

    fn summary(silent: &[&str], of_nodes: [Option<SecretUse>; 2]) -> String {
        let silent = silent.iter().map(|name| name.parse().expect("a name")).collect();
        let mut reports = SecretReports::new(&silent, DIGEST);
        for (node, report) in ["a", "b"].into_iter().zip(of_nodes) {
            reports.add(node.to_owned(), report);
        }
        reports.other_secrets().iter().map(|secret| reports.describe(secret)).collect()
    }

    #[test]
    fn counts_each_session_once() {
        assert_eq!(
            summary(&[], [rotated(2, 0), rotated(3, 0)]),
            "5 sessions still need the secret 0000000d."
        );
        assert_eq!(
            summary(&[], [rotated(0, 1), rotated(1, 0)]),
            "1 session still needs the secret 0000000d."
        );
        assert_eq!(
            summary(&[], [rotated(0, 1), rotated(0, 1)]),
            "1 session still needs the secret 0000000d."
        );
        assert_eq!(summary(&[], [rotated(0, 0), rotated(0, 0)]), "No session needs the secret 0000000d.");
    }

    #[test]
    fn missing_count_is_not_zero() {
        let unknown = |node| {
            format!("It is unknown how many sessions need the secret 0000000d, until {node} can tell.")
        };
        assert_eq!(summary(&["c"], [rotated(0, 0), rotated(0, 0)]), unknown("c"));
        assert_eq!(summary(&[], [rotated(0, 0), None]), unknown("b"));
        let before_takeover = rotated(0, 0).map(|report| SecretUse { digest: Some(DIGEST - 1), ..report });
        assert_eq!(summary(&[], [rotated(0, 0), before_takeover]), unknown("b"));
    }

    #[test]
    fn secret_in_use_has_no_count() {
        let unrotated = || Some(SecretUse { used: OLD, others: Vec::new(), digest: Some(DIGEST) });
        assert_eq!(summary(&[], [rotated(0, 0), unrotated()]), "The secret 0000000d is in use at b.");
        assert_eq!(summary(&["c"], [unrotated(), unrotated()]), "");
    }
}
