//! What a session remembers between requests.

use super::{Observation, Outcome};

/// The state of a session's link to one upstream session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Link {
    /// Requests are sent.
    #[default]
    Serving,
    /// A gateway answered in the server's place. A call may have run despite such an error, so it can't be sent again.
    /// Further requests wait until a probe gets through.
    Failing,
    /// Ringway ended the idle server. The next request starts another.
    Asleep,
}

impl Link {
    /// Why a request must not be sent yet.
    pub fn obstacle(self) -> Option<Observation> {
        match self {
            Self::Serving => None,
            Self::Failing => Some(Observation::GatewayError),
            Self::Asleep => Some(Observation::Asleep),
        }
    }

    /// Records how a repair ended.
    pub fn repaired(&mut self, outcome: Outcome) {
        if *self == Self::Failing && matches!(outcome, Outcome::Intact | Outcome::Restored) {
            *self = Self::Serving;
        }
    }
}
