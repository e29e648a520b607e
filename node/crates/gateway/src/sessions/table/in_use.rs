//! Finds the sessions that are in use at HTTP servers, for an operator who waits to stop a server.
//!
//! A session is in use while it has a call, and for its route's `idle_timeout` afterwards. Streams, pings and lists don't
//! count: they keep the session of an open editor alive for days.

use super::SessionTable;
use super::live::{LiveSession, now_ms};
use crate::backends::upstream_session::recorded_place;
use crate::routed_request::RoutedRequest;
use hyper::Method;
use proto::id::{Nonce, Principal};
use proto::wire::Record;
use ringway_config::Route;
use ringway_http::payload::RequestBody;
use ringway_mcp as mcp;
use ringway_runtime::MutexExt;
use ringway_upstream::UNREACHABLE_ADDRESS;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(crate) struct SessionInUse {
    pub(crate) nonce: Nonce,
    pub(crate) caller: Principal,
    pub(crate) route: Arc<Route>,
    /// The server's URL, which may contain a key.
    pub(crate) url: Arc<str>,
    pub(crate) address: Option<SocketAddr>,
    /// Whether the session has no link to its server until its next request.
    pub(crate) is_detached: bool,
    pub(crate) idle_s: u32,
}

impl SessionTable {
    pub(in crate::sessions) async fn in_use(&self) -> Vec<SessionInUse> {
        let mut found = Vec::new();
        self.visit_all(|entries, live| {
            found.extend(entries.records.record(live.nonce).and_then(|record| in_use(&live, &record)));
        })
        .await;
        found
    }

    /// Returns whether this node has yet to take over sessions of a node that has ended.
    pub(in crate::sessions) fn has_backlog(&self) -> bool {
        self.entries.locked().records.has_backlog()
    }
}

impl LiveSession {
    /// Notes a request of the client. Reads at most one body per second of a busy session.
    #[inline]
    pub(in crate::sessions) fn record_request(&self, request: &RoutedRequest) {
        let now = now_s();
        if self.called_s.load(Ordering::Relaxed) != now && is_work(request) {
            self.called_s.store(now, Ordering::Relaxed);
        }
    }
}

/// Reads the clock of [`now_ms`] in seconds.
pub(super) fn now_s() -> u32 {
    u32::try_from(now_ms() / 1_000).unwrap_or(u32::MAX)
}

/// Returns false for a stream, a ping, a list, and a response, which may answer the server's ping.
fn is_work(request: &RoutedRequest) -> bool {
    let RequestBody::Buffered(body) = &request.body else { return request.method == Method::POST };
    match mcp::value_at(body, &["method"]) {
        Some(method) => method != "\"ping\"" && !method.ends_with("/list\""),
        None => body.trim_ascii_start().starts_with(b"["), // a batch
    }
}

fn in_use(live: &LiveSession, record: &Record) -> Option<SessionInUse> {
    let route = live.route();
    let since_call_s = now_s().saturating_sub(live.called_s.load(Ordering::Relaxed));
    let idle_s = if live.has_work() { 0 } else { since_call_s };
    if u64::from(idle_s) > route.idle_timeout.as_secs() {
        return None;
    }

    let (url, address) = match live.replica() {
        Some(replica) => replica.upstream.server().map(|_| (replica.upstream.name(), replica.address))?,
        None => {
            route.upstreams.first()?.server()?;
            let recorded = record.current_upstream.as_ref()?;
            (Arc::from(&*recorded.url), recorded_place(record, recorded).and_then(|place| place.address))
        }
    };
    (address != Some(UNREACHABLE_ADDRESS)).then(|| SessionInUse {
        nonce: live.nonce,
        caller: record.birth.principal,
        route,
        url,
        address,
        is_detached: live.upstream.is_none(),
        idle_s,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::{Protocol, test_util};

    #[test]
    fn upkeep_of_a_session_is_no_work() {
        for (body, expected) in [
            (r#"{"id":1,"method":"tools/call"}"#, true),
            (r#"[{"id":1,"method":"tools/call"}]"#, true),
            (r#"{"id":1,"method":"ping"}"#, false),
            (r#"{"id":1,"method":"tools/list"}"#, false),
            (r#"{"id":1,"result":{}}"#, false),
            ("", false),
        ] {
            let mut request = RoutedRequest::for_test(test_util::route(Protocol::Mcp, None).into());
            request.body = RequestBody::Buffered(body.into());
            assert_eq!(is_work(&request), expected, "{body}");
        }
    }
}
