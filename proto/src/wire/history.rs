//! Messages for fetching a node's log lines about one session.

use crate::id::Nonce;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Requests a node's log lines about a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetHistory {
    pub nonce: Nonce,
}

/// The latest log lines about a session, as many as fit into one response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub lines: Vec<HistoryLine>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryLine {
    /// Unix time, by the node's own clock.
    pub at_ms: u64,
    /// A flat JSON object, as in the node's log.
    pub json: Arc<str>,
}

wire_messages!(GetHistory, History);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::codec::tests::assert_golden;

    #[test]
    fn history_messages_match_golden_bytes() {
        let request = GetHistory { nonce: Nonce([7; 12]) };
        assert_golden(&request, "011e0000000c070707070707070707070707");
        let lines = vec![HistoryLine { at_ms: 7, json: "{}".into() }];
        assert_golden(&History { lines }, "011f000000050107027b7d");
    }
}
