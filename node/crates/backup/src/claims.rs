//! The record of which cluster writes a repository, and the rules for changing that record. No IO.
//!
//! A cluster that is destroyed looks the same as one that is cut off from the store. A starting cluster therefore appends
//! a claim, waits for an objection, and then writes without destroying its predecessor's data. A predecessor that turns
//! out to be alive objects, which *disowns* all that its successors have written.

use crate::rules::Rule;
use proto::wire::ClusterIdentity;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How long a superseded cluster may object, and how long its snapshots are safe from its successor.
pub const GRACE_S: u64 = 7 * 24 * 3_600;

/// Stored as JSON, so that later versions can add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claims {
    /// The last claim is in force. The clusters of the others may object to it.
    chain: Vec<Claim>,
    disowned: BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) cluster: u64,
    /// Unix time of the claim, by the store's clock.
    pub(crate) since_s: u64,
    /// Whether the wait for an objection is over.
    pub(crate) is_writing: bool,
    /// Whether an operator has chosen this cluster over all others.
    pub(crate) is_imposed: bool,
}

/// A cluster's place in the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    Last(Claim),
    /// A later cluster has claimed the repository, and this one can object.
    Superseded(Claim),
    /// The cluster had a claim under this name, and has lost it.
    Rejected(u64),
    Absent,
}

impl Claims {
    pub(crate) fn last(&self) -> Option<Claim> {
        self.chain.last().copied()
    }

    pub(crate) fn disowns(&self, cluster: Option<u64>) -> bool {
        cluster.is_some_and(|cluster| self.disowned.contains(&cluster)) && Rule::Disown.is_enabled()
    }

    /// Returns a number that changes whenever the writer's generations may have lost their place.
    pub(crate) fn change_count(&self) -> usize {
        2 * self.disowned.len() + usize::from(self.last().is_some_and(|last| last.is_imposed))
    }

    /// Returns a number that changes with the writing claim.
    pub(crate) fn term(&self) -> u64 {
        let writing = self.chain.iter().rfind(|claim| claim.is_writing);
        writing.map_or(0, |claim| claim.cluster ^ (claim.since_s << 1 | u64::from(claim.is_imposed)))
    }

    /// Returns whether another cluster has made a claim while `cluster` was still alive.
    pub(crate) fn has_superseded_before(&self, cluster: u64, alive_s: u64) -> bool {
        self.chain.windows(2).any(|pair| pair[0].cluster == cluster && pair[1].since_s < alive_s)
    }

    /// Locates a cluster. Its nodes have several `identities` if they started before they had found each other.
    pub(crate) fn position(&self, identities: &[ClusterIdentity], now_s: u64) -> Position {
        let mut own = self.in_grace(now_s).iter().copied();
        let is_own = |claim: &Claim| identities.iter().any(|identity| identity.id == claim.cluster);
        let writing = own.clone().rfind(|claim| claim.is_writing && is_own(claim));
        match writing.or_else(|| own.find(is_own)) {
            Some(claim) if Some(claim) == self.last() => Position::Last(claim),
            Some(claim) => Position::Superseded(claim),
            None => {
                let rejected = identities.iter().find(|identity| identity.has_claimed);
                rejected.map_or(Position::Absent, |identity| Position::Rejected(identity.id))
            }
        }
    }

    /// Returns the claims from the last one that has been writing for the whole grace period.
    fn in_grace(&self, now_s: u64) -> &[Claim] {
        let is_settled = |claim: &Claim| claim.is_writing && claim.since_s + GRACE_S <= now_s;
        &self.chain[self.chain.iter().rposition(is_settled).unwrap_or(0)..]
    }

    pub(crate) fn with_claim(&self, cluster: u64, now_s: u64) -> Self {
        let mut chain = self.in_grace(now_s).to_vec();
        chain.push(Claim { cluster, since_s: now_s, is_writing: chain.is_empty(), is_imposed: false });
        Self { chain, ..self.clone() }
    }

    /// Ends the last claim's wait for an objection.
    pub(crate) fn with_writing(&self) -> Self {
        let mut next = self.clone();
        next.chain.last_mut().into_iter().for_each(|last| last.is_writing = true);
        next
    }

    /// Removes all claims after that of `cluster`.
    pub(crate) fn with_objection(&self, cluster: u64) -> Self {
        let mut next = self.clone();
        let mut has_disowned = false;
        while let Some(later) = next.chain.pop_if(|claim| claim.cluster != cluster) {
            has_disowned |= later.is_writing && next.disowned.insert(later.cluster);
        }
        // The operator's choice did not concern the data of these clusters.
        next.chain.last_mut().into_iter().for_each(|own| own.is_imposed &= !has_disowned);
        next
    }

    /// Makes `cluster` the only writer. A former writer gets the usual wait to notice that.
    pub(crate) fn with_take_over(&self, cluster: u64, now_s: u64) -> Self {
        let is_writing = self.last().is_none_or(|last| last.cluster == cluster && last.is_writing);
        let mut disowned = self.disowned.clone();
        disowned.remove(&cluster);
        Self { chain: vec![Claim { cluster, since_s: now_s, is_writing, is_imposed: true }], disowned }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(claims: &Claims, ids: &[u64], now_s: u64) -> Position {
        let identities: Vec<_> =
            ids.iter().map(|&id| ClusterIdentity { id, backup: 0, has_claimed: true }).collect();
        claims.position(&identities, now_s)
    }

    fn succession() -> Claims {
        Claims::default().with_claim(1, 0).with_claim(2, 100).with_writing()
    }

    #[test]
    fn objection_disowns_only_successors_that_have_written() {
        let claims = succession().with_claim(3, 200).with_objection(1);
        assert_eq!([1, 2, 3].map(|cluster| claims.disowns(Some(cluster))), [false, true, false]);
        assert!(matches!(position(&claims, &[1], 300), Position::Last(Claim { is_writing: true, .. })));
        assert_eq!(position(&claims, &[3], 300), Position::Rejected(3));
    }

    #[test]
    fn predecessor_may_object_until_the_grace_period_ends() {
        assert!(matches!(position(&succession(), &[1], 99 + GRACE_S), Position::Superseded(_)));
        assert_eq!(position(&succession(), &[1], 100 + GRACE_S), Position::Rejected(1));
    }

    #[test]
    fn cluster_with_two_names_keeps_the_one_that_writes() {
        let waiting = Claims::default().with_claim(1, 0).with_claim(2, 100);
        assert!(matches!(position(&waiting, &[2, 1], 100), Position::Superseded(Claim { cluster: 1, .. })));
        assert!(matches!(position(&succession(), &[1, 2], 100), Position::Last(Claim { cluster: 2, .. })));
    }

    #[test]
    fn nobody_can_object_to_a_take_over() {
        let claims = succession().with_objection(1).with_take_over(2, 300);
        assert_eq!(position(&claims, &[1], 300), Position::Rejected(1));
        assert!(!claims.disowns(Some(2)));
    }

    #[test]
    fn encoding_is_unchanged() {
        let json =
            r#"{"chain":[{"cluster":1,"since_s":0,"is_writing":true,"is_imposed":false}],"disowned":[2]}"#;
        assert_eq!(serde_json::to_string(&succession().with_objection(1)).expect("JSON"), json);
    }
}
