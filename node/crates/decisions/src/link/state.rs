//! The state of a session's upstream link between requests.

use super::{Observation, RepairOutcome};

/// Of a run of deliberate rejections, the first four are tested, since a client may need a few attempts to renew its
/// token. Then every eighth is, so that a flood of wrong tokens costs its server 3/8 more requests.
const TESTED_AT_FIRST: u32 = 4;
const TESTED_EVERY: u32 = 8;

/// The state of a session's link to one upstream session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkState {
    /// Requests are sent normally.
    #[default]
    Serving,
    /// The latest call [failed](Observation::Failed). Requests are sent normally, since the cause is usually the call.
    Suspect,
    /// This many requests were [deliberately rejected](super::Rejection::is_deliberate) since the last served call.
    /// Requests are sent normally.
    Rejected(u32),
    /// A gateway returned an error in the server's place, or two calls in a row failed. A call may have run despite
    /// such an error and can't be retried, so further requests wait for a probe.
    Failing,
    /// Ringway stopped the idle server. The next request starts a new one.
    Asleep,
}

impl LinkState {
    /// Returns the reason why requests must wait for a repair, if any.
    pub fn blocked_by(self) -> Option<Observation> {
        match self {
            Self::Serving | Self::Suspect | Self::Rejected(_) => None,
            Self::Failing => Some(Observation::GatewayError),
            Self::Asleep => Some(Observation::Asleep),
        }
    }

    /// Returns whether a served call would change the state.
    pub fn is_in_doubt(self) -> bool {
        matches!(self, Self::Suspect | Self::Rejected(_))
    }

    pub fn on_served_call(&mut self) {
        if self.is_in_doubt() {
            *self = Self::Serving;
        }
    }

    /// Records a call that has failed, or that its client has given up.
    pub fn on_failed_call(&mut self) {
        *self = match self {
            Self::Serving | Self::Rejected(_) => Self::Suspect,
            Self::Suspect | Self::Failing => Self::Failing,
            Self::Asleep => Self::Asleep,
        };
    }

    /// Records a deliberate rejection, and returns whether a repair should test it.
    pub(super) fn on_deliberate_rejection(&mut self) -> bool {
        let earlier = match *self {
            Self::Serving | Self::Suspect => 0,
            Self::Rejected(count) => count,
            Self::Failing | Self::Asleep => return true, // a repair is due anyway
        };
        if earlier < TESTED_AT_FIRST {
            // The repair counts it, so that all concurrent requests of a lost session wait for the same repair.
            *self = Self::Rejected(earlier);
            return true;
        }
        let count = earlier.wrapping_add(1);
        *self = Self::Rejected(count);
        count.is_multiple_of(TESTED_EVERY)
    }

    pub fn on_repair(&mut self, outcome: RepairOutcome) {
        if *self == Self::Failing && matches!(outcome, RepairOutcome::Intact | RepairOutcome::Restored) {
            *self = Self::Serving;
        } else if let Self::Rejected(count @ ..TESTED_AT_FIRST) = self {
            *count += 1;
        }
    }
}
