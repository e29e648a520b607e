//! Tests of [`Sessions`](super::Sessions) against failing servers.

mod node;
mod server;
mod standbys;

use crate::routed_request::{Affinity, RoutedRequest};
use http_body_util::BodyExt;
use hyper::Method;
use hyper::header::HeaderValue;
use node::Node;
use node::Reply::{Count, Failed, Gone, StateLost, Status};
use proto::id::{Principal, SessionId};
use proto::protocol::OnLoss::{self, Expire, Reinitialize};
use proto::wire::{Caller, Limit, MemoryUse, Reason, Refusal, RequestKind};
use ringway_config::{Protocol, Route, test_util::route};
use ringway_http::body::BodyError;
use ringway_http::headers::PROTOCOL_VERSION;
use ringway_http::payload::RequestBody;
use ringway_http::response::DelayedByTakeover;
use ringway_mcp::Message;
use ringway_mcp::memory::MemoryLink;
use ringway_runtime::MutexExt;
use ringway_runtime::test_util::use_fast_clock;
use ringway_upstream::RetiredUpstream;
use server::{Fault, Gateway, Server, UNSUPPORTED_VERSION};
use std::collections::BTreeSet;
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Starts a node with one session that has counted to 1.
async fn start(server: &Server, on_loss: OnLoss) -> (Gateway, Node, SessionId) {
    let gateway = server.gateway().await;
    let node = Node::new(on_loss, &gateway);
    let id = node.open().await;
    (gateway, node, id)
}

#[tokio::test]
async fn balancer_404_outage_loses_no_session() {
    use_fast_clock();
    for on_loss in [Reinitialize, Expire] {
        let (gateway, node, id) = start(&Server::default(), on_loss).await;
        gateway.set(Fault::Always(404));
        assert_eq!(node.count(&id).await, Failed { may_have_run: false });
        let heal = async {
            sleep(Duration::from_secs(1)).await;
            gateway.set(None);
        };
        assert_eq!(tokio::join!(node.count(&id), heal).0, Count(2), "a call waits for a short outage");
    }
}

#[tokio::test]
async fn lost_session_is_reported_once_without_delay() {
    use_fast_clock();
    for is_terse in [false, true] {
        let server = Server { is_terse, ..Server::default() };
        let (_gateway, node, id) = start(&server, Reinitialize).await;
        server.restart();
        let began = Instant::now();
        let replies = tokio::join!(node.count(&id), node.count(&id));
        assert_eq!(replies, (StateLost, StateLost));
        assert!(began.elapsed() < Duration::from_secs(5), "on the test's own clock");
        assert_eq!((node.count(&id).await, node.losses("disowned")), (Count(1), 1));
    }
}

#[tokio::test]
async fn call_that_a_refusal_has_overtaken_is_refused_too() {
    let server = Server::default();
    let (_gateway, node, id) = start(&server, Reinitialize).await;
    server.restart();
    let held_up = node.request("tools/call");
    assert_eq!([node.count(&id).await, node.count(&id).await], [StateLost, Count(1)]);
    assert_eq!(node.send_count(&held_up, &id).await, StateLost);
    assert_eq!(node.count(&id).await, Count(2));
}

#[tokio::test]
async fn ping_does_not_consume_state_loss_notice() {
    let server = Server::default();
    let (_gateway, node, id) = start(&server, Reinitialize).await;
    server.restart();
    node.sessions.serve_request(&node.request("ping"), &id).await.expect("an answer");
    assert_eq!(node.count(&id).await, StateLost);
}

#[tokio::test]
async fn abandoned_call_does_not_consume_its_refusal() {
    let server = Server::default();
    let (_gateway, node, id) = start(&server, Reinitialize).await;
    server.restart();
    node.sessions.serve_request(&node.request("ping"), &id).await.expect("an answer");
    assert_eq!(futures_util::FutureExt::now_or_never(node.count(&id)), None);
    assert_eq!([node.count(&id).await, node.count(&id).await], [StateLost, Count(1)]);
}

#[tokio::test]
async fn refusal_needs_a_call_since_the_previous_one() {
    let server = Server::default();
    let (_gateway, node, id) = start(&server, Reinitialize).await;
    for expected in [StateLost, Count(1), StateLost] {
        server.restart();
        assert_eq!(node.count(&id).await, expected);
    }
}

