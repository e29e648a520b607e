//! Finds the tool lists that clients refuse. Their users fail without a request that fails.

use super::{Failure, FailureReason};
use ringway_mcp::{split_events, value_at};
use std::cell::Cell;
use xxhash_rust::xxh3::xxh3_64;

const REMEMBERED_MAX: usize = 64;

thread_local! {
    /// The hashes of valid lists, since a server repeats its list for every client.
    ///
    /// This only caches a pure function, so no result depends on who shares it. Each core has its own, and needs no lock.
    static VALID: [Cell<u64>; REMEMBERED_MAX] = const { [const { Cell::new(0) }; REMEMBERED_MAX] };
}

/// Checks the complete messages in a chunk of a response to `tools/list`.
pub(crate) fn check(chunk: &[u8]) -> Option<Failure> {
    let invalid = if chunk.trim_ascii_start().starts_with(b"{") {
        find_invalid_tool(chunk)
    } else {
        split_events(chunk).find_map(|event| find_invalid_tool(&event.data))
    }?;
    Some(Failure::new(FailureReason::ServerError, format!("Clients refuse a list with {invalid}")))
}

fn find_invalid_tool(message: &[u8]) -> Option<String> {
    let hash = xxh3_64(value_at(message, &["result"])?.as_bytes());
    VALID.with(|valid| {
        let slot = &valid[hash as usize % REMEMBERED_MAX];
        if slot.get() == hash {
            return None;
        }
        let invalid = ringway_merge::find_invalid_tool(message);
        if invalid.is_none() {
            slot.set(hash);
        }
        invalid
    })
}

#[test]
fn tool_needs_an_object_schema() {
    for (schema, is_refused) in [(r#"{"type":"object"}"#, false), ("null", true), ("{}", true)] {
        let list = format!(r#"{{"id":1,"result":{{"tools":[{{"name":"t","inputSchema":{schema}}}]}}}}"#);
        assert_eq!(check(list.as_bytes()).is_some(), is_refused, "{list}");
        assert_eq!(check(format!("data: {list}\n\n").as_bytes()).is_some(), is_refused, "{list}");
        assert!(check(&list.as_bytes()[..40]).is_none());
    }
}
