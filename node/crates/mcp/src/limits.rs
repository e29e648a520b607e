//! Limits on the shape of messages (docs/configuration.md#limits).

use super::nesting::Nesting;

/// JSON nesting limit. Real arguments nest a few dozen levels; Python's and Jackson's parsers stop near this depth.
pub(crate) const DEPTH_MAX: usize = 1_000;
pub(crate) const BATCH_LEN_MAX: usize = 1_000;
/// Length limit for methods, ids, and tool and prompt names. MCP recommends at most 128 characters for a tool.
pub(crate) const NAME_LEN_MAX: usize = 1_024;
/// Limit on task ids per subscription, and on messages in a server's batch, which may include notifications.
pub(crate) const LIST_LEN_MAX: usize = 10_000;
/// Size limit for a buffered event or response from a server. rmcp's client has the same limit for events.
pub const EVENT_LEN_MAX: usize = 16 * 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum ExceededLimit {
    #[display("JSON is nested deeper than {DEPTH_MAX} levels")]
    Depth,
    #[display("the batch has more than {BATCH_LEN_MAX} messages")]
    Batch,
    #[display("a method, name or id is longer than {NAME_LEN_MAX} bytes")]
    Name,
    #[display("the subscription has more than {LIST_LEN_MAX} task ids")]
    TaskIds,
}

/// Whether the first array or object in `json` has more than `max` levels.
pub fn is_deeper_than(json: &[u8], max: usize) -> bool {
    json.len() > max && Nesting::exceeds(json, max)
}
