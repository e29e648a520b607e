//! The announcement of upstreams that operators have taken out of service. Each node re-announces every entry that it knows,
//! so that an entry outlives the node that created it.

use ringway_cluster::announcements::{Announcement, Values};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

const RETIRED: &str = "retired";
const DEADLINES: &str = "retire_deadlines";
/// How long the entry of a restored upstream is retained. A node that was partitioned for longer may retire it again.
const RESTORED_TTL_MS: u64 = 24 * 3_600 * 1_000;
/// Size limit of the gossip values; enough for a few hundred upstreams. chitchat never sends a value that exceeds a 64
/// KiB message, nor anything after it, and a new node receives this value from every peer.
pub(super) const RETIRED_LEN_MAX: usize = 8 * 1024;

/// An upstream's configured URL, and optionally one of the addresses that it resolves to.
type UpstreamTarget = (Arc<str>, Option<SocketAddr>);

/// A last-writer-wins map of the upstreams that operators have retired or restored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retirements(BTreeMap<UpstreamTarget, RetirementEntry>);

/// A retirement or restoration. The later entry wins; on a tie, the retirement wins. So does its deadline, since a node
/// of 0.8.0 re-announces the entry without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RetirementEntry {
    /// Unix time, by the clock of the node that created the entry.
    at_ms: u64,
    is_retired: bool,
    deadline_ms: Option<u64>,
}

impl Retirements {
    /// Returns the upstreams that are out of service, with their deadlines.
    pub fn retired(&self) -> impl Iterator<Item = (&UpstreamTarget, Option<u64>)> {
        self.0
            .iter()
            .filter(|(_, status)| status.is_retired)
            .map(|(target, status)| (target, status.deadline_ms))
    }

    pub fn retire(&mut self, target: UpstreamTarget, deadline_ms: Option<u64>, now_ms: u64) {
        self.set(target, RetirementEntry { at_ms: now_ms, is_retired: true, deadline_ms });
    }

    pub fn restore(&mut self, target: UpstreamTarget, now_ms: u64) {
        self.set(target, RetirementEntry { at_ms: now_ms, is_retired: false, deadline_ms: None });
    }

    /// Overrides the existing entry even if that has a future timestamp.
    fn set(&mut self, target: UpstreamTarget, entry: RetirementEntry) {
        let after = self.0.get(&target).map_or(0, |status| status.at_ms.saturating_add(1));
        self.0.insert(target, RetirementEntry { at_ms: entry.at_ms.max(after), ..entry });
    }

    /// Returns the size of the gossip values.
    pub fn announced_len(&self) -> usize {
        self.to_string().len() + self.deadlines().len()
    }

    /// Merges another node's entries and drops expired restorations. Returns whether anything has changed.
    pub fn merge(&mut self, other: Self, now_ms: u64) -> bool {
        let before = self.clone();
        for (target, status) in other.0 {
            let known = self.0.entry(target).or_insert(status);
            *known = status.max(*known);
        }
        self.0.retain(|_, status| status.is_retired || status.at_ms.saturating_add(RESTORED_TTL_MS) > now_ms);
        *self != before
    }

    /// Parses a gossip value, skipping malformed entries.
    pub fn parse(text: &str) -> Self {
        let entries = text.split(' ').filter_map(|entry| {
            let mut parts = entry.splitn(4, ',');
            let mut next = || parts.next();
            let at_ms = next()?.parse().ok()?;
            let (is_retired, deadline_ms) = match next()? {
                OUT => (true, None),
                BACK => (false, None),
                deadline => (true, Some(deadline.parse().ok()?)),
            };
            let address = match next()? {
                "" => None,
                address => Some(address.parse().ok()?),
            };
            Some(((next()?.into(), address), RetirementEntry { at_ms, is_retired, deadline_ms }))
        });
        Self(entries.collect())
    }

    /// Repeats the entries that have a deadline, as `AT,DEADLINE,ADDRESS,URL`.
    fn deadlines(&self) -> String {
        self.format(|status| Some(status.deadline_ms?.to_string()))
    }

