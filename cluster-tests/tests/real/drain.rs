//! Tests that draining a node interrupts no session or call.

use std::time::{Duration, Instant};

use cluster_tests::real::cluster::names_in_phase;
use cluster_tests::real::mcp::{self, call};
use cluster_tests::real::{
    Cluster, Cost, Gate, Plan, Refusal, Route, Session, Upstream, http, upstream, wait_for, wait_until,
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixDatagram};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::frozen_owner::{announce, announced};
use super::prepare::{
    HttpSetup, StdioSetup, counting_children, counting_cluster, json_cluster, open_owned_by,
};
use super::rolling::RollingRestart;

/// For events that take under a second, with margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for a node to exit after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// A drain deadline that no test reaches, so a node exits only because its work is done.
const NO_DEADLINE: Duration = Duration::from_secs(3_600);

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn rolling_restart_under_load_causes_no_errors() {
    let _cpu = Cost::HalfCore.reserve().await;
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 2).await;
    let names = cluster.names();
    let mut rolling = RollingRestart::start(cluster, &names, 8, Duration::from_millis(150)).await;
    for name in &names {
        rolling.replace(name).await;
    }
    rolling.finish().await;
}

/// Replaces nodes the way a Kubernetes Deployment replaces pods.
#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn replacing_every_node_causes_no_errors() {
    let _cpu = Cost::HalfCore.reserve().await;
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 2).await;
    let names = cluster.names();
    let mut rolling = RollingRestart::start(cluster, &names, 8, Duration::from_millis(150)).await;
    for (name, next) in [("a", "d"), ("b", "e"), ("c", "f")] {
        rolling.replace_by(name, next).await;
    }
    assert_eq!(rolling.finish().await.names(), ["d", "e", "f"]);
}

#[tokio::test]
async fn streams_on_other_nodes_get_every_event_once() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 2).await;
    let mut listening = Vec::new();
    for at in 0..9 {
        let session = Session::open(&cluster.url(["a", "b", "c"][at % 3])).await.unwrap();
        let owner = cluster.owner("b", &session.id).await.unwrap();
        let entry = cluster.url(if owner == "b" { "c" } else { "b" });
        let stream = session.listen(&entry).await.unwrap();
        listening.push((session, entry, stream, owner == "a"));
    }
    let moving = listening.iter().filter(|(.., moves)| *moves).count();
    assert!(moving > 0, "the node that leaves owns nothing");
    let leaving = spawn_drain(&mut cluster, "a", Duration::from_secs(10)).await;
    let mut last = 0;
    while last < 5 || !leaving.is_finished() {
        last += 1;
        for (session, entry, ..) in &listening {
            announce(entry, session, last).await;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(leaving.await.unwrap(), Some(0));
    for (_, _, stream, _) in &mut listening {
        let expected: Vec<u64> = (1..=last).collect();
        assert_eq!(
            announced(stream, expected.len()).await,
            expected,
            "an event was lost, reordered or repeated"
        );
    }
    for (session, entry, ..) in &listening {
        announce(entry, session, last + 1).await;
    }
    for (_, _, stream, _) in &mut listening {
        assert_eq!(announced(stream, 1).await, [last + 1]);
    }
    let resumed = cluster.metric_total("ringway_reattached_total", &[("outcome", "resumed")]).await.unwrap();
    println!("{} streams, {moving} of them resumed {resumed} times, {last} events each", listening.len());
    assert!(resumed >= moving as f64);
}

#[tokio::test]
async fn in_flight_calls_finish_and_sessions_continue() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let gate = Gate::closed().await;
    // One call is forwarded, and the other is sent directly to the draining node.
    let (there, here) = (cluster.url("b"), cluster.url("a"));
    let calls = [spawn_post(&session, &there, gate.call(7)), spawn_post(&session, &here, gate.call(8))];
    gate.wait_for_calls(2).await;
    assert_eq!(session.count(&there, 9).await.unwrap(), 1);
    let port = cluster.listen("a");
    let leaving = spawn_drain(&mut cluster, "a", NO_DEADLINE).await;
    assert_eq!(session.count(&here, 10).await.unwrap(), 2);
    assert_eq!(session.count(&there, 11).await.unwrap(), 3);
    wait_until("only the calls keep the node", TIMEOUT, async || TcpStream::connect(port).await.is_err())
        .await;
    assert!(!leaving.is_finished());
    gate.open();
    for (id, answer) in (7..).zip(calls) {
        Gate::assert_result(&answer.await.unwrap().reply().unwrap(), id);
    }
    assert_eq!(leaving.await.unwrap(), Some(0));
    for (counted, url) in (4..).zip(cluster.urls()) {
        assert_eq!(session.count(&url, counted + 10).await.unwrap(), counted);
    }
}

