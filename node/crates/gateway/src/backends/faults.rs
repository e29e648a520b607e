//! Recognizes responses which show that a server is broken or misconfigured for every client.
//!
//! Clients get these responses unchanged, so a fault only marks the replica as failing, and new work avoids it. A response that the
//! client may have caused proves nothing, and leaves that state as it is.

use super::results::{read_error, reply_to};
use crate::routed_request::RoutedRequest;
use hyper::{StatusCode, header};
use proto::wire::Refusal;
use ringway_config::{Endpoint, Route};
use ringway_http::headers::Headers;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, BodyFormat, ResponseOutcome};
use ringway_runtime::out_of_line;
use ringway_upstream::Replica;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    NoEndpoint(StatusCode),
    Redirect,
    HostRejected,
    NotMcp,
    CredentialsRejected,
    ServerError(StatusCode),
    /// A valid `initialize` got a JSON-RPC error with this code.
    InitializeFailed(i64),
}

/// Returns whether `target` is the route's MCP endpoint. A client may also ask for any path below it.
pub(super) fn is_endpoint(route: &Route, target: &str) -> bool {
    let path = target.split_once('?').map_or(target, |(path, _)| path);
    route.endpoint(path) == Some(Endpoint::Mcp)
}

/// Records the response to the `initialize` in `request`. `first_data` is the start of the response's body.
pub(super) fn record_initialize(
    route: &Route,
    replica: &Replica,
    headers: &Headers,
    request: &[u8],
    response: &Response,
    first_data: &[u8],
) {
    // The client has chosen the path, at which there may be a web page or nothing.
    if route.covers_below
        && outcome(response, first_data) != Some(ResponseOutcome::Success)
        && response.status() != StatusCode::MISDIRECTED_REQUEST
    {
        return;
    }
    let is_readable = response.body().as_full().is_some() && !mcp::is_compressed(response.headers());
    let may_be_resumed = mcp::is_event_stream(response.headers()) && !first_data.is_empty();
    let fault = match (response.status(), outcome(response, first_data)) {
        (_, Some(ResponseOutcome::Error(Some(code))))
            if !mcp::is_server_fault(code) || !is_valid_initialize(request) =>
        {
            return;
        }
        (status @ (StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED), _) => {
            Some(Fault::NoEndpoint(status))
        }
        (StatusCode::OK, Some(ResponseOutcome::Error(Some(code)))) => Some(Fault::InitializeFailed(code)),
        (StatusCode::OK, None) if is_readable && !may_be_resumed => Some(Fault::NotMcp),
        _ => fault_in_head(replica, response),
    };
    record(replica, headers, response, fault);
}

/// Returns whether a response to `initialize` is certainly not a result.
pub(super) fn is_refusal(response: &Response, first_data: &[u8]) -> bool {
    !response.status().is_success()
        || is_html(response)
        || matches!(outcome(response, first_data), Some(ResponseOutcome::Error(_)))
}

fn is_html(response: &Response) -> bool {
    let media_type = response.headers().get("content-type");
    media_type.is_some_and(|value| value.as_bytes().starts_with(b"text/html"))
}

/// Records the response to a POST without a session.
pub(super) async fn record_sessionless(
    replica: &Replica,
    request: &RoutedRequest,
    mut response: Response,
) -> Result<Response, Refusal> {
    if response.status().is_server_error()
        && let RequestBody::Buffered(body) = &request.body
    {
        let text;
        (response, text) = out_of_line(|| read_error(response)).await?;
        if !is_server_error(body, response.status(), &text) {
            return Ok(response);
        }
    }
    record(replica, &request.headers, &response, fault_in_head(replica, &response));
    Ok(response)
}

/// Returns whether a response blames the server. Some servers send every JSON-RPC error with status 500, even for a
/// forbidden tool.
pub(crate) fn is_server_error(request: &[u8], status: StatusCode, text: &[u8]) -> bool {
    status.is_server_error() && reply_to(request, text).is_none_or(|reply| reply.get("error").is_none())
}

