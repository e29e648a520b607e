//! Applies a route's tool rules and rate limits to calls. A forbidden tool is reported as unknown.

use super::calls::CallTracker;
use super::request::read::ParsedRequest;
use super::response::errors;
use super::state::Front;
use crate::failures::{Failure, FailureReason};
use crate::routed_request::RoutedRequest;
use bytes::Bytes;
use hyper::header::HeaderValue;
use proto::id::RouteId;
use proto::wire::Caller;
use ringway_auth::metadata::RequestOrigin;
use ringway_auth::tool_access::{Access, decide_access};
use ringway_config::{Endpoint, ToolRule};
use ringway_http::client_network;
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, Calls};
use ringway_merge::MemberRequest;
use ringway_runtime::out_of_line;
use std::net::IpAddr;
use std::time::Duration;

/// Length limit of a tool's name in errors, which repeat it for each call of a batch.
const SHOWN_LEN_MAX: usize = 128;

/// Why a tool call is rejected.
enum ToolRejection {
    /// The tool is forbidden or rate-limited: the response for the caller, and its error code.
    Reply(Bytes, Option<i64>),
    /// The caller needs a token with other scopes, which this challenge names.
    NeedsScopes(HeaderValue),
}

impl Front {
    /// Checks all tools of a request before counting any call, since a batch runs whole or not at all.
    async fn check_tools(
        &self,
        parsed: &ParsedRequest,
        tracker: &CallTracker,
    ) -> Result<(), Box<(ToolRejection, Failure)>> {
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
                    return Err(Box::new((ToolRejection::NeedsScopes(challenge), failure)));
                }
                Access::Denied if self.may_be_call_of_app(parsed, tool) => {}
                Access::Denied => {
                    tracing::info!("call refused: the caller may not use this tool");
                    let message = format!("Unknown tool: {tool:.SHOWN_LEN_MAX$}");
                    let error = mcp::error_body(&parsed.calls, mcp::INVALID_PARAMS, &message, None);
                    let failure = Failure::tool_denied();
                    return Err(Box::new((ToolRejection::Reply(error, Some(mcp::INVALID_PARAMS)), failure)));
                }
            }
        }

        for (tool, limit) in limited {
            let RoutedRequest { caller, client_ip, headers, .. } = &parsed.request;
            let key = rate_limit_key(route.id, *caller, *client_ip, tool);
            let wait = out_of_line(|| self.call_limits.acquire(&key, limit)).await;
            if !wait.is_zero() {
                let errors = rate_limit_results(&parsed.calls, tool, wait, headers);
                let failure = Failure::new(
                    FailureReason::RateLimited,
                    format!("The caller has reached calls_per_minute ({limit})"),
                );
                return Err(Box::new((ToolRejection::Reply(errors, None), failure)));
            }
        }
        Ok(())
    }

    /// Returns whether a denied name may be an allowed tool without its prefix, as an MCP App sends it. The merger finds the
    /// member, and applies the rules again.
    #[cold]
    fn may_be_call_of_app(&self, parsed: &ParsedRequest, tool: &str) -> bool {
        let route = &parsed.request.route;
        let rules = route.tools.as_deref().unwrap_or_default();
        let prefixes =
            || route.members.iter().map(|member| &member.prefix).filter(|prefix| !prefix.is_empty());
        let is_granted = |name: String| {
            matches!(decide_access(rules, parsed.identity.as_deref(), &name), Access::Granted(_))
        };
        matches!(parsed.calls, Calls::One(_)) // a batch runs whole or not at all
            && !prefixes().any(|prefix| tool.starts_with(prefix.as_str()))
            && prefixes().any(|prefix| is_granted(format!("{prefix}{tool}")))
    }

    /// Returns the rule of the request's merged route that gives `tool` to the caller.
    pub(super) async fn granting_rule<'a>(
        &self,
        request: &'a MemberRequest,
        tool: &str,
    ) -> Option<&'a ToolRule> {
        let MemberRequest { merged, client_headers, principal, .. } = request;
        let rules = merged.tools.as_deref()?;
        let mut identity = None;
        if merged.auth.is_some() && rules.iter().any(ToolRule::is_conditional) {
            // Without its identity, a caller would escape the rules that deny it by name.
            identity = Some(self.auth.identify(merged, client_headers, *principal).await?);
        }
        match decide_access(rules, identity.as_deref(), tool) {
            Access::Granted(rule) => Some(rule),
            Access::NeedsScopes(_) | Access::Denied => None,
        }
    }

    /// See [`ringway_merge::Gateway::count_call`].
    pub(super) async fn count_merged_call(&self, request: &MemberRequest, tool: &str) -> Option<Bytes> {
        let limit = self.granting_rule(request, tool).await?.calls_per_minute?;
        let caller =
            if request.merged.auth.is_some() { Caller::Known(request.principal) } else { Caller::Anyone };
        let key = rate_limit_key(request.merged.id, caller, request.address, tool);
        let wait = self.call_limits.acquire(&key, limit).await;
        if wait.is_zero() {
            return None;
        }
        let calls = mcp::peek(&request.body, false).map(|message| message.calls).unwrap_or_default();
        Some(rate_limit_results(&calls, tool, wait, &request.client_headers))
    }

    /// Returns the response to a request that the rules reject, or `None` if it may run.
    pub(super) async fn enforce_tool_rules(
        &self,
        parsed: &ParsedRequest,
        tracker: &mut CallTracker,
    ) -> Option<Response> {
        let (rejection, failure) = *self.check_tools(parsed, tracker).await.err()?;
        tracker.explain(failure);
        Some(match rejection {
            ToolRejection::NeedsScopes(challenge) => errors::insufficient_scope(challenge, &parsed.calls),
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
fn rate_limit_key(route: RouteId, caller: Caller, client_ip: Option<IpAddr>, tool: &str) -> Vec<u8> {
    let caller = match caller {
        Caller::Known(principal) => principal.0.to_vec(),
        Caller::Anyone | Caller::Counted(_) => {
            client_ip.map_or_else(Vec::new, |client| client_network(client).to_string().into())
        }
    };
    let route = route.0.to_be_bytes();
    [&route[..], &(caller.len() as u64).to_be_bytes(), &caller, tool.as_bytes()].concat()
}

/// Builds the results for calls that exceed `calls_per_minute`.
fn rate_limit_results(calls: &Calls, tool: &str, wait: Duration, headers: &Headers) -> Bytes {
    tracing::info!(?wait, "call refused: calls_per_minute exceeded");
    let seconds = wait.as_secs_f64().ceil();
    let text = format!("Too many calls of {tool:.SHOWN_LEN_MAX$}. Try again in {seconds} seconds.");
    mcp::rate_limit_results(calls, &text, wait, mcp::is_modern(headers))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_separate_limits_without_a_log_context() {
        let key = |address: &str| rate_limit_key(RouteId(1), Caller::Anyone, address.parse().ok(), "tool");
        assert_ne!(key("192.0.2.1"), key("192.0.2.2"));
        assert_eq!(key("2001:db8::1"), key("2001:db8::2"));
    }
}