#[tokio::test]
async fn session_moves_while_its_elicitation_is_pending() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session =
        Session::open_with_capabilities(&cluster.url("a"), json!({"elicitation": {}})).await.unwrap();
    let owner = cluster.owner("a", &session.id).await.unwrap();
    let entry = cluster.url(if owner == "b" { "c" } else { "b" });
    let request = call(7, "test_elicitation", json!({"message": "Who?"}));
    let mut call_stream = session.post_stream(&entry, &request).await.unwrap();
    let question = call_stream.message(TIMEOUT).await.unwrap().expect("a question");
    cluster.begin_drain(&owner, NO_DEADLINE).await.unwrap();
    wait_for("only the call keeps the node", TIMEOUT, async || {
        let left = &cluster.admin_json(&owner, "/v1/drain").await?["waits_for"];
        anyhow::ensure!(left["sessions"] == 0 && left["forwarded_requests"] == 1, "{left}");
        Ok(())
    })
    .await;
    // The former owner does not wait for a call that begins now.
    let gate = Gate::closed().await;
    let late = spawn_post(&session, &entry, gate.call(8));
    gate.wait_for_calls(1).await;
    session.post(&entry, &mcp::result(&question["id"], json!({"action": "decline"}))).await.unwrap();
    let reply = call_stream.message(TIMEOUT).await.unwrap().expect("a result");
    mcp::assert_result(&reply, 7, "User response: action=decline, content={}");
    assert_eq!(cluster.take(&owner).process.wait(EXIT_TIMEOUT).await.unwrap().code(), Some(0));
    gate.open();
    Gate::assert_result(&late.await.unwrap().reply().unwrap(), 8);
}

#[tokio::test]
async fn session_moves_again_while_former_owner_drains() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let gate = Gate::closed().await;
    let mut calls = Vec::new();
    for (id, [owner, newcomer]) in (7..).zip([["a", "c"], ["b", "d"]]) {
        calls.push(spawn_post(&session, &cluster.url(owner), gate.call(id)));
        gate.wait_for_calls(calls.len()).await;
        cluster.begin_drain(owner, NO_DEADLINE).await.unwrap();
        wait_until("the session has moved", TIMEOUT, async || {
            cluster.admin_json(owner, "/v1/drain").await.unwrap()["waits_for"]["sessions"] == 0
        })
        .await;
        cluster.add(newcomer, &[]).await.unwrap();
    }
    assert_eq!(session.count(&cluster.url("d"), 9).await.unwrap(), 1);
    gate.open();
    for (id, call) in (7..).zip(calls) {
        Gate::assert_result(&call.await.unwrap().reply().unwrap(), id);
    }
    for name in ["a", "b"] {
        assert_eq!(cluster.take(name).process.wait(EXIT_TIMEOUT).await.unwrap().code(), Some(0));
    }
    assert_eq!(session.count(&cluster.url("d"), 10).await.unwrap(), 2);
}

