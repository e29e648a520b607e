//! Decides whether an owner may continue in a new [tenure](super::standing), before which it may have been replaced.

use super::survey::{HolderReport, StartingPoint, StateSurvey};
use proto::id::NodeName;
use proto::wire::StateVersion;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Continuation {
    Confirmed,
    /// The state has a later owner, or needs a new claim that reports a loss.
    Fenced,
    /// These nodes may know of a later owner.
    WaitFor(Vec<NodeName>),
}

/// Decides for the `owner` of `version`, whose last write went to `holders`.
pub(crate) fn decide(
    survey: &StateSurvey,
    owner: &NodeName,
    version: StateVersion,
    holders: &[NodeName],
    is_forgotten: impl Fn(&NodeName) -> bool,
) -> Continuation {
    let reports = || survey.reports.iter();
    if survey.term() > version.term {
        return Continuation::Fenced;
    }

    // A slow disk may still be storing a rival's claim, which would fence the next save.
    let is_rival = |report: &&HolderReport| report.is_open && report.node != *owner;
    let rivals: Vec<_> = reports().filter(is_rival).map(|report| report.node.clone()).collect();
    if holders.iter().all(|name| reports().any(|report| report.node == *name)) {
        return if rivals.is_empty() { Continuation::Confirmed } else { Continuation::WaitFor(rivals) };
    }

    // The missing holder may be the only one that has accepted a claim. So no live node may be a claimant, and the
    // reports must prove, as for a new owner, that no dead claimant has saved anything.
    let possible_claimants: Vec<_> = rivals.iter().chain(&survey.silent).cloned().collect();
    match survey.decide(None, is_forgotten) {
        _ if survey.newest().is_some_and(|head| head.version.history > version.history) => {
            Continuation::Fenced
        }
        _ if !possible_claimants.is_empty() => Continuation::WaitFor(possible_claimants),
        StartingPoint::WaitFor(nodes) => Continuation::WaitFor(nodes),
        StartingPoint::From { may_have_lost: false, .. } => Continuation::Confirmed,
        StartingPoint::From { may_have_lost: true, .. } | StartingPoint::Damaged => Continuation::Fenced,
    }
}
