//! Decides what it means that a future standby rejects an owner's term.
//!
//! A claim can fail after some nodes have accepted it, for example at a claimant that was paused after its survey.

use super::survey::StateSurvey;
use proto::id::NodeName;
use proto::wire::StateVersion;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// Another node has or may have owned the state since.
    Superseded,
    /// Every later claimant has given up without writing.
    FailedClaim,
    /// A claim is in progress, or a node is silent. The holders still fence a replaced owner.
    Undecided,
}

pub(crate) fn decide(survey: &StateSurvey, owner: &NodeName, version: StateVersion) -> Rejection {
    if survey
        .all_heads()
        .any(|head| head.version.term > version.term || head.version.history > version.history)
    {
        return Rejection::Superseded;
    }
    let reports = || survey.reports.iter();
    if !survey.silent.is_empty() || reports().any(|report| report.is_open && report.node != *owner) {
        return Rejection::Undecided;
    }

    let claims = reports().filter_map(|report| report.stored.claim.as_ref());
    let have_given_up = claims.filter(|claim| claim.term > version.term).all(|claim| {
        reports()
            .any(|report| report.node == claim.by && report.store_id == claim.store_id && !report.is_damaged)
    });
    if have_given_up { Rejection::FailedClaim } else { Rejection::Superseded }
}
