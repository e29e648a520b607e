//! `POST /v1/retired` takes a server out of service in the whole cluster, `DELETE /v1/retired` puts it back.

use super::Admin;
use super::respond::{error_response, ok_response};
use super::upstreams::Listing;
use crate::timers::{RETIREMENT_POLL_INTERVAL, RETIREMENT_SPREAD_MAX};
use http_body_util::{BodyExt, Limited};
use hyper::StatusCode;
use proto::id::NodeName;
use proto::wire::{ReplicaReport, ReplicaState};
use ringway_config as config;
use ringway_gateway::backends::RetiredUpstream;
use ringway_gateway::cluster_queries::replica_users::ListReplicaUsers;
use ringway_gateway::events::Event;
use ringway_http::request::IncomingBody;
use ringway_http::response::Response;
use ringway_lifecycle::membership::retired_upstreams::TooManyRetired;
use ringway_os::clock;
use ringway_text::join_list;
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use tokio::time::{sleep, timeout};

const BODY_LEN_MAX: usize = 4_096;

/// The upstream to retire or restore.
#[derive(Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetireTarget {
    /// The upstream's URL, as configured or as nodes display it.
    upstream: String,
    /// One of the addresses that the URL's host resolves to; `None` means all.
    #[serde(default)]
    address: Option<SocketAddr>,
    /// The time after which the remaining users move.
    #[serde(default)]
    deadline_s: Option<u32>,
}

pub(super) async fn retire(admin: &Admin, body: IncomingBody) -> Response {
    let body = Limited::new(body, BODY_LEN_MAX).collect().await.map(|body| body.to_bytes());
    let Some(RetireTarget { upstream, address, deadline_s }) =
        body.ok().and_then(|body| serde_json::from_slice(&body).ok())
    else {
        let message = "expected an upstream, and optionally one of its addresses and a deadline: \
                    {\"upstream\": \"http://mcp.example/mcp\", \"address\": \"10.0.0.7:80\", \"deadline_s\": 600}";
        return error_response(StatusCode::BAD_REQUEST, message);
    };
    let upstream = config::redacted(&upstream);
    let Listing { upstreams, users, unreachable } =
        Listing::new(admin, true, ListReplicaUsers { with_sessions: true }).await;
    let known: Vec<_> = upstreams.into_iter().map(|upstream| upstream.all).collect();
    let sessions = match count_sessions_at(&known, &upstream, address) {
        Ok(sessions) => sessions,
        Err(why) => {
            return error_response(
                StatusCode::NOT_FOUND,
                &format!("{why}{}", unreachable_note(&unreachable)),
            );
        }
    };
    let at_target = users
        .replicas
        .iter()
        .filter(|((_, url, at), _)| **url == *upstream && (address.is_none() || *at == address));
    let callers: u32 = at_target.map(|(_, users)| users.callers()).sum();

    let deadline_ms = deadline_s.map(|seconds| clock::coarse_unix_ms() + u64::from(seconds) * 1_000);
    let entry = RetiredUpstream { url: upstream.as_str().into(), address, deadline_ms };
    if let Err(TooManyRetired) = announce(admin, entry).await {
        let message = "too many upstreams are retired: undo the retirements of those that have stopped";
        return error_response(StatusCode::CONFLICT, message);
    }
    let answer = json!({
        "retired": upstream,
        "address": address,
        "sessions": sessions,
        "callers": callers,
        // These nodes did not respond. They will still retire the upstream, unless their version lacks the feature.
        "unreachable": unreachable,
    });
    ok_response(&answer)
}

/// Announces a retirement, and waits until the nodes have it. Only then follows its deadline, because a node without the
/// retirement would send a user who has to leave back.
async fn announce(admin: &Admin, entry: RetiredUpstream) -> Result<(), TooManyRetired> {
    if admin.retired.retire(RetiredUpstream { deadline_ms: None, ..entry.clone() })? {
        admin.events.emit(Event::UpstreamRetired { upstream: entry.url.to_string(), address: entry.address });
    }
    let _ = timeout(RETIREMENT_SPREAD_MAX, wait_until_retired(admin, &entry)).await;
    if entry.deadline_ms.is_some() {
        admin.retired.retire(entry)?;
    }
    Ok(())
}

async fn wait_until_retired(admin: &Admin, entry: &RetiredUpstream) {
    let is_in_service = |replica: &ReplicaReport| {
        let is_target =
            replica.upstream == entry.url && (entry.address.is_none() || replica.address == entry.address);
        is_target && replica.state != ReplicaState::Retired
    };
    while admin.queries.query_upstreams().await.0.iter().any(|upstream| is_in_service(&upstream.all)) {
        sleep(RETIREMENT_POLL_INTERVAL).await;
    }
}

/// Returns the number of sessions at the upstream, or why it can't be retired.
fn count_sessions_at(
    known: &[ReplicaReport],
    upstream: &str,
    address: Option<SocketAddr>,
) -> Result<u32, UnknownTarget> {
    let servers = known.iter().filter(|replica| !replica.upstream.ends_with("(stdio)"));
    let replicas: Vec<_> = servers.clone().filter(|replica| &*replica.upstream == upstream).collect();
    if replicas.is_empty() {
        let known = servers.map(|replica| replica.upstream.to_string()).collect();
        return Err(UnknownTarget::Upstream { upstream: upstream.to_owned(), known });
    }

    let selected: Vec<_> =
        replicas.iter().filter(|replica| address.is_none() || replica.address == address).collect();
    if selected.is_empty() {
        let known = replicas.iter().filter_map(|replica| Some(replica.address?.to_string())).collect();
        return Err(UnknownTarget::Address { upstream: upstream.to_owned(), known });
    }
    Ok(selected.iter().map(|replica| replica.sessions).sum())
}