/// Returns the client's token if it may have caused `status`. The TypeScript SDK responds with 500 if a verifier throws.
pub(super) fn suspect_token<'a>(
    replica: &Replica,
    request: &'a Headers,
    status: StatusCode,
) -> Option<&'a [u8]> {
    if status != StatusCode::INTERNAL_SERVER_ERROR
        || !replica.upstream.server()?.settings.passes_authorization
    {
        return None;
    }
    Some(request.get(header::AUTHORIZATION)?.as_bytes())
}

/// Records a [server error](is_server_error). That is a fault, unless only one client's token has got such errors.
pub(crate) fn record_server_error(replica: &Replica, request: &Headers, status: StatusCode, what: String) {
    replica.record_error(what);
    if suspect_token(replica, request, status).is_none_or(|token| replica.record_failed_token(xxh3_64(token)))
    {
        replica.set_faulty(true);
    }
}

fn fault_in_head(replica: &Replica, response: &Response) -> Option<Fault> {
    let settings = &replica.upstream.server()?.settings;
    // A caller's own token says nothing about the other callers.
    let sends_credentials = || {
        settings.headers.iter().any(|(name, value)| name == header::AUTHORIZATION && !value.is_per_request())
    };
    match response.status() {
        StatusCode::OK if is_html(response) => Some(Fault::NotMcp),
        StatusCode::UNAUTHORIZED if sends_credentials() => Some(Fault::CredentialsRejected),
        StatusCode::MISDIRECTED_REQUEST => Some(Fault::HostRejected),
        status if status.is_redirection() => Some(Fault::Redirect),
        status if status.is_server_error() => Some(Fault::ServerError(status)),
        _ => None,
    }
}

fn no_endpoint_remedy(replica: &Replica) -> &'static str {
    if matches!(&replica.upstream, ringway_config::Upstream::Http(server) if server.url.ends_in_sse()) {
        "for an HTTP+SSE server, write a [[route]] with transport = \"sse\" in the --config file"
    } else {
        "if this lasts, check the path in the route's upstream"
    }
}

fn host_remedy(replica: &Replica) -> &'static str {
    let mut headers = replica.upstream.server().into_iter().flat_map(|server| server.settings.headers.iter());
    if headers.any(|(name, _)| name == header::HOST) {
        "correct Host in the route's `headers`, or add that name to the server's allowed hosts"
    } else {
        "add the upstream's name to the server's allowed hosts, or set headers = { Host = \"localhost:PORT\" } on the route"
    }
}

fn record(replica: &Replica, request: &Headers, response: &Response, fault: Option<Fault>) {
    let Some(fault) = fault else {
        if response.status().is_success() {
            replica.set_faulty(false);
        }
        return;
    };

    match fault {
        Fault::NoEndpoint(status) => replica.diagnose(
            &format!("it answered initialize with {}", status.as_u16()),
            no_endpoint_remedy(replica),
        ),
        Fault::Redirect => {} // every redirect is diagnosed when it arrives
        Fault::HostRejected => replica.diagnose("it rejects the Host header with 421", host_remedy(replica)),
        Fault::NotMcp => replica.diagnose("its response is not an MCP message", "check the route's upstream"),
        Fault::CredentialsRejected => {
            replica.diagnose("it answered with 401", "check the Authorization in the route's `headers`");
        }
        Fault::ServerError(status) => {
            let what = format!("it answered a request with {status}");
            return record_server_error(replica, request, status, what);
        }
        // The server's message may quote a secret.
        Fault::InitializeFailed(code) => replica.diagnose(
            &format!("it answered initialize with error {code}"),
            "see the server's log, or the message that its clients get",
        ),
    }
    replica.set_faulty(true);
}

pub(super) fn outcome(response: &Response, first_data: &[u8]) -> Option<ResponseOutcome> {
    let mut found = None;
    let mut summarizer = mcp::Summarizer::new(BodyFormat::from_headers(response.headers()));
    summarizer.feed(first_data, |message| found = found.or(message.outcome()));
    found
}

/// Returns whether the required parameters are present. The TypeScript SDK reports missing ones as an internal error.
pub(super) fn is_valid_initialize(request: &[u8]) -> bool {
    let request: Value = serde_json::from_slice(request).unwrap_or_default();
    let params = &request["params"];
    let texts = [&params["protocolVersion"], &params["clientInfo"]["name"], &params["clientInfo"]["version"]];
    params["capabilities"].is_object() && texts.into_iter().all(Value::is_string)
}
