//! Breaks the connections of running calls. The client must get each message once, and the server must run the call once.

mod sdks;
mod server;

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::real::{Cluster, Gate, Plan, Route, Session, Stream, Upstream, http, mcp, upstream};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::prepare::open_owned_by;
use server::{EARLY_HEAD, EVENTS, EVENTS_WITH_IDS, JSON, LATE_EVENTS, STATELESS, STREAMING};

const TIMEOUT: Duration = Duration::from_secs(60);
const WITH_SESSIONS: [&str; 5] = [JSON, EARLY_HEAD, EVENTS, LATE_EVENTS, EVENTS_WITH_IDS];
/// More than a bridge can replay.
const LARGE_LEN: usize = 6 * 1024 * 1024;

async fn start(plan: Plan) -> Cluster {
    plan.config(server::start().await).start().await.unwrap()
}

/// A call that waits at its own gate, with all that its client has received.
struct Call {
    session: Session,
    path: &'static str,
    gate: Gate,
    request: Value,
    stream: Option<Stream>,
    ids: Vec<String>,
    messages: Vec<Value>,
}

impl Call {
    /// Sends a call through the node `entry`, in a session of the node `a`. Returns once the client has an event id.
    async fn begin(cluster: &Cluster, entry: &str, path: &'static str, len: usize) -> Call {
        let session = if path == STATELESS {
            Session { id: String::new(), protocol: mcp::PROTOCOL.into(), client: http::Client::default() }
        } else {
            open_owned_by(cluster, "a", path).await
        };
        let gate = Gate::closed().await;
        let request = mcp::call(7, "work", json!({"gate": gate.arguments()["gate"], "len": len}));
        let stream = session.post_stream(&cluster.node(entry).url(path), &request).await.unwrap();
        let mut call =
            Call { session, path, gate, request, stream: Some(stream), ids: vec![], messages: vec![] };
        while call.ids.is_empty() || ([EVENTS, EVENTS_WITH_IDS].contains(&path) && call.messages.is_empty()) {
            assert!(call.read_event().await, "{path}: {:?}", call.messages);
        }
        call.gate.wait_for_calls(1).await;
        call
    }

    async fn read_event(&mut self) -> bool {
        let Some(event) = self.stream.as_mut().unwrap().event(TIMEOUT).await.unwrap() else { return false };
        // A resumed stream begins with the id that its client has sent.
        if !(event.data.is_empty() && event.id.as_ref() == self.ids.last()) {
            self.ids.extend(event.id);
        }
        if !event.data.is_empty() {
            self.messages.push(serde_json::from_str(&event.data).unwrap());
        }
        true
    }

    fn disconnect(&mut self) {
        self.stream = None;
    }

    async fn resume(&mut self, cluster: &Cluster, name: &str) {
        let url = cluster.node(name).url(self.path);
        self.stream = Some(self.session.resume(&url, self.ids.last().unwrap()).await.unwrap());
    }

    async fn read_to_end(&mut self) {
        while self.read_event().await {}
    }

    async fn assert_completes(&mut self) {
        self.read_to_end().await;
        let has_progress = STREAMING.contains(&self.path);
        let progress = [1, 2].map(server::progress).into_iter().filter(|_| has_progress);
        let expected = Vec::from_iter(progress.chain([server::result(&self.request)]));
        assert!(self.messages == expected, "{}: {:.500}", self.path, json!(self.messages).to_string());
        assert_eq!(BTreeSet::from_iter(&self.ids).len(), self.ids.len(), "{:?}", self.ids);
        assert_eq!(self.gate.arrivals(), 1, "{}", self.path);
    }
}

#[tokio::test]
async fn client_resumes_at_any_node() {
    let cluster = start(Plan::nodes(3)).await;
    let check = async |path, entry, resumed_at, len| {
        let mut call = Call::begin(&cluster, entry, path, len).await;
        call.disconnect();
        call.resume(&cluster, "c").await;
        call.disconnect();
        call.gate.open();
        call.resume(&cluster, resumed_at).await;
        call.assert_completes().await;
    };
    let cases = [("a", "a", 1), ("a", "b", LARGE_LEN), ("b", "a", 1), ("b", "c", 1)];
    let paths = WITH_SESSIONS.into_iter().chain([STATELESS]);
    join_all(paths.flat_map(|path| cases.map(|(entry, other, len)| check(path, entry, other, len)))).await;
}

