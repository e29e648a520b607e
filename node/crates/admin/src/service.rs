//! `GET /v1/routes`: this node's routes with their auth and rules, and their recent calls on all nodes.

use super::Admin;
use super::node_queries::GetCallsByMinute;
use super::query::has_flag;
use proto::id::RouteId;
use proto::wire::RouteCalls;
use ringway_config::{Auth, Route, ToolRule, Upstream, redacted};
use ringway_gateway::callers::authenticator::Authenticator;
use ringway_metrics::{MINUTES_MAX, current_minute};
use ringway_text::join_list;
use serde_json::{Value, json};

pub(super) async fn list_routes(admin: &Admin, query: &str) -> Value {
    let front = admin.front.load_full();
    let routes = front.routes().configured();
    let (calls, unreachable) = admin.queries.query_calls(routes.iter().map(|route| route.id).collect()).await;
    let rows = routes.iter().zip(&calls).map(|(route, calls)| {
        json!({
            "path": route.path,
            "kind": route_kind(route),
            "has_affinity": route.has_affinity(),
            "members": route.members.iter().map(|member| member.route.as_str()).collect::<Value>(),
            "auth": describe_auth(route, front.auth()),
            "rules": route.tools.as_deref().map(describe_rules),
            "last_minute": calls_json(calls),
        })
    });
    let mut rows: Vec<_> = rows.collect();
    if has_flag(query, "history") {
        add_history(admin, routes.iter().map(|route| route.id).collect(), &mut rows).await;
    }
    json!({ "routes": rows, "unreachable": unreachable })
}

/// Adds the figures of each minute of the last hour, oldest first. The last minute is still running.
async fn add_history(admin: &Admin, routes: Vec<RouteId>, rows: &mut [Value]) {
    let (answers, _silent) = admin.ask_all(GetCallsByMinute(routes)).await.into_parts();
    let now = current_minute();
    for (index, row) in rows.iter_mut().enumerate() {
        let minutes = (now.saturating_sub(MINUTES_MAX - 1)..=now).map(|minute| {
            let mut total = RouteCalls::default();
            answers
                .iter()
                .filter_map(|(_, routes)| routes.get(index)?.get(&minute))
                .for_each(|calls| total.merge(calls));
            let mut figures = calls_json(&total);
            figures["at"] = json!(u64::from(minute) * 60_000);
            figures
        });
        row["history"] = minutes.collect();
    }
}

fn route_kind(route: &Route) -> &'static str {
    match route.upstreams.first() {
        _ if !route.speaks_mcp() => "plain",
        Some(Upstream::Merged) => "merged",
        Some(Upstream::Stdio(_)) => "stdio",
        Some(Upstream::HttpSse(_)) => "sse",
        Some(Upstream::Http(_)) | None => "http",
    }
}

fn describe_auth(route: &Route, authenticator: &Authenticator) -> Option<String> {
    let keys = authenticator.api_keys(route).map_or(0, |keys| keys.snapshot().len());
    Some(match route.auth.as_deref()? {
        Auth::Header(name) => format!("header {name}"),
        Auth::Jwt(jwt) => format!("tokens of {}", redacted(&jwt.issuer)),
        Auth::ApiKeys(_, None) => format!("API keys ({keys})"),
        Auth::ApiKeys(_, Some(jwt)) => format!("API keys ({keys}) or tokens of {}", redacted(&jwt.issuer)),
    })
}

fn describe_rules(rules: &[ToolRule]) -> Vec<String> {
    rules.iter().map(describe_rule).collect()
}

fn describe_rule(rule: &ToolRule) -> String {
    let action = if rule.denies { "deny" } else { "allow" };
    let mut clauses = vec![format!("{action} {}", join_list(&rule.names))];
    clauses.extend(rule.callers.as_ref().map(|callers| format!("for {}", join_list(callers))));
    clauses.extend(rule.scopes.iter().map(|scope| format!("with scope {scope}")));
    clauses.extend(rule.claims.iter().map(|(claim, value)| format!("with {claim} = {value}")));
    clauses.extend(rule.calls_per_minute.map(|limit| format!("up to {limit}/min")));
    clauses.join(" ")
}

fn calls_json(calls: &RouteCalls) -> Value {
    let percentile_ms = |percent| calls.percentile_us(percent).map(|micros| f64::from(micros) / 1e3);
    json!({
        "calls": calls.count(),
        "errors": calls.errors,
        "refused": calls.refused,
        "p50_ms": percentile_ms(50),
        "p99_ms": percentile_ms(99),
    })
}