    /// Joins the entries for which `word` returns one with spaces, which no URL has.
    fn format(&self, word: impl Fn(&RetirementEntry) -> Option<String>) -> String {
        let entries = self.0.iter().filter_map(|((url, address), status)| {
            let address = address.map(|address| address.to_string()).unwrap_or_default();
            Some(format!("{},{},{address},{url}", status.at_ms, word(status)?))
        });
        entries.collect::<Vec<_>>().join(" ")
    }
}

const OUT: &str = "out";
const BACK: &str = "back";

/// `AT,out,ADDRESS,URL` or `AT,back,ADDRESS,URL` for each entry.
impl fmt::Display for Retirements {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.format(|status| Some(if status.is_retired { OUT } else { BACK }.to_owned())))
    }
}

impl Announcement for Retirements {
    fn write(&self, values: &mut Values) {
        values.set(RETIRED, self);
        values.set(DEADLINES, self.deadlines());
    }

    fn read(values: &Values) -> Option<Self> {
        let mut all = Self::parse(values.get(RETIRED)?);
        all.merge(Self::parse(values.get(DEADLINES).unwrap_or_default()), 0);
        Some(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(url: &str) -> UpstreamTarget {
        (url.into(), None)
    }

    fn retired(all: &Retirements) -> Vec<&str> {
        all.retired().map(|((url, _), _)| &**url).collect()
    }

    #[test]
    fn round_trips_and_skips_malformed_entries() {
        let mut all = Retirements::default();
        assert_eq!(Retirements::parse(&all.to_string()), all);
        all.retire(target("http://a/mcp,x"), None, 7);
        all.retire(("http://a/".into(), Some(([0, 0, 0, 0, 0, 0, 0, 1], 80).into())), None, 8);
        all.restore(target("http://b/"), 9);
        assert_eq!(Retirements::parse(&all.to_string()), all);
        let some = Retirements::parse("x 1,out 1,gone,,u 1,out,nowhere,u ,out,,u 5,out,,u");
        assert_eq!(some.to_string(), "5,out,,u");
    }

    #[test]
    fn last_writer_wins_in_any_merge_order() {
        let (mut here, mut there) = (Retirements::default(), Retirements::default());
        here.retire(target("u"), None, 1_000);
        assert!(there.merge(here.clone(), 1_000));
        assert_eq!(retired(&there), ["u"]);
        // This node's clock is behind.
        there.restore(target("u"), 10);
        assert!(retired(&there).is_empty());
        assert!(!there.merge(here.clone(), 1_000), "an older entry changes nothing");
        assert!(here.merge(there.clone(), 1_000));
        assert_eq!(here, there);
        let (mut out, mut back) = (here.clone(), here.clone());
        out.retire(target("u"), None, 5_000);
        back.restore(target("u"), 5_000);
        let (first, second) = (out.clone(), back.clone());
        out.merge(second, 5_000);
        back.merge(first, 5_000);
        assert_eq!((retired(&out), &out), (vec!["u"], &back), "all nodes choose the same one");
    }

    #[test]
    fn deadline_survives_a_node_that_does_not_know_it() {
        let mut here = Retirements::default();
        here.retire(target("u"), Some(9_000), 1_000);
        let mut values = Values::default();
        here.write(&mut values);
        assert_eq!(values.get(RETIRED), Some("1000,out,,u"));

        let mut there = Retirements::parse("1000,out,,u");
        assert!(!here.merge(there.clone(), 1_000));
        there.merge(Retirements::read(&values).expect("an announcement"), 1_000);
        assert_eq!(there, here);

        here.merge(Retirements::parse("2000,back,,u"), 2_000);
        assert_eq!((retired(&here).len(), here.deadlines()), (0, String::new()));
    }

    #[test]
    fn restorations_expire_and_are_not_relearned() {
        let (mut here, mut there) = (Retirements::default(), Retirements::default());
        here.restore(target("in"), 1_000);
        here.retire(target("out"), None, 1_000);
        there.merge(here.clone(), 1_000);
        here.merge(Retirements::default(), 999 + RESTORED_TTL_MS);
        assert_eq!(here, there);
        here.merge(Retirements::default(), 1_000 + RESTORED_TTL_MS);
        assert_eq!(here.to_string(), "1000,out,,out");
        assert!(!here.merge(there, 1_000 + RESTORED_TTL_MS));
    }
}
