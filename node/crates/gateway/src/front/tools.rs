//! Applies a route's tool rules and rate limits to calls. A forbidden tool is reported as unknown.

use super::calls::CallTracker;
use super::request::read::ParsedRequest;
use super::response::errors;
use super::state::Front;
use crate::failures::{Failure, FailureReason};
use crate::routed_request::RoutedRequest;
use bytes::Bytes;
use hyper::header::HeaderValue;
use proto::wire::Caller;
use ringway_auth::metadata::RequestOrigin;
use ringway_auth::tool_access::{Access, decide_access};
use ringway_config::Endpoint;
use ringway_http::client_network;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_runtime::out_of_line;

/// Length limit of a tool's name in errors, which repeat it for each call of a batch.
const SHOWN_LEN_MAX: usize = 128;

/// Why a tool call is rejected.
enum ToolRejection {
    /// The tool is forbidden or rate-limited: the response for the caller, and its error code.
    Reply(Bytes, Option<i64>),
    /// The caller needs a token with other scopes, which this challenge names.
    NeedsScopes(Box<HeaderValue>),
}

impl Front {
    /// Checks all tools of a request before counting any call, since a batch runs whole or not at all.
    async fn check_tools(
        &self,
        parsed: &ParsedRequest,
        tracker: &CallTracker,
    ) -> Result<(), (ToolRejection, Failure)> {
        let route = &parsed.request.route;
        let identity = parsed.identity.as_deref();
        let rules = route.tools.as_deref().unwrap_or_default();
        let mut limited = Vec::new();
        for tool in tracker.tools() {
            match decide_access(rules, identity, tool) {
                Access::Granted(rule) => limited.extend(rule.calls_per_minute.map(|limit| (tool, limit))),
                Access::NeedsScopes(scopes) => {
                    tracing::info!("call refused: the caller's token lacks a scope that the tool requires");
                    let origin = RequestOrigin::from_headers(&parsed.request.headers);
                    let challenge = self.auth.scope_challenge(route, origin, identity, scopes);
                    let failure = Failure::new(
                        FailureReason::Forbidden,
                        "The token lacks a scope that the tool requires",
                    );
                    return Err((ToolRejection::NeedsScopes(Box::new(challenge)), failure));
                }
                Access::Denied => {
                    tracing::info!("call refused: the caller may not use this tool");
                    let message = format!("Unknown tool: {tool:.SHOWN_LEN_MAX$}");
                    let error = mcp::error_body(&parsed.calls, mcp::INVALID_PARAMS, &message, None);
                    let failure = Failure::new(
                        FailureReason::ToolDenied,
                        "The route's tool rules deny this tool to the caller",
                    );
                    return Err((ToolRejection::Reply(error, Some(mcp::INVALID_PARAMS)), failure));
                }
            }
        }

        for (tool, limit) in limited {
            let key = rate_limit_key(&parsed.request, tool);
            let wait = out_of_line(|| self.call_limits.acquire(&key, limit)).await;
            if !wait.is_zero() {
                tracing::info!(?wait, "call refused: calls_per_minute exceeded");
                let seconds = wait.as_secs_f64().ceil();
                let text =
                    format!("Too many calls of {tool:.SHOWN_LEN_MAX$}. Try again in {seconds} seconds.");
                let errors = mcp::rate_limit_results(
                    &parsed.calls,
                    &text,
                    wait,
                    mcp::is_modern(&parsed.request.headers),
                );
                let failure = Failure::new(
                    FailureReason::RateLimited,
                    format!("The caller has reached calls_per_minute ({limit})"),
                );
                return Err((ToolRejection::Reply(errors, None), failure));
            }
        }
        Ok(())
    }

    /// Returns the response to a request that the rules reject, or `None` if it may run.
    pub(super) async fn enforce_tool_rules(
        &self,
        parsed: &ParsedRequest,
        tracker: &mut CallTracker,
    ) -> Option<Response> {
        let (rejection, failure) = self.check_tools(parsed, tracker).await.err()?;
        tracker.explain(failure);
        Some(match rejection {
            ToolRejection::NeedsScopes(challenge) => errors::insufficient_scope(*challenge, &parsed.calls),
            ToolRejection::Reply(message, code) => {
                tracker.record_rejection(code);
                match parsed.request.endpoint() {
                    // An HTTP+SSE client never takes a POST's response as the reply.
                    Endpoint::Messages => out_of_line(|| self.put_on_stream(&parsed.request, message)).await,
                    Endpoint::Mcp | Endpoint::Sse => errors::local_reply(message),
                }
            }
        })
    }
}

/// Returns the rate limit key for a caller, route and tool. Without authentication, an IPv4 address or an IPv6 /64 is
/// one caller.
fn rate_limit_key(request: &RoutedRequest, tool: &str) -> Vec<u8> {
    let caller = match request.caller {
        Caller::Known(principal) => principal.0.to_vec(),
        Caller::Anyone | Caller::Counted(_) => {
            request.client_ip.map_or_else(Vec::new, |client| client_network(client).to_string().into())
        }
    };
    let route = request.route.id.0.to_be_bytes();
    [&route[..], &(caller.len() as u64).to_be_bytes(), &caller, tool.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::{Protocol, test_util::route};

    #[test]
    fn addresses_have_separate_limits_without_a_log_context() {
        let key = |address: &str| {
            let request = RoutedRequest::for_test(route(Protocol::Mcp, None).into());
            rate_limit_key(&RoutedRequest { client_ip: address.parse().ok(), ..request }, "tool")
        };
        assert_ne!(key("192.0.2.1"), key("192.0.2.2"));
        assert_eq!(key("2001:db8::1"), key("2001:db8::2"));
    }
}
