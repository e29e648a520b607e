//! Builds the result of `initialize` from that of `server/discover`.

use super::link::{CallContext, CallError, INVALID, result_of};
use super::session::{Session, TASKS};
use crate::pipe::{ClientRequestInfo, OpenPipeError};
use hyper::StatusCode;
use proto::wire::{Reason, Refusal};
use ringway_mcp::{self as mcp, FIRST_MODERN_REVISION, INTERNAL_ERROR, Method, RawObject};
use ringway_runtime::MutexExt;
use serde_json::Value;
use tokio::sync::oneshot;

/// Extensions that a client can use only without a session.
const HIDDEN_EXTENSIONS: [&str; 2] = [TASKS, "io.modelcontextprotocol/events"];

/// Returns the result for the client. A server that does not speak 2026-07-28 yields an empty response with status 400.
pub(super) async fn discover(
    session: &Session,
    initialize: &[u8],
) -> Result<RawObject<'static>, OpenPipeError> {
    let (auth_failure, mut challenge) = oneshot::channel();
    let origin =
        ClientRequestInfo { headers: session.headers.locked().clone(), auth_failure: Some(auth_failure) };
    let mut context = CallContext { origin: Some(origin), ..CallContext::default() };
    let response = session.request(Method::Discover, &RawObject::default(), &mut context).await;
    if let Ok(challenge) = challenge.try_recv() {
        return Err(OpenPipeError::Response(challenge));
    }
    match response.as_deref().map_err(|refusal| CallError::from(*refusal)).and_then(result_of) {
        Ok(found) if is_supported(&found) => {
            // In a session, servers send all log messages until the client sets a level.
            *session.log_level.locked() = found.object("capabilities").raw("logging").map(|_| "debug");
            Ok(initialize_result(&found, initialize))
        }
        Err(error) if error.code() == Some(INTERNAL_ERROR) => Err(INVALID.into()),
        Err(CallError::Undelivered(refusal)) if !is_rejection(refusal) => Err(refusal.into()),
        Ok(_) | Err(_) => Err(OpenPipeError::Response(mcp::json_with_status(StatusCode::BAD_REQUEST, ""))),
    }
}

fn is_supported(found: &RawObject<'_>) -> bool {
    let versions: Vec<String> = found.get("supportedVersions").unwrap_or_default();
    versions.iter().any(|version| version == FIRST_MODERN_REVISION)
}

fn is_rejection(refusal: Refusal) -> bool {
    matches!(refusal, Refusal::Undelivered { reason: Reason::UpstreamStatus(400 | 404 | 405 | 422), .. })
}

fn initialize_result(found: &RawObject<'_>, initialize: &[u8]) -> RawObject<'static> {
    let offered = found.object("capabilities");
    let extensions = offered.object("extensions").without(|key| HIDDEN_EXTENSIONS.contains(&key));
    let mut capabilities = offered.clone().without(|key| matches!(key, "tasks" | "extensions"));
    if !extensions.is_empty() {
        capabilities = capabilities.with("extensions", extensions);
    }

    let meta = found.object("_meta");
    let unnamed = mcp::own_info().to_string();
    let greeting = RawObject::of("protocolVersion", Value::from(mcp::accepted_revision(initialize)))
        .with("capabilities", capabilities)
        .with("serverInfo", meta.raw("io.modelcontextprotocol/serverInfo").unwrap_or(&unnamed));
    match found.raw("instructions") {
        Some(instructions) => greeting.with("instructions", instructions),
        None => greeting,
    }
}