#[tokio::test]
async fn result_that_was_lost_on_its_way_is_sent_again() {
    let mut cluster = start(Plan::nodes(3)).await;
    let mut calls = join_all(WITH_SESSIONS.map(|path| Call::begin(&cluster, "b", path, 1))).await;
    // The owner keeps a delivered response only if its call was slow. This call takes a second to begin.
    Call::begin(&cluster, "b", JSON, 1).await;
    let received = Vec::from_iter(calls.iter().map(|call| (call.ids.clone(), call.messages.clone())));
    for call in &mut calls {
        call.gate.open();
        call.assert_completes().await;
    }

    let mut resume_all = async |cluster: &Cluster| {
        for (call, (ids, messages)) in calls.iter_mut().zip(received.clone()) {
            call.ids = ids;
            call.messages = messages;
            call.resume(cluster, "c").await;
            call.assert_completes().await;
        }
    };
    resume_all(&cluster).await;
    cluster.kill("b").await.unwrap();
    resume_all(&cluster).await;
}

#[tokio::test]
async fn call_outlives_its_killed_entry_node() {
    let mut cluster = start(Plan::nodes(3)).await;
    let mut calls = join_all(WITH_SESSIONS.map(|path| Call::begin(&cluster, "b", path, 1))).await;
    let mut resumed_early = join_all(WITH_SESSIONS.map(|path| Call::begin(&cluster, "b", path, 1))).await;
    for call in &mut resumed_early {
        call.disconnect();
        call.resume(&cluster, "c").await;
    }

    cluster.kill("b").await.unwrap();
    for call in &mut calls {
        call.resume(&cluster, "c").await;
    }
    for call in calls.iter_mut().chain(&mut resumed_early) {
        call.gate.open();
        call.assert_completes().await;
    }
}

#[tokio::test]
async fn call_outlives_the_drain_of_its_entry_node() {
    let mut cluster = start(Plan::nodes(3)).await;
    let mut calls = join_all(WITH_SESSIONS.map(|path| Call::begin(&cluster, "b", path, 1))).await;
    assert!(cluster.drain("b", Duration::from_secs(5)).await.unwrap().success());
    for call in &mut calls {
        // The stream may end or break, but has no error.
        let last = call.stream.as_mut().unwrap().message(TIMEOUT).await;
        assert!(!matches!(last, Ok(Some(_))), "{last:?}");
        call.resume(&cluster, "c").await;
        call.gate.open();
        call.assert_completes().await;
    }
}

/// To its peers, a frozen node is a node that is cut off.
#[tokio::test]
async fn call_outlives_the_takeover_of_its_silent_owner() {
    let cluster = start(Plan::nodes(3).default_takeover_after()).await;
    let begin = |len| WITH_SESSIONS.map(|path| Call::begin(&cluster, "b", path, len));
    let mut calls = join_all([1, LARGE_LEN].into_iter().flat_map(begin)).await;

    // Without event ids, only the entry node can fetch the response.
    let mut old_client = open_owned_by(&cluster, "a", JSON).await;
    old_client.protocol = "2025-06-18".into();
    old_client.client = http::Client::with_timeout(TIMEOUT);
    let gate = Gate::closed().await;
    let request = mcp::call(8, "work", gate.arguments());
    let url = cluster.node("b").url(JSON);
    let silence = async {
        gate.wait_for_calls(1).await;
        cluster.freeze("a").unwrap();
        gate.open();
        for call in &calls {
            call.gate.open();
        }
        cluster.wait_for_phase("b", "dead", &["a"]).await;
        cluster.thaw("a").unwrap();
    };
    let (response, ()) = tokio::join!(old_client.post(&url, &request), silence);
    assert_eq!(response.unwrap().reply().unwrap(), server::result(&request));
    assert_eq!(gate.arrivals(), 1);
    join_all(calls.iter_mut().map(Call::assert_completes)).await;
}

