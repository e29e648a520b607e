//! Tests calls whose stdio server runs at a frozen node, which is not the session's owner.

use std::time::Duration;

use cluster_tests::real::{
    Cluster, Gate, Plan, Refusal, Route, Session, http, keep_alive, marked, mcp, system, upstream,
};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::drain::spawn_post;
use super::prepare::api_keys;

/// After this long, no node takes a frozen peer for responsive.
const WELL_AFTER: Duration = Duration::from_secs(2);

/// A session, and its server at another node.
struct Setup {
    cluster: Cluster,
    session: Session,
    /// The URL of the session's owner.
    url: String,
    host: String,
    process: String,
}

impl Setup {
    async fn start(scope: Option<&str>) -> Setup {
        let mark = marked::new("frozen-host");
        let (keys, key_file) = api_keys(["a", "b", "c", "d", "e", "f", "g", "h", "i"]).await;
        let route = Route::command(&upstream::fixture_stdio().await.unwrap())
            .table("auth", &[("api_keys", &key_file)])
            .toml("sandbox", "false")
            .toml("rebalance", "false");
        let route = match scope {
            Some(scope) => route.text("state", scope).env(&[(marked::VARIABLE, &mark), ("DATA", "{state}")]),
            // An unsaved server that may not sleep stays at its session's owner.
            None => route.toml("state", "false").text("sleep_after", "1h").env(&[(marked::VARIABLE, &mark)]),
        };
        let cluster =
            Plan::nodes(3).config(format!("takeover_after = '10s'\n{route}")).start().await.unwrap();
        let mut sessions = Vec::new();
        for (key, url) in keys.iter().zip(cluster.urls().iter().cycle()) {
            let session = Session::open_as(http::Client::with_token(key), url).await.unwrap();
            sessions.push((cluster.owner("a", &session.id).await.unwrap(), session));
        }

        // One owner's servers restart first, until gossip has told an owner that it has more than its share.
        for first in cluster.names().into_iter().cycle().take(30) {
            marked::kill_all(&mark);
            cluster.wait_for_total("ringway_children", &[], |children| children == 0.0).await;
            sleep(WELL_AFTER).await;
            sessions.sort_by_key(|(owner, _)| *owner != first);
            for (owner, session) in &sessions {
                let url = cluster.url(owner);
                let process = session.call(&url, 2, "whoami", json!({})).await.unwrap();
                let host = host_of(&cluster, &process);
                if host != *owner {
                    return Setup { cluster, session: session.clone(), url, host, process };
                }
            }
        }
        panic!("every server runs at its session's owner");
    }

    async fn start_call(&self, gate: &Gate) -> JoinHandle<http::HttpResponse> {
        let running = spawn_post(&self.session, &self.url, gate.call(3));
        gate.wait_for_calls(1).await;
        running
    }

    fn ask_for_process(&self) -> JoinHandle<http::HttpResponse> {
        spawn_post(&self.session, &self.url, mcp::call(4, "whoami", json!({})))
    }
}

/// Returns the node of the process that has answered `whoami`.
fn host_of(cluster: &Cluster, process: &str) -> String {
    let is_host = |name: &String| {
        let children = system::descendants(cluster.node(name).process.pid());
        children.iter().any(|child| process.starts_with(&format!("{}:", child.pid)))
    };
    cluster.names().into_iter().find(is_host).unwrap_or_else(|| panic!("no node runs {process}"))
}

async fn reply(call: JoinHandle<http::HttpResponse>) -> Value {
    call.await.unwrap().reply().unwrap()
}

/// Checks that a freeze fails the running call and no later one, which gets the `refusal` from the next server.
async fn freeze_host(scope: Option<&str>, refusal: Option<Refusal>) {
    let (setup, gate) = (Setup::start(scope).await, Gate::closed().await);
    setup.session.count(&setup.url, 2).await.unwrap();
    let running = setup.start_call(&gate).await;
    setup.cluster.freeze(&setup.host).unwrap();
    sleep(WELL_AFTER).await;

    let mut result = reply(setup.ask_for_process()).await;
    if let Some(refusal) = refusal {
        refusal.assert(&result);
        result = reply(setup.ask_for_process()).await;
    }
    let process = mcp::result_text(&result).unwrap_or_else(|| panic!("the later call failed: {result}"));
    assert_ne!(host_of(&setup.cluster, process), setup.host);
    assert_eq!(reply(running).await["error"]["data"], json!({"reason": "server_lost", "mayHaveRun": true}));
}

#[tokio::test]
async fn running_call_outlasts_the_takeover_of_its_host() {
    let (setup, gate) = (Setup::start(None).await, Gate::closed().await);
    let running = setup.start_call(&gate).await;
    setup.cluster.freeze(&setup.host).unwrap();
    gate.open();
    let observer = setup.cluster.names().into_iter().find(|name| *name != setup.host).unwrap();
    setup.cluster.wait_for_phase(&observer, "dead", &[&setup.host]).await;
    setup.cluster.thaw(&setup.host).unwrap();
    Gate::assert_result(&reply(running).await, 3);
}

#[tokio::test]
async fn later_call_reaches_next_server_of_session() {
    freeze_host(Some("session"), Some(Refusal::StateLost)).await;
}

#[tokio::test]
async fn later_call_reaches_next_server_of_caller() {
    freeze_host(Some("caller"), Some(Refusal::StateLost)).await;
}

#[tokio::test]
async fn later_call_reaches_next_shared_server() {
    freeze_host(Some("shared"), Some(Refusal::StateLost)).await;
}

#[tokio::test]
async fn later_call_runs_in_next_server_that_may_sleep() {
    freeze_host(None, None).await;
}

#[tokio::test]
async fn short_pause_of_host_breaks_nothing() {
    let (setup, gate) = (Setup::start(Some("session")).await, Gate::closed().await);
    let running = setup.start_call(&gate).await;
    setup.cluster.freeze(&setup.host).unwrap();
    sleep(WELL_AFTER).await;
    let later = setup.ask_for_process();
    sleep(WELL_AFTER).await;
    setup.cluster.thaw(&setup.host).unwrap();

    gate.open();
    Gate::assert_result(&reply(running).await, 3);
    mcp::assert_result(&reply(later).await, 4, &setup.process);
}

#[tokio::test]
async fn long_pause_of_all_nodes_breaks_nothing() {
    /// Above `takeover_after`, and the 20 s after which a connection between nodes counts as idle.
    const PAUSE: Duration = Duration::from_secs(22);

    let (setup, gate) = (Setup::start(Some("caller")).await, Gate::closed().await);
    let Setup { cluster, session, url, process, .. } = &setup;
    let mut client = keep_alive::Client::connect(cluster.listen("a")).await.unwrap();
    let mut running = session.post_stream(url, &gate.call(3)).await.unwrap();
    gate.wait_for_calls(1).await;
    cluster.names().iter().for_each(|name| cluster.freeze(name).unwrap());
    sleep(PAUSE).await;
    cluster.names().iter().for_each(|name| cluster.thaw(name).unwrap());

    // The pause has not used up the `header_timeout` of a new connection. Its request lacks only a key.
    cluster.admin("a", "/livez").await.unwrap();
    let request = mcp::raw_request("POST /mcp", &[], &mcp::initialize(1).to_string());
    assert_eq!(client.exchange(request.as_bytes()).await.unwrap().status().unwrap(), 401);
    gate.open();
    Gate::assert_result(&running.message(http::RESPONSE_TIMEOUT).await.unwrap().unwrap(), 3);
    mcp::assert_result(&reply(setup.ask_for_process()).await, 4, process);
}