#[tokio::test]
async fn node_that_has_just_returned_to_its_address_inherits_the_sessions() {
    let route = Route::command(&upstream::fixture_stdio().await.unwrap());
    let mut cluster = Plan::nodes(2).routes(&[route]).reserved_peer_ports().start().await.unwrap();
    let session = open_owned_by(&cluster, "b", "/mcp").await;
    let mut absent = ("a", cluster.node("a").peer.to_string());
    cluster.terminate("a", EXIT_TIMEOUT).await.unwrap();
    for leaving in ["b", "a", "b", "a"] {
        let (returning, peer) =
            std::mem::replace(&mut absent, (leaving, cluster.node(leaving).peer.to_string()));
        cluster.add(returning, &["--peer", &peer]).await.unwrap();
        let is_ready = async || cluster.admin(returning, "/readyz").await.unwrap().status == 200;
        wait_until("the node is ready", TIMEOUT, is_ready).await;
        cluster.terminate(leaving, EXIT_TIMEOUT).await.unwrap();
        session.call(&cluster.url(returning), 1, "whoami", json!({})).await.unwrap();
    }
}

#[tokio::test]
async fn draining_node_serves_stdio_session_after_witnesses_leave() {
    let StdioSetup { mut cluster, .. } = counting_children(3).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    assert_eq!(session.count(&cluster.url("b"), 2).await.unwrap(), 1);
    let gate = Gate::closed().await;
    let mut slow = session.post_stream(&cluster.url("a"), &gate.call(7)).await.unwrap();
    gate.wait_for_calls(1).await;
    let idle = open_owned_by(&cluster, "a", "/mcp").await;
    cluster.begin_drain("a", NO_DEADLINE).await.unwrap();
    let mut draining_node = cluster.take("a").process;
    wait_until("the heirs are frozen", TIMEOUT, async || {
        cluster.owner("b", &idle.id).await.is_ok_and(|owner| owner != "a")
    })
    .await;
    for [old, new] in [["b", "d"], ["c", "e"]] {
        cluster.add(new, &[]).await.unwrap();
        cluster.wait_for_log(new, "lease acquired").await;
        assert!(cluster.drain(old, NO_DEADLINE).await.unwrap().success());
    }
    tokio::time::sleep(Duration::from_millis(proto::protocol::LEASE)).await; // the last lease from `c` expires
    assert_eq!(session.count(&cluster.url("e"), 3).await.unwrap(), 2);
    gate.open();
    Gate::assert_result(&slow.message(TIMEOUT).await.unwrap().expect("a result"), 7);
    assert_eq!(draining_node.wait(EXIT_TIMEOUT).await.unwrap().code(), Some(0));
    assert_eq!(idle.count(&cluster.url("d"), 2).await.unwrap(), 1);
}

#[tokio::test]
async fn sigterm_uses_reloaded_drain_timeout_and_notifies_systemd() {
    let upstream = Upstream::fixture().await.unwrap();
    let plan = Plan::nodes(0).upstreams(std::slice::from_ref(&upstream.url));
    let mut cluster = plan.config("drain_timeout = '5s'").start().await.unwrap();
    let path = std::env::temp_dir().join(format!("ringway-notify-{}", std::process::id()));
    let systemd = UnixDatagram::bind(&path).unwrap();
    cluster.set_wrapper("a", vec!["env".into(), format!("NOTIFY_SOCKET={}", path.display())]);
    cluster.join("a").await.unwrap();
    let default_deadline =
        async || cluster.admin_json("a", "/v1/drain").await.unwrap()["default_deadline_s"].clone();
    assert_eq!(default_deadline().await, 60);
    cluster.write_config("drain_timeout = '1h'").unwrap();
    wait_until("the file is reloaded", TIMEOUT, async || default_deadline().await == 3_600).await;

    let (session, gate) = (Session::open(&cluster.url("a")).await.unwrap(), Gate::closed().await);
    let slow = spawn_post(&session, &cluster.url("a"), gate.call(7));
    gate.wait_for_calls(1).await;
    cluster.node("a").process.signal(libc::SIGTERM).unwrap();
    let mut message = [0; 64];
    let received = tokio::time::timeout(TIMEOUT, systemd.recv(&mut message)).await;
    std::fs::remove_file(path).unwrap();
    assert!(received.is_ok() && message.starts_with(b"EXTEND_TIMEOUT_USEC="));
    wait_until("the deadline is far away", TIMEOUT, async || {
        let status = cluster.admin_json("a", "/v1/drain").await.unwrap();
        status["waits_for"]["seconds_left"].as_u64() > Some(3_000)
    })
    .await;
    gate.open();
    Gate::assert_result(&slow.await.unwrap().reply().unwrap(), 7);
    assert_eq!(cluster.take("a").process.wait(EXIT_TIMEOUT).await.unwrap().code(), Some(0));
}