/// The session's next owner can't resume these calls, because their stream ends at the former owner.
#[tokio::test]
async fn bridged_call_outlives_the_takeover_of_its_silent_owner() {
    let server = Upstream::fixture_with_json().await.unwrap();
    let routes = [
        Route::command(&upstream::fixture_stdio().await.unwrap()).at("/stdio"),
        Route::upstream(&server.url).at("/json"),
        Route::merge(&[("/stdio", "")]).at("/merged-stdio"),
        Route::merge(&[("/json", "")]).at("/merged-json"),
    ];
    let config = format!("takeover_after = '1500ms'\n{}", routes.map(|route| route.to_string()).concat());
    let cluster = Plan::nodes(3).config(config).start().await.unwrap();

    let gate = Gate::closed().await;
    let mut streams = Vec::new();
    for path in ["/stdio", "/merged-stdio", "/merged-json"] {
        let session = open_owned_by(&cluster, "a", path).await;
        streams.push(session.post_stream(&cluster.node("b").url(path), &gate.call(7)).await.unwrap());
    }
    gate.wait_for_calls(streams.len()).await;
    cluster.freeze("a").unwrap();
    cluster.wait_for_phase("b", "dead", &["a"]).await;
    cluster.thaw("a").unwrap();
    cluster.settled().await.unwrap();

    gate.open();
    for stream in &mut streams {
        Gate::assert_result(&stream.message(TIMEOUT).await.unwrap().unwrap(), 7);
    }
    assert_eq!(gate.arrivals(), streams.len());
}

/// A call at its session's owner `a`, whose client has left with an event id.
struct LeftCall {
    session: Session,
    path: &'static str,
    event_id: String,
}

/// Leaves a call at `gate` on each kind of route.
async fn leave_calls(gate: &Gate) -> (Cluster, Upstream, Vec<LeftCall>) {
    let server = Upstream::fixture_with_json().await.unwrap();
    let routes = [
        Route::command(&upstream::fixture_stdio().await.unwrap()).at("/stdio").toml("state", "false"),
        Route::upstream(&server.url).at("/json"),
        Route::merge(&[("/stdio", "")]).at("/merged-stdio"),
        Route::merge(&[("/json", "")]).at("/merged-json"),
    ];
    let config = format!("takeover_after = '1500ms'\n{}", routes.map(|route| route.to_string()).concat());
    let cluster = Plan::nodes(3).config(config).start().await.unwrap();
    let leave = async |path| {
        let session = open_owned_by(&cluster, "a", path).await;
        let mut stream = session.post_stream(&cluster.node("a").url(path), &gate.call(7)).await.unwrap();
        let event_id = stream.event(TIMEOUT).await.unwrap().unwrap().id.unwrap();
        (LeftCall { session, path, event_id }, stream)
    };
    let calls = join_all(["/stdio", "/json", "/merged-stdio", "/merged-json"].map(leave)).await;
    gate.wait_for_calls(calls.len()).await;
    (cluster, server, calls.into_iter().map(|(call, _)| call).collect())
}

async fn assert_results(cluster: &Cluster, calls: &[LeftCall], gate: &Gate) {
    for LeftCall { session, path, event_id } in calls {
        let mut stream = session.resume(&cluster.node("c").url(path), event_id).await.unwrap();
        let reply = stream.message(TIMEOUT).await.unwrap().unwrap();
        assert!(reply.get("result").is_some(), "{path}: {reply}");
        Gate::assert_result(&reply, 7);
    }
    assert_eq!(gate.arrivals(), calls.len());
}

#[tokio::test]
async fn results_outlive_the_drain_of_their_node() {
    let gate = Gate::closed().await;
    let (mut cluster, _server, calls) = leave_calls(&gate).await;
    cluster.begin_drain("a", TIMEOUT).await.unwrap();
    cluster.wait_for_phase("c", "draining", &["a"]).await;
    gate.open();
    assert!(cluster.take("a").process.wait(2 * TIMEOUT).await.unwrap().success());
    assert_results(&cluster, &calls, &gate).await;
}

