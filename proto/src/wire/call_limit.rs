//! Messages for cluster-wide rate limits. The calls of one caller to one tool are counted at their key's owner on the
//! ring.

use serde::{Deserialize, Serialize};

/// Requests permission for one call, and counts it if granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireCall {
    /// The ring position that identifies the caller and the tool.
    pub key: u64,
    pub per_minute: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireCallResponse {
    /// How long the call must wait; 0 if it may run now.
    pub wait_ms: u32,
}

/// Copies counts to their new owner after a ring change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreCallCounts {
    pub counts: Vec<CallCount>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallCount {
    /// The same key as in [`AcquireCall`].
    pub key: u64,
    /// The time until the whole allowance is available again, in microseconds.
    pub refill_us: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallCountsStored {}

wire_messages!(StoreCallCounts, CallCountsStored, AcquireCall, AcquireCallResponse);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::codec::tests::assert_golden;

    #[test]
    fn call_limit_messages_match_golden_bytes() {
        let request = AcquireCall { key: 0x0102_0304_0506_0708, per_minute: 30 };
        assert_golden(&request, "011c0000000afd08070605040302011e");
        assert_golden(&AcquireCallResponse { wait_ms: 300 }, "011d00000003fb2c01");
        let counts = vec![CallCount { key: 7, refill_us: 300 }];
        assert_golden(&StoreCallCounts { counts }, "0125000000050107fb2c01");
        assert_golden(&CallCountsStored {}, "012600000000");
    }
}
