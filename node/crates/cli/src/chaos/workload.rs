//! The user's calls, and their trial before the faults.

use super::expectation::{Expectation, Sample};
use crate::connector::{McpClient, with_timeout};
use crate::runtime::random_hex;
use crate::survey::Listing;
use crate::tool_call::ToolCall;
use ringway_client::{Error, is_refusal, result_text};
use ringway_mcp::RETRY_AFTER_META;
use serde_json::Value;
use std::time::Duration;

const ID_PLACEHOLDER: &str = "{id}";

/// What the sessions of one route do, besides listing and pinging.
pub(super) struct Workload {
    pub(super) listing: Listing,
    pub(super) write: Option<ToolCall>,
    /// The read call, and the expectation of a new session.
    pub(super) read: Option<(ToolCall, Expectation)>,
}

/// Returns an id that no other run or call has.
pub(super) fn new_id() -> String {
    let random = || random_hex().expect("the system has provided random numbers before");
    format!("chaos{}{}", random(), random())
}

/// Makes a call with `id` in its arguments, and returns the result's text and structured content.
pub(super) async fn invoke(client: &mut McpClient, call: &ToolCall, id: &str) -> Result<String, Error> {
    let arguments = call.arguments.to_string().replace(ID_PLACEHOLDER, id);
    let arguments: Value =
        serde_json::from_str(&arguments).map_err(|error| Error::Invalid(error.to_string()))?;
    let result = client.call_tool(&call.tool, &arguments).await?;
    let text = result_text(&result);
    match result.get("structuredContent") {
        _ if result["_meta"][RETRY_AFTER_META].is_number() => Err(Error::RateLimited(text)),
        _ if is_refusal(&result) => Err(Error::Refused(text)),
        _ if result["isError"] == true => Err(Error::Tool(text)),
        Some(structured) if text.trim().parse::<i64>().is_err() => Ok(format!("{text}\n{structured}")),
        _ => Ok(text),
    }
}

/// Like [`invoke`], but repeats a refused call. In a running cluster, the caller's server may have been replaced before
/// the test began.
pub(super) async fn try_call(client: &mut McpClient, call: &ToolCall, id: &str) -> Result<String, Error> {
    match invoke(client, call, id).await {
        Err(Error::Refused(_)) => invoke(client, call, id).await,
        result => result,
    }
}

/// Like [`try_call`], but returns `None` if the server reports an error, as many do for missing data.
pub(super) async fn try_read(
    client: &mut McpClient,
    read: &ToolCall,
    id: &str,
) -> Result<Option<String>, Error> {
    match try_call(client, read, id).await {
        Err(error) if is_from_server(&error) => Ok(None),
        result => result.map(Some),
    }
}

pub(super) fn is_from_server(error: &Error) -> bool {
    matches!(error, Error::Tool(_) | Error::Rpc(_)) && error.gateway_reason().is_none()
}

/// Writes twice, and reads before and after.
pub(super) async fn sample(
    client: &mut McpClient,
    write: &ToolCall,
    read: &ToolCall,
    timeout: Duration,
) -> Result<Sample, Error> {
    let ids = [new_id(), new_id()];
    let before = with_timeout(timeout, try_read(client, read, &ids[1])).await?;
    for id in &ids {
        with_timeout(timeout, invoke(client, write, id)).await?;
    }
    let after = with_timeout(timeout, invoke(client, read, &ids[1])).await?;
    let repeated = with_timeout(timeout, invoke(client, read, &ids[1])).await?;
    Ok(Sample {
        ids,
        is_lookup: read.arguments.to_string().contains(ID_PLACEHOLDER),
        before,
        after,
        repeated,
    })
}
