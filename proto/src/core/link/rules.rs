//! The rules of this module by name, so that the simulator can show that each one is needed.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Other addresses are asked for a session before it is given up.
    TryOthers,
    /// A failing way gets [`PATIENCE`](super::PATIENCE) to recover.
    Wait,
    /// A 404 without a reason is not the server's word.
    DoubtNotFound,
    /// A session ends for a failure only while a new session could be opened.
    EndOnlyIfOpen,
    /// After a new session has opened, the old one is probed once more.
    Recheck,
    /// A refused token does not end a session.
    KeepUnauthorized,
    /// After a gateway error, requests wait for a probe.
    ProbeAfterGatewayError,
    /// An unsafe request that may have run is not sent again.
    NeverTwice,
    /// An address that left DNS and stopped answering gets no connection.
    Abandon,
}

impl Rule {
    pub const ALL: [Self; 9] = [
        Self::TryOthers,
        Self::Wait,
        Self::DoubtNotFound,
        Self::EndOnlyIfOpen,
        Self::Recheck,
        Self::KeepUnauthorized,
        Self::ProbeAfterGatewayError,
        Self::NeverTwice,
        Self::Abandon,
    ];
}

/// The rules in force. A node always uses all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rules(Option<Rule>);

impl Rules {
    pub const ALL: Self = Self(None);

    pub fn without(rule: Rule) -> Self {
        Self(Some(rule))
    }

    pub(super) fn has(self, rule: Rule) -> bool {
        self.0 != Some(rule)
    }
}
