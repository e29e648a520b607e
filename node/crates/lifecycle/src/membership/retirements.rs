//! The announcement of upstreams that operators have taken out of service. Each node re-announces every entry that it knows,
//! so that an entry outlives the node that created it.

use ringway_cluster::announcements::{Announcement, Values};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

const RETIRED: &str = "retired";
/// How long the entry of a restored upstream is retained. A node that was partitioned for longer may retire it again.
const RESTORED_TTL_MS: u64 = 24 * 3_600 * 1_000;
/// Size limit of the gossip value; enough for a few hundred upstreams. chitchat never sends a value that exceeds a 64
/// KiB message, nor anything after it, and a new node receives this value from every peer.
pub(super) const RETIRED_LEN_MAX: usize = 8 * 1024;

/// An upstream's configured URL, and optionally one of the addresses that it resolves to.
type UpstreamTarget = (Arc<str>, Option<SocketAddr>);

/// A last-writer-wins map of the upstreams that operators have retired or restored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retirements(BTreeMap<UpstreamTarget, RetirementEntry>);

/// A retirement or restoration. The later entry wins; on a tie, the retirement wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RetirementEntry {
    /// Unix time, by the clock of the node that created the entry.
    at_ms: u64,
    is_retired: bool,
}

impl Retirements {
    /// Returns the upstreams that are out of service.
    pub fn retired(&self) -> impl Iterator<Item = &UpstreamTarget> {
        self.0.iter().filter(|(_, status)| status.is_retired).map(|(target, _)| target)
    }

    /// Retires or restores an upstream. Overrides the existing entry even if that has a future timestamp.
    pub fn set(&mut self, target: UpstreamTarget, is_retired: bool, now_ms: u64) {
        let after = self.0.get(&target).map_or(0, |status| status.at_ms.saturating_add(1));
        self.0.insert(target, RetirementEntry { at_ms: now_ms.max(after), is_retired });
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

    /// Parses the gossip value, skipping malformed entries.
    pub fn parse(text: &str) -> Self {
        let entries = text.split(' ').filter_map(|entry| {
            let mut parts = entry.splitn(4, ',');
            let mut next = || parts.next();
            let at_ms = next()?.parse().ok()?;
            let is_retired = match next()? {
                OUT => true,
                BACK => false,
                _ => return None,
            };
            let address = match next()? {
                "" => None,
                address => Some(address.parse().ok()?),
            };
            Some(((next()?.into(), address), RetirementEntry { at_ms, is_retired }))
        });
        Self(entries.collect())
    }
}

const OUT: &str = "out";
const BACK: &str = "back";

/// `AT,out,ADDRESS,URL` or `AT,back,ADDRESS,URL`, separated by spaces, which no URL has.
impl fmt::Display for Retirements {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, ((url, address), status)) in self.0.iter().enumerate() {
            let gap = if index == 0 { "" } else { " " };
            let address = address.map(|address| address.to_string()).unwrap_or_default();
            write!(
                f,
                "{gap}{},{},{address},{url}",
                status.at_ms,
                if status.is_retired { OUT } else { BACK }
            )?;
        }
        Ok(())
    }
}

impl Announcement for Retirements {
    fn write(&self, values: &mut Values) {
        values.set(RETIRED, self);
    }

    fn read(values: &Values) -> Option<Self> {
        values.get(RETIRED).map(Self::parse)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(url: &str) -> UpstreamTarget {
        (url.into(), None)
    }

    fn retired(all: &Retirements) -> Vec<&str> {
        all.retired().map(|(url, _)| &**url).collect()
    }

    #[test]
    fn round_trips_and_skips_malformed_entries() {
        let mut all = Retirements::default();
        assert_eq!(Retirements::parse(&all.to_string()), all);
        all.set(target("http://a/mcp,x"), true, 7);
        all.set(("http://a/".into(), Some(([0, 0, 0, 0, 0, 0, 0, 1], 80).into())), true, 8);
        all.set(target("http://b/"), false, 9);
        assert_eq!(Retirements::parse(&all.to_string()), all);
        let some = Retirements::parse("x 1,out 1,gone,,u 1,out,nowhere,u ,out,,u 5,out,,u");
        assert_eq!(some.to_string(), "5,out,,u");
    }

    #[test]
    fn last_writer_wins_in_any_merge_order() {
        let (mut here, mut there) = (Retirements::default(), Retirements::default());
        here.set(target("u"), true, 1_000);
        assert!(there.merge(here.clone(), 1_000));
        assert_eq!(retired(&there), ["u"]);
        // This node's clock is behind.
        there.set(target("u"), false, 10);
        assert!(retired(&there).is_empty());
        assert!(!there.merge(here.clone(), 1_000), "an older entry changes nothing");
        assert!(here.merge(there.clone(), 1_000));
        assert_eq!(here, there);
        let (mut out, mut back) = (here.clone(), here.clone());
        out.set(target("u"), true, 5_000);
        back.set(target("u"), false, 5_000);
        let (first, second) = (out.clone(), back.clone());
        out.merge(second, 5_000);
        back.merge(first, 5_000);
        assert_eq!((retired(&out), &out), (vec!["u"], &back), "all nodes choose the same one");
    }

    #[test]
    fn restorations_expire_and_are_not_relearned() {
        let (mut here, mut there) = (Retirements::default(), Retirements::default());
        here.set(target("in"), false, 1_000);
        here.set(target("out"), true, 1_000);
        there.merge(here.clone(), 1_000);
        here.merge(Retirements::default(), 999 + RESTORED_TTL_MS);
        assert_eq!(here, there);
        here.merge(Retirements::default(), 1_000 + RESTORED_TTL_MS);
        assert_eq!(here.to_string(), "1000,out,,out");
        assert!(!here.merge(there, 1_000 + RESTORED_TTL_MS));
    }
}
