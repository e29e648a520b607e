//! Spreads copies over zones, and tells whether a cluster survives the loss of a zone.

use super::view::View;
use proto::id::{NodeName, Zone};
use std::collections::BTreeSet;

/// The minimum number of zones needed to survive the loss of one. With two, the survivor can't tell a dead zone from a
/// partition.
pub const ZONES_MIN: usize = 3;

/// Returns whether two nodes are known to share a zone. A node without a zone shares it with no other node.
pub fn is_same_zone(one: Option<&Zone>, other: Option<&Zone>) -> bool {
    one.is_some() && one == other
}

/// Picks up to `count` of the candidates, which are in order of preference, to hold copies for a node in zone `own`.
/// Candidates in a zone without a copy come first.
pub fn pick_across_zones<'a, T>(
    own: Option<&'a Zone>,
    candidates: impl IntoIterator<Item = (T, Option<&'a Zone>)>,
    count: usize,
) -> Vec<T> {
    let mut covered = vec![own];
    let mut picked = Vec::new();
    let mut others = Vec::new();
    for (candidate, zone) in candidates {
        if covered.iter().any(|known| is_same_zone(*known, zone)) {
            others.push(candidate);
        } else {
            covered.push(zone);
            picked.push(candidate);
        }
    }
    picked.append(&mut others);
    picked.truncate(count);
    picked
}

/// Whether the active nodes serve every session without an operator after the loss of any one zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ZoneLoss {
    Survivable,
    /// No active node has a zone.
    NoZones,
    /// These active nodes have no zone, while others have one.
    Unassigned(Vec<NodeName>),
    /// The active nodes are in this many zones, which is fewer than [`ZONES_MIN`].
    TooFewZones(usize),
}

impl ZoneLoss {
    pub fn from_view(view: &View) -> Self {
        let zones: BTreeSet<_> = view.active().filter_map(|info| info.zone.as_ref()).collect();
        let unassigned: Vec<_> =
            view.active().filter(|info| info.zone.is_none()).map(|info| info.name.clone()).collect();
        if zones.is_empty() {
            Self::NoZones
        } else if !unassigned.is_empty() {
            Self::Unassigned(unassigned)
        } else if zones.len() < ZONES_MIN {
            Self::TooFewZones(zones.len())
        } else {
            Self::Survivable
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::tests::node_info;
    use proto::wire::{NodeInfo, Phase};

    fn zone_loss(zones: &[(&str, Phase)]) -> ZoneLoss {
        let nodes = zones.iter().enumerate().map(|(index, (zone, phase))| NodeInfo {
            zone: zone.parse().ok(),
            ..node_info(&format!("n{index}"), 1, *phase)
        });
        ZoneLoss::from_view(&View::new(nodes.collect()))
    }

    #[test]
    fn survival_needs_active_nodes_in_three_zones() {
        use Phase::{Active, Dead};
        assert_eq!(zone_loss(&[("a", Active), ("b", Active), ("c", Active)]), ZoneLoss::Survivable);
        assert_eq!(zone_loss(&[("a", Active), ("b", Active), ("c", Dead)]), ZoneLoss::TooFewZones(2));
        assert_eq!(zone_loss(&[("", Active), ("", Active), ("c", Dead)]), ZoneLoss::NoZones);
        assert_eq!(
            zone_loss(&[("a", Active), ("b", Active), ("c", Active), ("", Active)]),
            ZoneLoss::Unassigned(vec!["n3".parse().expect("a plain name")])
        );
    }

    #[test]
    fn copies_go_to_other_zones_first() {
        let picks = |own: &str, zones: &[&str]| {
            let own = own.parse().ok();
            let zones: Vec<Option<Zone>> = zones.iter().map(|zone| zone.parse().ok()).collect();
            pick_across_zones(own.as_ref(), zones.iter().map(Option::as_ref).enumerate(), 2)
        };
        assert_eq!(picks("a", &["a", "b", "b", "c"]), [1, 3]);
        assert_eq!(picks("a", &["a", "a", "b"]), [2, 0]);
        assert_eq!(picks("a", &["a", "a", "a"]), [0, 1]);
        assert_eq!(picks("", &["", "", ""]), [0, 1]);
    }
}