#[tokio::test]
async fn batch_with_a_tool_call_is_refused_as_a_whole() {
    let server = Server::default();
    let (_gateway, node, id) = start(&server, Reinitialize).await;
    server.restart();
    node.sessions.serve_request(&node.request("ping"), &id).await.expect("an answer");

    let batch =
        r#"[{"jsonrpc":"2.0","id":1,"method":"ping"},{"jsonrpc":"2.0","id":2,"method":"tools/call"}]"#;
    let mut request = node.request("");
    request.body = ringway_http::payload::RequestBody::Buffered(batch.into());
    let response = node.sessions.serve_request(&request, &id).await.expect("an answer");
    let body = ringway_mcp::collect_response(response.into_body()).await.expect("a body");
    let [ping, call]: [serde_json::Value; 2] = serde_json::from_slice(&body).expect("two responses");
    assert_eq!(ping["error"]["data"]["mayHaveRun"], false);
    assert_eq!(call["result"]["isError"], true);
}

#[tokio::test]
async fn next_owner_reports_only_an_unreported_loss() {
    let server = Server::default();
    let (gateway, mut node, id) = start(&server, Reinitialize).await;
    server.restart();
    node.sessions.serve_request(&node.request("ping"), &id).await.expect("an answer");
    for expected in [StateLost, Count(1)] {
        let record = node.sessions.deps.table.record(id.nonce).expect("a record");
        node = Node::new(Reinitialize, &gateway);
        let deps = &node.sessions.deps;
        deps.insert_recovered(deps.cluster.me(), &node.request("").route, record.for_next_owner(0));
        assert_eq!(node.count(&id).await, expected);
    }
}

#[tokio::test]
async fn used_process_stays_known_after_the_session_has_left() {
    let (_gateway, node, id) = start(&Server::default(), Reinitialize).await;
    let (deps, link) = (&node.sessions.deps, MemoryLink::default());
    super::memory::bind(deps, &deps.table.acquire(id.nonce, false).expect("a session").live, &link);
    let record = link.record.get().expect("it is bound");
    let [used, current] = [1, 2].map(|generation| MemoryUse { generation, ..MemoryUse::default() });
    record.store(used).await;
    deps.table.discard(id.nonce);
    assert_eq!(record.load(current).await, used);
}

#[tokio::test]
async fn lost_session_ends_with_on_loss_expire() {
    let server = Server { is_terse: true, ..Server::default() };
    let (_gateway, node, id) = start(&server, Expire).await;
    server.restart();
    assert_eq!((node.count(&id).await, node.losses("disowned")), (Gone, 1));
}

#[tokio::test]
async fn session_is_found_at_another_address() {
    use_fast_clock();
    for on_loss in [Reinitialize, Expire] {
        let server = Server::default();
        let (first, mut node, id) = start(&server, on_loss).await;
        node.reload(&[&first, &Server::default().gateway().await, &server.gateway().await]).await;
        first.stop().await;
        assert_eq!(node.count(&id).await, Count(2));
    }
}

#[tokio::test]
async fn session_survives_a_new_url_for_its_server() {
    use_fast_clock();
    let server = Server::default();
    let (first, mut node, id) = start(&server, Reinitialize).await;
    let second = server.gateway().await;
    node.reload(&[&second]).await;
    first.stop().await;
    assert_eq!(node.count(&id).await, Count(2));
    let third = server.gateway().await;
    node.reload(&[&third]).await;
    second.stop().await;
    node.sessions.sweeper.sweep().await;
    assert_eq!(node.count(&id).await, Count(3), "also when it was idle at the reload");

    let other = Node::new(Expire, &server.gateway().await);
    other.sessions.takeover.recover(&other.request("ping"), &id).await.expect("the id is enough");
    assert_eq!(other.count(&id).await, Count(4), "also at a node that never had the old URL");
}

fn retire(node: &Node, gateway: &Gateway, deadline_ms: Option<u64>) {
    let entry = RetiredUpstream { url: gateway.url.as_str().into(), address: None, deadline_ms };
    node.sessions.deps.backends.set_retired(BTreeSet::from([entry]));
}

