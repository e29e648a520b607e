//! The messages with which a node finds out whether it can discard removed routes.

use crate::id::RouteId;
use serde::{Deserialize, Serialize};

/// Asks which of the routes are not configured at the receiver, and have no sessions there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindUnusedRoutes {
    pub routes: Vec<RouteId>,
    /// The digest of the sender's verdicts. With other verdicts, sessions may be on their way between nodes.
    pub digest: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnusedRoutes {
    pub routes: Vec<RouteId>,
}

wire_messages!(FindUnusedRoutes, UnusedRoutes);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::codec::tests::assert_golden;

    #[test]
    fn messages_match_golden_bytes() {
        assert_golden(&FindUnusedRoutes { routes: vec![RouteId(7)], digest: 9 }, "013300000003010709");
        assert_golden(&UnusedRoutes { routes: vec![RouteId(7)] }, "0134000000020107");
    }
}