/// The part of a [`RetireTarget`] that no node has, with the `known` alternatives.
#[derive(Debug, PartialEq, Eq)]
enum UnknownTarget {
    Upstream { upstream: String, known: BTreeSet<String> },
    Address { upstream: String, known: BTreeSet<String> },
}

impl fmt::Display for UnknownTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Upstream { upstream, known } if known.is_empty() => {
                write!(f, "no node has the upstream {upstream}; there are: none that could be retired")
            }
            Self::Upstream { upstream, known } => {
                write!(f, "no node has the upstream {upstream}; there are: {}", join_list(known))
            }
            Self::Address { upstream, known } if known.is_empty() => {
                write!(f, "{upstream} has a single address: omit the address")
            }
            Self::Address { upstream, known } => {
                write!(f, "{upstream} has no such address; it has: {}", join_list(known))
            }
        }
    }
}

fn unreachable_note(unreachable: &BTreeSet<NodeName>) -> String {
    let names: Vec<_> = unreachable.iter().map(NodeName::as_str).collect();
    if names.is_empty() { String::new() } else { format!(" (no answer from {})", names.join(", ")) }
}

/// Parses `upstream=URL&address=IP:PORT`.
pub fn parse_restore_query(query: &str) -> Option<RetireTarget> {
    let (mut upstream, mut address) = (None, None);
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        match &*key {
            "upstream" => upstream = Some(value.into_owned()),
            "address" => address = Some(value.parse().ok()?),
            _ => return None,
        }
    }
    Some(RetireTarget { upstream: upstream?, address, deadline_s: None })
}

pub(super) fn restore(admin: &Admin, target: Option<RetireTarget>) -> Response {
    let Some(RetireTarget { upstream, address, .. }) = target else {
        return error_response(
            StatusCode::BAD_REQUEST,
            "expected ?upstream=URL, and optionally &address=IP:PORT",
        );
    };

    let upstream = config::redacted(&upstream);
    if !admin.retired.restore(&upstream, address) {
        let all = admin.retired.snapshot().into_iter().map(|entry| match entry.address {
            Some(address) => format!("{} at {address}", entry.url),
            None => entry.url.to_string(),
        });
        let all = all.collect::<Vec<_>>().join(", ");
        let all = if all.is_empty() { "nothing" } else { &all };
        let address_note = address.map_or_else(String::new, |address| format!(" at {address}"));
        return error_response(
            StatusCode::NOT_FOUND,
            &format!("{upstream}{address_note} is not retired; currently retired: {all}"),
        );
    }
    let answer = json!({ "restored": upstream, "address": address });
    admin.events.emit(Event::UpstreamRestored { upstream, address });
    ok_response(&answer)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::wire::ReplicaState;

    #[test]
    fn error_lists_known_upstreams() {
        let report = |upstream: &str, last: Option<u8>| ReplicaReport {
            route: "/mcp".into(),
            upstream: upstream.into(),
            address: last.map(|last| ([10, 0, 0, last], 80).into()),
            state: ReplicaState::Up,
            sessions: 2,
            last_error: None,
        };
        let known = [
            report("http://one/", None),
            report("http://two/", Some(1)),
            report("http://two/", Some(2)),
            report("npx (stdio)", None),
        ];
        let addr = |last| Some(SocketAddr::from(([10, 0, 0, last], 80)));
        assert_eq!(count_sessions_at(&known, "http://one/", None), Ok(2));
        assert_eq!(count_sessions_at(&known, "http://two/", None), Ok(4));
        assert_eq!(count_sessions_at(&known, "http://two/", addr(2)), Ok(2));

        for (upstream, address, words) in [
            ("http://three/", None, "there are: http://one/, http://two/"),
            ("npx (stdio)", None, "there are: http://one/, http://two/"),
            ("http://two/", addr(3), "it has: 10.0.0.1:80, 10.0.0.2:80"),
            ("http://one/", addr(1), "omit the address"),
        ] {
            let message = count_sessions_at(&known, upstream, address).expect_err(upstream).to_string();
            assert!(message.ends_with(words), "{message}");
        }

        assert!(
            count_sessions_at(&known[3..], "u", None)
                .expect_err("a program")
                .to_string()
                .contains("none that could be retired")
        );
    }

    #[test]
    fn parses_restore_query() {
        let target = |upstream: &str, address| {
            Some(RetireTarget { upstream: upstream.to_owned(), address, deadline_s: None })
        };
        assert_eq!(parse_restore_query("upstream=http%3A%2F%2Fu%2F"), target("http://u/", None));
        let address = Some(([10, 0, 0, 7], 80).into());
        let parsed = parse_restore_query("upstream=http://u/&address=10.0.0.7:80");
        assert_eq!(parsed, target("http://u/", address));
        for wrong in ["", "address=10.0.0.7:80", "upstream=u&address=here", "upstream=u&more=1"] {
            assert_eq!(parse_restore_query(wrong), None, "{wrong}");
        }
    }
}