#[tokio::test]
async fn session_stays_at_a_retired_or_removed_replica() {
    use_fast_clock();
    let (first, mut node, id) = start(&Server::default(), Reinitialize).await;
    let second = Server::default().gateway().await;
    node.reload(&[&first, &second]).await;
    retire(&node, &first, Some(u64::MAX));
    node.sessions.sweeper.sweep().await;
    assert_eq!(node.count(&id).await, Count(2));

    node.sessions.deps.backends.set_retired(BTreeSet::new());
    node.reload(&[&second]).await;
    node.sessions.sweeper.sweep().await;
    assert_eq!(node.count(&id).await, Count(3));
}

#[tokio::test]
async fn deadline_can_be_undone_until_the_next_call() {
    use_fast_clock();
    let (first, mut node, id) = start(&Server::default(), Reinitialize).await;
    node.reload(&[&first, &Server::default().gateway().await]).await;
    let backends = &node.sessions.deps.backends;
    retire(&node, &first, Some(1));
    node.sessions.sweeper.sweep().await;
    assert!(backends.replicas().iter().all(|replica| replica.sessions == 0));
    backends.set_retired(BTreeSet::new());
    assert_eq!(node.count(&id).await, Count(2));
    retire(&node, &first, Some(1));
    assert_eq!((node.count(&id).await, node.losses("retired")), (StateLost, 1));
}

#[tokio::test]
async fn deadline_ends_a_session_that_may_not_be_reopened() {
    use_fast_clock();
    let (first, mut node, id) = start(&Server::default(), Expire).await;
    retire(&node, &first, Some(1));
    assert_eq!(node.count(&id).await, Count(2), "no other replica could serve the client");
    let second = Server::default().gateway().await;
    node.reload(&[&first, &second]).await;
    assert_eq!((node.count(&id).await, node.losses("retired")), (Gone, 1));
}

#[tokio::test]
async fn deadline_loses_nothing_with_a_common_store() {
    use_fast_clock();
    let server = Server::default();
    let (first, mut node, id) = start(&server, Reinitialize).await;
    let second = server.gateway().await;
    node.reload(&[&first, &second]).await;
    retire(&node, &first, Some(1));
    assert_eq!(node.count(&id).await, Count(2));
    let in_use = node.sessions.directory.in_use().await;
    assert_eq!(Vec::from_iter(in_use.iter().map(|session| &*session.url)), [second.url.as_str()]);
}

#[tokio::test]
async fn session_leaves_a_dead_replica_behind_a_balancer() {
    use_fast_clock();
    let server = Server::default();
    let (gateway, node, id) = start(&server, Reinitialize).await;
    server.restart();
    gateway.set(Fault::UnknownSessions(502));
    assert_eq!(node.count(&id).await, Status(502));
    let began = Instant::now();
    assert_eq!((node.count(&id).await, node.losses("unreachable")), (StateLost, 1));
    assert!(began.elapsed() >= Duration::from_secs(5));
}

#[tokio::test]
async fn session_survives_gateway_timeout() {
    use_fast_clock();
    let (gateway, mut node, id) = start(&Server::default(), Reinitialize).await;
    node.reload(&[&gateway, &Server::default().gateway().await]).await;
    gateway.set(Fault::Always(504));
    assert_eq!(node.count(&id).await, Status(504));
    let heal = async {
        sleep(Duration::from_secs(8)).await;
        gateway.set(None);
    };
    assert_eq!(tokio::join!(node.count(&id), heal).0, Count(2));
}

#[tokio::test]
async fn call_that_may_have_run_is_not_sent_again() {
    let (gateway, node, id) = start(&Server::default(), Reinitialize).await;
    gateway.set(Fault::AfterCall(504));
    assert_eq!(node.count(&id).await, Status(504));
    gateway.set(Fault::AfterCall(404));
    assert_eq!(node.count(&id).await, Failed { may_have_run: true });
    gateway.set(Fault::AfterCall(401));
    assert_eq!(node.count(&id).await, Status(401));
    gateway.set(None);
    assert_eq!(node.count(&id).await, Count(5));
}