#[tokio::test]
async fn always_busy_stdio_session_is_handed_over() {
    let StdioSetup { mut cluster, .. } = counting_children(3).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let url = cluster.url("b");
    session.call(&url, 1, "slow", json!({"ms": 1})).await.unwrap();
    let (running, stopped) = watch::channel(());
    // Keep three overlapping calls in flight until the node has left.
    let callers: JoinSet<u32> = (0..3u64)
        .map(|caller| {
            let (session, url, stopped) = (session.clone(), url.clone(), stopped.clone());
            async move {
                tokio::time::sleep(Duration::from_millis(100 * caller)).await;
                let mut refusals = 0;
                for id in (1_000 * caller + 10..).take_while(|_| stopped.has_changed().is_ok()) {
                    match session.call(&url, id, "slow", json!({"ms": 300})).await {
                        Err(error) if error.downcast_ref() == Some(&Refusal::StateLost) => refusals += 1,
                        text => assert_eq!(text.unwrap(), "slept 300 ms"),
                    }
                }
                refusals
            }
        })
        .collect();
    cluster.begin_drain("a", NO_DEADLINE).await.unwrap();
    let mut draining_node = cluster.take("a").process;
    assert_eq!(draining_node.wait(EXIT_TIMEOUT).await.unwrap().code(), Some(0));
    assert!(draining_node.log().contains("inherited=0 lost=0"), "the deadline came before the handover");
    drop(running);
    let refusals = callers.join_all().await;
    assert!(refusals.iter().all(|count| *count <= 1), "{refusals:?}");
    if !refusals.contains(&1) {
        session.expect_refusal(&url, "count", Refusal::StateLost).await;
    }
    assert_eq!(session.count(&url, 9).await.unwrap(), 1);
}

#[tokio::test]
async fn drain_keeps_child_for_a_resumed_call() {
    let StdioSetup { mut cluster, .. } = counting_children(2).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let (url, gate) = (cluster.url("b"), Gate::closed().await);
    let mut stream = session.post_stream(&url, &gate.call(7)).await.unwrap();
    let primed = stream.event(TIMEOUT).await.unwrap().expect("a priming event").id.unwrap();
    gate.wait_for_calls(1).await;
    drop(stream);
    let mut resumed = session.resume(&url, &primed).await.unwrap();
    cluster.begin_drain("a", NO_DEADLINE).await.unwrap();
    wait_for("the call has kept the session for 5 s", TIMEOUT, async || {
        let left = &cluster.admin_json("a", "/v1/drain").await?["waits_for"];
        let has_waited = left["seconds_left"].as_u64() < Some(NO_DEADLINE.as_secs() - 5);
        anyhow::ensure!(left["busy_sessions"] == 1 && has_waited, "{left}");
        Ok(())
    })
    .await;
    gate.open();
    Gate::assert_result(&resumed.message(TIMEOUT).await.unwrap().expect("a result"), 7);
    assert_eq!(cluster.take("a").process.wait(EXIT_TIMEOUT).await.unwrap().code(), Some(0));
}

#[tokio::test]
async fn call_outlasting_drain_continues_on_other_nodes() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let gate = Gate::closed().await;
    let mut there = session.post_stream(&cluster.url("b"), &gate.call(7)).await.unwrap();
    let mut here = session.post_stream(&cluster.url("a"), &gate.call(8)).await.unwrap();
    for stream in [&mut there, &mut here] {
        assert!(stream.event(TIMEOUT).await.unwrap().is_some_and(|primed| primed.id.is_some()));
    }
    let leaving = spawn_drain(&mut cluster, "a", Duration::from_secs(6)).await;
    let last = here.event(TIMEOUT).await.unwrap().expect("an event");
    assert!(last.retry.is_some() && last.data.is_empty(), "{last:?}");
    assert!(here.event(TIMEOUT).await.unwrap().is_none(), "more than that");
    assert_eq!(leaving.await.unwrap(), Some(0));

    let mut resumed = session.resume(&cluster.url("c"), &last.id.unwrap()).await.unwrap();
    assert_eq!(resumed.status, 200);
    gate.open();
    for (id, stream) in [(7, &mut there), (8, &mut resumed)] {
        let reply = stream.message(TIMEOUT).await.unwrap().expect("no answer");
        Gate::assert_result(&reply, id);
    }
}

