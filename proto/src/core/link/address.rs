//! Whether an address accepts connections, and whether it still belongs to its upstream.

use super::{Observation, PATIENCE, Rule, Rules};
use crate::wire::Ms;

/// Failures further apart than this are separate outages: the address may have worked in between.
const GAP_MAX: Ms = 2_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Address {
    listing: Listing,
    outage: Option<Outage>,
    rules: Rules,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Listing {
    /// DNS lists the address, or the configuration names it.
    #[default]
    Listed,
    /// DNS dropped the address. It serves its sessions for as long as it accepts connections.
    Unlisted { since: Ms },
    /// The address gets no connection until DNS lists it again.
    Abandoned,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Outage {
    since: Ms,
    until: Ms,
    was_silent: bool,
}

impl Address {
    pub fn new(rules: Rules) -> Self {
        Self { rules, ..Self::default() }
    }

    pub fn is_listed(&self) -> bool {
        self.listing == Listing::Listed
    }

    pub fn is_abandoned(&self) -> bool {
        self.listing == Listing::Abandoned
    }

    /// When DNS dropped an address that has to be watched for its first failure.
    pub fn unlisted_since(&self) -> Option<Ms> {
        match self.listing {
            Listing::Unlisted { since } => Some(since),
            Listing::Listed | Listing::Abandoned => None,
        }
    }

    /// Records an answer of DNS.
    pub fn set_listed(&mut self, is_listed: bool, now: Ms) {
        match self.listing {
            _ if is_listed => self.listing = Listing::Listed,
            Listing::Listed => self.listing = Listing::Unlisted { since: now },
            Listing::Unlisted { .. } | Listing::Abandoned => {}
        }
    }

    pub fn connected(&mut self) {
        self.outage = None;
    }

    /// Records an attempt to connect that was refused or timed out.
    pub fn failed(&mut self, began: Ms, now: Ms, was_silent: bool) {
        let ongoing = self.outage.filter(|outage| began <= outage.until + GAP_MAX);
        self.outage =
            Some(Outage { since: ongoing.map_or(began, |outage| outage.since), until: now, was_silent });
        if !self.is_listed() && self.rules.has(Rule::Abandon) {
            self.listing = Listing::Abandoned;
        }
    }

    /// What an attempt to connect that has just failed means for a session.
    pub fn failure(&self) -> Observation {
        match self.outage {
            _ if self.is_abandoned() => Observation::LeftDns,
            Some(outage) if outage.until.saturating_sub(outage.since) >= PATIENCE => Observation::Down,
            Some(Outage { was_silent: true, .. }) => Observation::Silent,
            Some(_) | None => Observation::Refused,
        }
    }
}