#[tokio::test]
async fn repair_outlasts_one_broken_handshake() {
    for (broken, reply) in [(1, StateLost), (2, Failed { may_have_run: false })] {
        let server = Server::default();
        let (_gateway, node, id) = start(&server, Reinitialize).await;
        server.restart();
        *server.broken_handshakes.locked() = broken;
        assert_eq!(node.count(&id).await, reply, "{broken}");
    }
}

#[tokio::test]
async fn rejected_initialize_keeps_the_session() {
    use_fast_clock();
    let server = Server::default();
    let (gateway, node, id) = start(&server, Reinitialize).await;
    server.restart();
    for (status, reply) in [
        (401, Status(401)),
        (403, Status(403)),
        (404, Failed { may_have_run: false }),
        (200, Failed { may_have_run: false }),
    ] {
        gateway.set(Fault::Initialize(status));
        assert_eq!(node.count(&id).await, reply, "{status}");
    }
    gateway.set(None);
    assert_eq!(node.count(&id).await, StateLost);
    assert_eq!(server.sessions.locked().len(), 1);
}

#[tokio::test]
async fn session_that_alone_keeps_failing_is_lost() {
    use_fast_clock();
    for (on_loss, status, reply) in [(Reinitialize, 500, StateLost), (Expire, 501, Gone)] {
        let server = Server::default();
        let (gateway, node, id) = start(&server, on_loss).await;
        server.restart();
        gateway.set(Fault::UnknownSessions(status));
        for expected in [Status(status), Status(status), reply] {
            assert_eq!(node.count(&id).await, expected);
        }
        assert_eq!(node.losses("unreachable"), 1);
    }
}

#[tokio::test]
async fn errors_of_a_tool_or_of_all_sessions_lose_nothing() {
    for (fault, next) in [(Fault::AfterCall(500), 6), (Fault::ErrorReply(500), 2), (Fault::Always(500), 2)] {
        let (gateway, node, id) = start(&Server::default(), Reinitialize).await;
        gateway.set(fault);
        for _ in 0..4 {
            assert_eq!(node.count(&id).await, Status(500), "{fault:?}");
        }
        gateway.set(None);
        assert_eq!(node.count(&id).await, Count(next), "{fault:?}");
    }
}

#[tokio::test]
async fn loss_is_found_with_any_client_error() {
    use_fast_clock();
    let server = Server::default();
    let (gateway, node, id) = start(&server, Reinitialize).await;
    for status in 400..500 {
        server.restart();
        gateway.set(Fault::UnknownSessions(status));
        assert_eq!([node.count(&id).await, node.count(&id).await], [StateLost, Count(1)], "{status}");
        assert_eq!(server.sessions.locked().len(), 1, "the control session replaces the lost one");
    }
    assert_eq!(node.losses("disowned"), 100);
}

#[tokio::test]
async fn concurrent_calls_share_the_test_of_a_lost_session() {
    let server = Server::default();
    let (gateway, node, id) = start(&server, Reinitialize).await;
    server.restart();
    gateway.set(Fault::UnknownSessions(401));
    let replies = futures_util::future::join_all((0..20).map(|_| node.count(&id))).await;
    assert!(replies.iter().all(|reply| *reply == StateLost), "{replies:?}");
    assert_eq!((node.count(&id).await, node.losses("disowned")), (Count(1), 1));
}

#[tokio::test]
async fn unsupported_version_header_loses_no_session() {
    let server = Server::default();
    let (gateway, node, id) = start(&server, Reinitialize).await;
    gateway.set(Fault::UnknownSessions(400));
    let mut request = node.request("tools/call");
    request.headers.insert(PROTOCOL_VERSION, HeaderValue::from_static(UNSUPPORTED_VERSION));
    assert_eq!(node.sessions.serve_request(&request, &id).await.expect("a response").status(), 400);
    assert_eq!(node.count(&id).await, Count(2));
    assert!(node.sessions.deps.backends.replicas()[0].last_error.is_none());
}

#[tokio::test]
async fn loss_is_found_at_a_server_without_ping() {
    let server = Server::default();
    let (gateway, node, id) = start(&server, Expire).await;
    server.restart();
    gateway.set(Fault::NoPing(401));
    assert_eq!((node.count(&id).await, node.losses("disowned")), (Gone, 1));
    while !server.sessions.locked().is_empty() {
        sleep(Duration::from_millis(10)).await; // until the control session is deleted
    }
}