#[tokio::test]
async fn stuck_call_fails_as_may_have_run_at_deadline() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = json_cluster(3).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    assert_eq!(session.count(&cluster.url("b"), 2).await.unwrap(), 1);
    let gate = Gate::closed().await;
    let stuck = [(7, "a"), (8, "b")]
        .map(|(id, name)| spawn_post(&session, &cluster.url(name), call(id, "count", gate.arguments())));
    gate.wait_for_calls(2).await;
    let (began, deadline) = (Instant::now(), Duration::from_secs(6));
    let calls_fail = async {
        for (id, response) in (7..).zip(stuck) {
            let response = tokio::time::timeout(TIMEOUT, response).await.expect("no answer in time").unwrap();
            assert!(began.elapsed() >= deadline, "cut off after {:?}", began.elapsed());
            let reply = response.reply().unwrap();
            assert_eq!((response.status, &reply["id"]), (200, &json!(id)), "{reply}");
            assert_eq!(reply["error"]["data"]["mayHaveRun"], json!(true), "{reply}");
        }
    };
    let (received, ()) = tokio::join!(cluster.run_cli("a", &["drain", "--deadline", "6"]), calls_fail);
    assert!(received.assert_code(0).stderr.contains("has cut off work"));
    let mut draining_node = cluster.take("a").process;
    assert_eq!(draining_node.wait(EXIT_TIMEOUT).await.unwrap().code(), Some(0));
    let log = draining_node.log();
    assert!(log.contains("raise drain_timeout") && log.contains("client_requests=1"), "{log}");
    gate.open();
    let counted = session.count(&cluster.url("c"), 9).await.unwrap();
    assert!((2..=4).contains(&counted), "{counted}");
}

#[tokio::test]
async fn streams_close_gradually_and_resume_elsewhere() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let mut listening = Vec::new();
    for _ in 0..8 {
        let session = Session::open(&cluster.url("b")).await.unwrap();
        let mut stream = session.listen(&cluster.url("a")).await.unwrap();
        announce(&cluster.url("b"), &session, 1).await;
        assert_eq!(announced(&mut stream, 1).await, [1]);
        listening.push((session, stream));
    }
    let leaving = spawn_drain(&mut cluster, "a", Duration::from_secs(12)).await;
    let leaving = tokio::spawn(async move { (leaving.await.unwrap(), Instant::now()) });
    let reading = listening.into_iter().map(|(session, mut stream)| {
        tokio::spawn(async move {
            let mut last = None;
            while let Some(event) = stream.event(EXIT_TIMEOUT).await.unwrap() {
                last = Some(event);
            }
            (session, last.expect("a last event"), Instant::now())
        })
    });
    let mut ends = Vec::new();
    for reading in reading.collect::<Vec<_>>() {
        let (session, last, at) = reading.await.unwrap();
        assert!(last.retry.is_some() && last.data.is_empty(), "{last:?}");
        announce(&cluster.url("b"), &session, 2).await;
        let mut resumed = session.resume(&cluster.url("c"), &last.id.expect("an id")).await.unwrap();
        assert_eq!(resumed.status, 200);
        assert_eq!(announced(&mut resumed, 1).await, [2], "an event was lost or repeated");
        ends.push(at);
    }
    let (code, left) = leaving.await.unwrap();
    assert_eq!(code, Some(0));
    ends.sort_unstable();
    let first = ends[0];
    let last = ends[ends.len() - 1];
    assert!(last < left, "a stream ended with the process");
    println!("{} streams ended within {:.1} s", ends.len(), (last - first).as_secs_f64());
    assert!(last - first > Duration::from_millis(500), "all at once: {ends:?}");
}

