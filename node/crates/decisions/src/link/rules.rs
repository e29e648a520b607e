//! The rules of session repair, named so that the simulator can disable each and show that it is needed.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkRule {
    /// Other addresses are probed for a session before it is given up.
    TryOthers,
    /// A failing address gets [`OUTAGE_TIMEOUT`](super::OUTAGE_TIMEOUT) to recover.
    Wait,
    /// A 404 is not assumed to come from the server.
    DoubtNotFound,
    /// A failure ends a session only if a new session can be opened.
    EndOnlyIfOpen,
    /// After a new session has opened, the old one is probed once more.
    Recheck,
    /// A rejected token does not end a session.
    KeepUnauthorized,
    /// After a gateway error, requests wait for a probe.
    ProbeAfterGatewayError,
    /// A non-idempotent request that may have run is not retried.
    NeverTwice,
    /// An address that was removed from DNS and stopped responding gets no more connections.
    Abandon,
    /// A session whose calls and pings keep failing is compared with a new session.
    CompareFailures,
    /// A request may lose one new session, whose replica may have been the next of a rollout.
    ReinitializeTwice,
    /// A rejected session counts as unknown only if a made-up session id gets the same rejection.
    CompareMadeUp,
    /// A rejection that may come and go is tested with many pings.
    RepeatPings,
    /// A rejected call is sent again only if its rejection is the server's report of an unknown session.
    MatchRejection,
}

impl LinkRule {
    pub const ALL: [Self; 14] = [
        Self::TryOthers,
        Self::Wait,
        Self::DoubtNotFound,
        Self::EndOnlyIfOpen,
        Self::Recheck,
        Self::KeepUnauthorized,
        Self::ProbeAfterGatewayError,
        Self::NeverTwice,
        Self::Abandon,
        Self::CompareFailures,
        Self::ReinitializeTwice,
        Self::CompareMadeUp,
        Self::RepeatPings,
        Self::MatchRejection,
    ];
}

/// The enforced rules. Only the simulator disables one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkRules(Option<LinkRule>);

impl LinkRules {
    pub const ALL: Self = Self(None);

    pub fn without(rule: LinkRule) -> Self {
        Self(Some(rule))
    }

    pub(super) fn enforces(self, rule: LinkRule) -> bool {
        self.0 != Some(rule)
    }
}