#[tokio::test]
async fn lost_session_ends_if_its_server_has_another_version() {
    for status in [400, 404] {
        let server = Server::default();
        let (gateway, node, id) = start(&server, Reinitialize).await;
        server.restart();
        *server.version.locked() = Some("2025-06-18");
        gateway.set(Fault::UnknownSessions(status));
        let mut request = node.request("tools/call");
        request.headers.insert(PROTOCOL_VERSION, HeaderValue::from_static("2025-11-25"));
        assert!(
            matches!(node.sessions.serve_request(&request, &id).await, Err(Refusal::Gone(_))),
            "{status}"
        );
    }
}

#[tokio::test]
async fn deliberately_rejected_session_is_kept() {
    for status in [401, 402, 403, 409, 429] {
        for fault in [Fault::UsedSessions(status), Fault::Always(status)] {
            let server = Server::default();
            let (gateway, node, id) = start(&server, Reinitialize).await;
            gateway.set(fault);
            for _ in 0..10 {
                assert_eq!(node.count(&id).await, Status(status), "{fault:?}");
            }
            gateway.set(None);
            assert_eq!((node.count(&id).await, server.sessions.locked().len()), (Count(2), 1), "{fault:?}");
        }
    }
}

#[tokio::test]
async fn rejected_request_blames_no_replica() {
    for (fault, method, is_blamed) in [
        (Fault::ErrorReply(500), Method::POST, false),
        (Fault::Disowns("GET"), Method::GET, false),
        (Fault::Always(500), Method::POST, true),
    ] {
        let (gateway, node, id) = start(&Server::default(), Reinitialize).await;
        gateway.set(fault);
        let request = RoutedRequest { method, ..node.request("tools/call") };
        node.sessions.serve_request(&request, &id).await.expect("a response");
        assert_eq!(node.sessions.deps.backends.replicas()[0].last_error.is_some(), is_blamed, "{fault:?}");
    }
}

#[tokio::test]
async fn quick_rollout_ends_no_session() {
    let server = Server::default();
    let (_gateway, node, id) = start(&server, Reinitialize).await;
    for _ in 0..10 {
        server.restart();
        assert_eq!([node.count(&id).await, node.count(&id).await], [StateLost, Count(1)]);
    }
    assert!(node.sessions.deps.backends.replicas()[0].last_error.is_none());
}

#[tokio::test]
async fn upstream_that_keeps_losing_sessions_is_diagnosed() {
    let (gateway, node, id) = start(&Server::default(), Reinitialize).await;
    gateway.set(Fault::Disowns("POST"));
    assert_eq!([node.count(&id).await, node.count(&id).await], [StateLost, Gone]);
    let error = node.sessions.deps.backends.replicas().remove(0).last_error.expect("a diagnosis");
    assert!(error.what.contains("headless Service"), "{}", error.what);
}

#[tokio::test]
async fn upstream_that_disowns_only_some_requests_is_diagnosed() {
    let (gateway, node, id) = start(&Server::default(), Reinitialize).await;
    gateway.set(Fault::DisownsCalls);
    assert_eq!(node.count(&id).await, Failed { may_have_run: true });
    let error = node.sessions.deps.backends.replicas().remove(0).last_error.expect("a diagnosis");
    assert!(error.what.contains("headless Service"), "{}", error.what);
}