#[tokio::test]
async fn draining_node_is_unready_and_sheds_new_work() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let (session, busy) =
        (open_owned_by(&cluster, "a", "/mcp").await, open_owned_by(&cluster, "a", "/mcp").await);
    let url = cluster.url("a");
    let mut pooled = TcpStream::connect(cluster.listen("a")).await.unwrap();
    assert!(!send_ping(&mut pooled, &session).await.contains("connection: close"));
    let gate = Gate::closed().await;
    let slow = spawn_post(&busy, &cluster.url("b"), gate.call(7));
    gate.wait_for_calls(1).await;
    // The port closes within seconds, however slow this test is. Requests that have begun by then are still served.
    let connect = async || TcpStream::connect(cluster.listen("a")).await.unwrap();
    let ping =
        HeldRequest::begin(pooled, Some(&session), json!({"jsonrpc": "2.0", "id": 6, "method": "ping"}))
            .await;
    let mut requests = Vec::new();
    for id in 1..=3 {
        let count = HeldRequest::begin(connect().await, Some(&session), call(id, "count", json!({}))).await;
        requests.push((id, count, HeldRequest::begin(connect().await, None, mcp::initialize(1)).await));
    }
    let traffic = tokio::spawn(open_sessions_until_port_closes(url, Instant::now()));
    cluster.begin_drain("a", NO_DEADLINE).await.unwrap();
    wait_for("the node reports that it is draining", TIMEOUT, async || {
        let ready = cluster.admin("a", "/readyz").await?;
        anyhow::ensure!(ready.status == 503 && ready.text().contains("draining"), "{}", ready.text());
        let membership = cluster.admin_json("b", "/v1/members").await?;
        anyhow::ensure!(names_in_phase(&membership, "draining") == ["a"], "{membership}");
        Ok(())
    })
    .await;
    assert!(ping.finish().await.contains("connection: close"));
    for (counted, count, initialize) in requests {
        let response = count.finish().await;
        assert!(
            response.contains(&format!(r#""text":"{counted}""#)),
            "the node owned the session: {response}"
        );
        let response = initialize.finish().await;
        let id = response.lines().find_map(|line| line.strip_prefix("mcp-session-id: ")).unwrap();
        assert_ne!(cluster.owner("b", id).await.unwrap(), "a");
        let new = Session { id: id.to_owned(), ..session.clone() };
        new.confirm(&cluster.url("b")).await.unwrap();
        assert_eq!(new.count(&cluster.url("b"), 2).await.unwrap(), 1);
    }
    traffic.await.unwrap();
    let mut draining_node = cluster.take("a");
    gate.open();
    Gate::assert_result(&slow.await.unwrap().reply().unwrap(), 7);
    assert_eq!(draining_node.process.wait(EXIT_TIMEOUT).await.unwrap().code(), Some(0));
    assert_eq!(session.count(&cluster.url("b"), 9).await.unwrap(), 4);
    assert_eq!(busy.count(&cluster.url("c"), 9).await.unwrap(), 1);
}

/// Opens and uses sessions at a node whose drain begins after `began`. The node must serve them for 5 s, or until it
/// has had no request for 2 s.
async fn open_sessions_until_port_closes(url: String, began: Instant) {
    let mut last_served = began;
    loop {
        let sent = Instant::now();
        match async { Session::open(&url).await?.count(&url, 2).await }.await {
            Ok(count) => assert_eq!(count, 1),
            Err(error) => {
                let open_until = (began + Duration::from_secs(5)).min(last_served + Duration::from_secs(2));
                return assert!(Instant::now() >= open_until, "{error:#}");
            }
        }
        last_served = sent;
        assert!(began.elapsed() < 2 * EXIT_TIMEOUT, "the port stays open");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// A request whose head the node has read. The node routes the request once it has the body.
struct HeldRequest {
    connection: TcpStream,
    body: String,
}

impl HeldRequest {
    async fn begin(mut connection: TcpStream, session: Option<&Session>, message: Value) -> HeldRequest {
        const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
        let mut headers = vec![("expect", "100-continue")];
        if let Some(Session { id, protocol, .. }) = session {
            headers.extend([("mcp-session-id", id.as_str()), ("mcp-protocol-version", protocol)]);
        }
        let body = message.to_string();
        let request = mcp::raw_request("POST /mcp", &headers, &body);
        connection.write_all(request.strip_suffix(&body).unwrap().as_bytes()).await.unwrap();
        let mut interim = [0; CONTINUE.len()];
        tokio::time::timeout(TIMEOUT, connection.read_exact(&mut interim)).await.unwrap().unwrap();
        assert_eq!(interim, CONTINUE);
        HeldRequest { connection, body }
    }

    /// Returns the raw response, after which the node must close the connection.
    async fn finish(mut self) -> String {
        self.connection.write_all(self.body.as_bytes()).await.unwrap();
        let mut response = String::new();
        let reading = tokio::time::timeout(TIMEOUT, self.connection.read_to_string(&mut response));
        reading.await.expect("the connection stays open").unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        response
    }
}

/// In a larger cluster, a draining node keeps serving while clients keep arriving.
#[tokio::test]
async fn last_node_exits_without_waiting_for_clients() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    drop(session.listen(&url).await.unwrap());
    let leaving = spawn_drain(&mut cluster, "a", NO_DEADLINE).await;
    wait_until("the node stops serving", TIMEOUT, async || session.count(&url, 2).await.is_err()).await;
    assert_eq!(leaving.await.unwrap(), Some(0));
}

#[tokio::test]
async fn all_nodes_drain_at_once_without_deadlock() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let mut listening = Vec::new();
    for url in cluster.urls() {
        let session = Session::open(&url).await.unwrap();
        listening.push(session.listen(&url).await.unwrap());
    }
    let mut leaving = Vec::new();
    for name in cluster.names() {
        leaving.push(spawn_drain(&mut cluster, &name, NO_DEADLINE).await);
    }
    for left in leaving {
        assert_eq!(left.await.unwrap(), Some(0));
    }
}

#[tokio::test]
async fn mass_replacement_moves_sessions_once_and_evenly() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let sessions = cluster.open_sessions(60).await;
    for name in ["c", "d"] {
        cluster.join(name).await.unwrap();
    }
    cluster.settled().await.unwrap();
    for name in ["a", "b"] {
        cluster.begin_drain(name, NO_DEADLINE).await.unwrap();
    }
    for name in ["a", "b"] {
        assert_eq!(cluster.take(name).process.wait(EXIT_TIMEOUT).await.unwrap().code(), Some(0));
    }
    let mut owners = Vec::new();
    for session in &sessions {
        assert_eq!(session.count(&cluster.url("c"), 2).await.unwrap(), 1);
        let found = cluster.lookup("c", &session.id).await.unwrap();
        assert_eq!(found["epoch"], 2, "{found}");
        owners.push(found["owner"].clone());
    }
    let at_c = owners.iter().filter(|owner| *owner == "c").count();
    assert!((10..=50).contains(&at_c), "c has {at_c} of 60 sessions");
}