#[tokio::test]
async fn results_outlive_the_takeover_of_their_node() {
    let gate = Gate::closed().await;
    let (cluster, _server, calls) = leave_calls(&gate).await;
    cluster.freeze("a").unwrap();
    gate.open();
    cluster.wait_for_phase("c", "dead", &["a"]).await;
    cluster.thaw("a").unwrap();
    cluster.settled().await.unwrap();
    assert_results(&cluster, &calls, &gate).await;
}

#[tokio::test]
async fn merged_call_is_resumed_after_the_takeover_of_its_silent_owner() {
    let merged = Route::merge(&[(EVENTS, "")]).at("/merged");
    let config = format!("{}{merged}", server::start().await);
    let cluster = Plan::nodes(3).config(config).default_takeover_after().start().await.unwrap();
    let mut call = Call::begin(&cluster, "b", "/merged", 1).await;
    // The member's stream gets its first id after its first message.
    while !call.ids.last().unwrap().contains('~') {
        assert!(call.read_event().await);
    }
    call.disconnect();

    cluster.freeze("a").unwrap();
    cluster.wait_for_phase("c", "dead", &["a"]).await;
    cluster.thaw("a").unwrap();
    call.resume(&cluster, "c").await;
    call.gate.open();
    call.read_to_end().await;
    assert_eq!(call.messages.last(), Some(&server::result(&call.request)));
    assert_eq!(call.gate.arrivals(), 1);
}

/// The entry node's peers are silent for so long that it closes its client port.
#[tokio::test]
async fn stranded_entry_node_waits_for_its_clients_result() {
    let route = Route::command(&upstream::fixture_stdio().await.unwrap());
    let cluster = Plan::nodes(3).config(format!("takeover_after = '1500ms'\n{route}")).start().await.unwrap();
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let gate = Gate::closed().await;
    let mut stream = session.post_stream(&cluster.url("b"), &gate.call(7)).await.unwrap();
    gate.wait_for_calls(1).await;

    for name in ["a", "c"] {
        cluster.freeze(name).unwrap();
    }
    cluster.wait_for_phase("b", "dead", &["a", "c"]).await;
    for name in ["a", "c"] {
        cluster.thaw(name).unwrap();
    }
    gate.open();
    Gate::assert_result(&stream.message(TIMEOUT).await.unwrap().unwrap(), 7);
}

#[tokio::test]
async fn call_of_a_crashed_owner_gets_an_error() {
    let mut cluster = start(Plan::nodes(3)).await;
    let mut connected = join_all(WITH_SESSIONS.map(|path| Call::begin(&cluster, "b", path, 1))).await;
    let mut resumed = join_all(WITH_SESSIONS.map(|path| Call::begin(&cluster, "a", path, 1))).await;
    cluster.kill("a").await.unwrap();
    for call in &mut resumed {
        call.resume(&cluster, "c").await;
    }
    for call in connected.iter_mut().chain(&mut resumed) {
        call.read_to_end().await;
        let error = call.messages.last().unwrap();
        mcp::assert_error(error, 7, -31001);
        assert_eq!(error["error"]["data"]["mayHaveRun"], true);
        assert_eq!(call.gate.arrivals(), 1);
    }
}

#[tokio::test]
async fn event_id_fetches_nothing_in_another_session() {
    let cluster = start(Plan::nodes(2)).await;
    let mut call = Call::begin(&cluster, "a", JSON, 1).await;
    call.gate.open();
    let url = cluster.node("b").url(JSON);
    let stranger = Session::open(&url).await.unwrap();
    let mut stolen = stranger.resume(&url, &call.ids[0]).await.unwrap();
    let reply = stolen.message(TIMEOUT).await.unwrap().unwrap();
    assert_eq!(reply["error"]["data"]["reason"], "answer_lost", "{reply}");
    call.assert_completes().await;
}