#[tokio::test]
async fn displaced_reader_does_not_confirm_takeover() {
    let (gateway, _opener, id) = start(&Server::default(), Reinitialize).await;
    let node = Node::new(Reinitialize, &gateway);
    let get = RoutedRequest { method: Method::GET, ..node.request("") };
    node.sessions.takeover.recover(&get, &id).await.expect("the id is enough");
    let mut readers = [(); 3].map(|()| Box::pin(node.sessions.serve_request(&get, &id)));
    for reader in &mut readers {
        assert!(reader.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    let displaced = readers[1].as_mut().await.expect("a stream");
    assert!(displaced.extensions().get::<DelayedByTakeover>().is_none());
    assert!(matches!(displaced.into_body().frame().await, Some(Err(BodyError::Displaced))));
}

#[tokio::test]
async fn late_recovery_keeps_the_bridge_of_a_live_session() {
    let gateway = Server { is_sessionless: true, ..Server::default() }.gateway().await;
    let node = Node::member(Reinitialize, &gateway);
    let id = node.initialize().await;
    let ping = node.request("ping");

    // The search for copies finds the record of the live session.
    node.sessions.takeover.recover(&ping, &id).await.expect("a copy");
    assert!(node.sessions.serve_request(&ping, &id).await.expect("a response").status().is_success());
    assert_eq!(node.sessions.deps.table.record(id.nonce).expect("a record").renewals, 0);
}

#[tokio::test]
async fn address_limit_applies_without_a_log_context() {
    let node = Node::new(Reinitialize, &Server::default().gateway().await);
    let open = async |address: u8, credentials: u8| {
        let route = Route { sessions_max: 4, sessions_per_client_max: 1, ..route(Protocol::Mcp, None) };
        let request = RoutedRequest {
            caller: Caller::Counted(Principal([credentials; 16])),
            client_ip: Some([192, 0, 2, address].into()),
            ..RoutedRequest::for_test(route.into())
        };
        node.sessions.admission.acquire(&request).await
    };
    let admitted = [open(1, 1).await, open(1, 2).await, open(1, 3).await];
    assert!(admitted.iter().all(Result::is_ok));
    assert_eq!(open(1, 4).await.err(), Some(Refusal::not_run(Reason::Limited(Limit::ClientSessions))));
    assert!(open(2, 4).await.is_ok(), "another address");
}

#[tokio::test]
async fn session_leaves_a_hung_server_only_for_a_working_one() {
    use_fast_clock();
    for (other_fault, expected) in [(None, StateLost), (Some(Fault::Hangs), Count(2))] {
        let (hung, mut node, id) = start(&Server::default(), Reinitialize).await;
        let other = Server::default().gateway().await;
        node.reload(&[&hung, &other]).await;
        hung.set(Fault::Hangs);
        other.set(other_fault);
        for _ in 0..3 {
            assert!(tokio::time::timeout(Duration::from_secs(5), node.count(&id)).await.is_err());
        }

        sleep(crate::timers::PING_TIME_MAX + 2 * crate::timers::OPEN_TIMEOUT).await;
        hung.set(None);
        assert_eq!(node.count(&id).await, expected);
    }
}

#[tokio::test]
async fn cancellations_reveal_a_hung_server_while_connections_stay_open() {
    use_fast_clock();
    let (hung, mut node, id) = start(&Server::default(), Reinitialize).await;
    let other = Server::default().gateway().await;
    node.reload(&[&hung, &other]).await;
    hung.set(Fault::Hangs);
    let message = Message::cancellation(1);
    let cancellation = RoutedRequest {
        kind: message.method().request_kind(),
        body: RequestBody::Buffered(message.into_bytes()),
        ..node.request("")
    };
    let cancel = || node.sessions.serve_request(&cancellation, &id);
    let mut unanswered =
        Box::pin(async { tokio::join!(node.count(&id), cancel(), cancel(), node.count(&id)) });
    let patience = crate::timers::PING_TIME_MAX + crate::timers::OPEN_TIMEOUT;
    assert!(tokio::time::timeout(patience, &mut unanswered).await.is_err());

    hung.set(None);
    assert_eq!(node.count(&id).await, StateLost);
}

#[tokio::test]
async fn cancelled_call_is_not_sent_to_the_next_server() {
    let server = Server::default();
    let (_gateway, node, id) = start(&server, Reinitialize).await;
    server.restart();
    let cancellation = RoutedRequest {
        affinity: Affinity::Session(id.clone().into()),
        kind: RequestKind::Repeatable,
        body: RequestBody::Buffered(Message::cancellation(1).into_bytes()),
        ..node.request("")
    };
    let waiting = node.sessions.waiting_calls().cancel(&cancellation);

    let response = node.sessions.serve_request(&node.request("tools/call"), &id).await.expect("a response");
    let body = response.into_body().collect().await.expect("a body").to_bytes();
    assert_eq!(ringway_mcp::error_code(&body), Some(ringway_mcp::CANCELLED));
    drop(waiting);
    assert_eq!(node.count(&id).await, StateLost);
}