#[tokio::test]
async fn killing_heir_during_drain_loses_no_session() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(4, 2).await;
    let mut sessions = Vec::new();
    for _ in 0..24 {
        sessions.push(Session::open(&cluster.url("a")).await.unwrap());
    }
    let entry = cluster.url("d");
    for session in &sessions {
        assert_eq!(session.count(&entry, 2).await.unwrap(), 1);
    }
    let leaving = spawn_drain(&mut cluster, "a", Duration::from_secs(12)).await;
    // Handover starts after 600 ms. Kill `b` when some sessions have arrived and others are in transit.
    cluster.wait_for_metric("b", "ringway_sessions", &[], |owned| owned >= 1.0).await;
    cluster.kill_and_detect("b").await.unwrap();
    for session in &sessions {
        let counted =
            tokio::time::timeout(TIMEOUT, session.count(&entry, 3)).await.expect("in time").unwrap();
        assert_eq!(counted, 2);
    }
    assert_eq!(leaving.await.unwrap(), Some(0));
    for (counted, url) in (3..).zip(cluster.urls()) {
        for session in &sessions {
            assert_eq!(session.count(&url, counted + 1).await.unwrap(), counted);
        }
    }
}

#[tokio::test]
#[ignore = "runs nine nodes"]
async fn sessions_survive_majority_draining_at_once() {
    let _cpu = Cost::TwoCores.reserve().await;
    // With stdio upstreams, a session survives only through the record that nodes pass on.
    let StdioSetup { mut cluster, .. } = counting_children(9).await;
    let sessions = cluster.open_sessions(18).await;
    let mut leaving = Vec::new();
    for name in ["a", "b", "c", "d", "e"] {
        leaving.push(spawn_drain(&mut cluster, name, Duration::from_secs(20)).await);
    }
    for left in leaving {
        assert_eq!(left.await.unwrap(), Some(0));
    }
    for url in cluster.urls() {
        for session in &sessions {
            tokio::time::timeout(TIMEOUT, session.count(&url, 2)).await.expect("in time").unwrap();
        }
    }
}

#[tokio::test]
async fn rejoined_node_does_not_reclaim_sessions() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let before = incarnation(&cluster, "b", "a").await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    assert_eq!(cluster.drain("a", EXIT_TIMEOUT).await.unwrap().code(), Some(0));
    let heir = cluster.owner("b", &session.id).await.unwrap();
    cluster.join("a").await.unwrap();
    assert!(incarnation(&cluster, "b", "a").await > before);
    for (counted, url) in (1..).zip(cluster.urls()) {
        assert_eq!(session.count(&url, counted + 1).await.unwrap(), counted);
    }
    wait_for("all agree on the owner", TIMEOUT, async || {
        for name in cluster.names() {
            let owner = cluster.owner(&name, &session.id).await?;
            anyhow::ensure!(owner == heir, "{name} says {owner}");
        }
        Ok(())
    })
    .await;
}

/// Starts draining a node. The returned task yields its exit code.
async fn spawn_drain(cluster: &mut Cluster, name: &str, deadline: Duration) -> JoinHandle<Option<i32>> {
    cluster.begin_drain(name, deadline).await.unwrap();
    let mut draining_node = cluster.take(name);
    tokio::spawn(async move { draining_node.process.wait(EXIT_TIMEOUT).await.unwrap().code() })
}

/// Sends a message in the background.
pub(super) fn spawn_post(session: &Session, url: &str, message: Value) -> JoinHandle<http::HttpResponse> {
    let session = session.clone();
    let url = url.to_owned();
    tokio::spawn(async move { session.post(&url, &message).await.unwrap() })
}

/// Sends a ping on a keep-alive connection and returns the lowercased response head.
async fn send_ping(connection: &mut TcpStream, session: &Session) -> String {
    let body = json!({"jsonrpc": "2.0", "id": 5, "method": "ping"}).to_string();
    let headers = [("mcp-session-id", session.id.as_str()), ("mcp-protocol-version", &session.protocol)];
    let request = mcp::raw_request("POST /mcp", &headers, &body);
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut received = String::new();
    // The response is an event stream. A chunked one ends with an empty chunk.
    let end = |received: &str| if received.contains("content-length:") { "}\n\n" } else { "0\r\n\r\n" };
    while !received.ends_with(end(&received)) {
        let mut buffer = [0; 4_096];
        let len = tokio::time::timeout(TIMEOUT, connection.read(&mut buffer)).await.unwrap().unwrap();
        assert_ne!(len, 0, "it ended early: {received}");
        received.push_str(&String::from_utf8_lossy(&buffer[..len]));
    }
    assert!(received.starts_with("HTTP/1.1 200"), "{received}");
    received.split("\r\n\r\n").next().unwrap_or_default().to_ascii_lowercase()
}

async fn incarnation(cluster: &Cluster, by: &str, of: &str) -> u64 {
    let membership = cluster.admin_json(by, "/v1/members").await.unwrap();
    let listed = membership["members"].as_array().unwrap();
    let node = listed.iter().find(|member: &&Value| member["name"] == of).unwrap();
    node["incarnation"].as_u64().unwrap()
}
