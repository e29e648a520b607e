//! Merges real servers for real SDK clients.

use std::process::Stdio;

use cluster_tests::chaos::state::{Scope, Server};
use cluster_tests::real::balancer::Balancer;
use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::cpu::Cost;
use cluster_tests::real::route::Route;
use cluster_tests::real::tours::{self, Resources, SdkClient, Target, Tour, Transport};
use cluster_tests::real::upstream::{self, Upstream};
use cluster_tests::real::{Refusal, marked, mcp, places, prepared};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use super::{TIMEOUT, replace_node, wait_for_no_sessions};

/// Starts nodes that merge server-everything, server-memory with state, and `fastmcp`.
async fn start(nodes: usize, prefixes: [&str; 3], fastmcp: &Upstream, mark: &str) -> Cluster {
    let env = [(marked::VARIABLE, mark)];
    let members: Vec<_> = ["/everything", "/memory", "/fastmcp"].into_iter().zip(prefixes).collect();
    let routes = [
        Route::merge(&members),
        Route::command(&upstream::everything_stdio().unwrap()).env(&env).at("/everything"),
        Server::Memory.route(Scope::Session, &env).await.unwrap().at("/memory"),
        Route::upstream(&fastmcp.url).at("/fastmcp"),
    ];
    Plan::nodes(nodes).routes(&routes).start().await.unwrap()
}

/// An SDK client with one session, which calls tools on command (`cluster-tests/clients/remote`).
struct RemoteClient {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl RemoteClient {
    fn start_both(url: &str) -> [Self; 2] {
        let sources = places::client_sources().join("remote");
        let mut node = Command::new("node");
        // Only evaluated code finds packages in the working directory.
        let script = std::fs::read_to_string(sources.join("remote.mjs")).unwrap();
        node.args(["--input-type=module", "--eval", &script])
            .current_dir(prepared::npm("typescript").unwrap().dir);
        let mut python = Command::new(prepared::python("python-v2").unwrap());
        python.arg(sources.join("remote.py"));
        [node, python].map(|mut command| {
            command.env("URL", url).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
            let mut process = command.spawn().unwrap();
            Self { output: BufReader::new(process.stdout.take().unwrap()).lines(), process }
        })
    }

    /// Returns whether a call is refused, which must be with `refusal`.
    async fn is_refused(&mut self, tool: &str, arguments: Value, refusal: Refusal) -> bool {
        let Some(found) = Refusal::of(&self.send(tool, arguments).await) else { return false };
        assert_eq!(found, refusal, "{tool}");
        true
    }

    async fn call(&mut self, tool: &str, arguments: Value) -> String {
        let reply = self.send(tool, arguments).await;
        assert_ne!(reply["result"]["isError"], true, "{reply}");
        mcp::result_text(&reply).unwrap().to_owned()
    }

    /// Returns the tool's result as a JSON-RPC response.
    async fn send(&mut self, tool: &str, arguments: Value) -> Value {
        let line = format!("{}\n", json!([tool, arguments]));
        self.process.stdin.as_mut().unwrap().write_all(line.as_bytes()).await.unwrap();
        let text = timeout(3 * TIMEOUT, self.output.next_line()).await.unwrap().unwrap();
        let result: Value = text.unwrap_or_else(|| panic!("{tool} failed")).parse().unwrap();
        json!({ "result": result })
    }

    /// Writes to both members with state, and checks that they have all earlier writes.
    async fn check_round(&mut self, round: usize) {
        let entity = json!({"name": format!("round-{round}"), "entityType": "round", "observations": []});
        self.call("memory_create_entities", json!({"entities": [entity]})).await;
        let graph: Value = serde_json::from_str(&self.call("memory_read_graph", json!({})).await).unwrap();
        assert_eq!(graph["entities"].as_array().unwrap().len(), round, "{graph}");
        assert_eq!(self.call("fast_count", json!({})).await, round.to_string());
        assert_eq!(self.call("echo", json!({"message": "hi"})).await, "Echo: hi");
    }
}

async fn merged_ids(cluster: &Cluster) -> Vec<Value> {
    let listed = cluster.admin_json(&cluster.names()[0], "/v1/sessions?scope=cluster").await.unwrap();
    let sessions = listed["sessions"].as_array().unwrap().iter();
    sessions.filter(|session| session["route"] == "/mcp").map(|session| session["id"].clone()).collect()
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn sdk_sessions_keep_their_state_while_all_nodes_are_replaced() {
    let _cpu = Cost::Core.reserve().await;
    let mark = marked::new("member");
    let fastmcp = Upstream::fastmcp().await.unwrap();
    let mut cluster = start(3, ["", "memory_", "fast_"], &fastmcp, &mark).await;
    let balancer = Balancer::start(cluster.listen_addrs()).await.unwrap();
    let mut clients = RemoteClient::start_both(&balancer.url("/mcp"));
    for client in &mut clients {
        client.check_round(1).await;
    }
    let ids = merged_ids(&cluster).await;
    assert_eq!(ids.len(), 2);
    let mut restarts = 0;
    for (round, (name, drains)) in (2..).zip([("a", false), ("b", true), ("c", false)]) {
        let leaving = cluster.listen(name);
        balancer
            .set_targets(cluster.listen_addrs().into_iter().filter(|address| *address != leaving).collect());
        replace_node(&mut cluster, name, drains).await;
        balancer.set_targets(cluster.listen_addrs());
        for client in &mut clients {
            // The other members have survived, or have run only a read-only tool.
            restarts +=
                usize::from(client.is_refused("memory_read_graph", json!({}), Refusal::Restarted).await);
            client.check_round(round).await;
        }
    }
    assert!(restarts >= clients.len(), "each client's server has moved");
    assert_eq!(merged_ids(&cluster).await, ids);
    for mut client in clients {
        // Closes stdin, which makes the client delete its session.
        assert!(timeout(TIMEOUT, client.process.wait()).await.unwrap().unwrap().success());
    }
    wait_for_no_sessions(&cluster, &mark).await;
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn sdks_get_progress_logs_and_requests_of_members() {
    let _cpu = Cost::Core.reserve().await;
    let fastmcp = Upstream::fastmcp().await.unwrap();
    let cluster = start(1, [""; 3], &fastmcp, &marked::new("member")).await;
    let resources = Resources { folder: Default::default(), page: String::new() };
    let tours = [tours::Server::Everything, tours::Server::FastMcp].map(|server| {
        Tour::new(server, Transport::StreamableHttp, Target::Url(cluster.url("a")), 1, &resources)
    });
    for client in [SdkClient::TypeScriptV2, SdkClient::PythonV2] {
        for outcome in client.run(&tours).await.unwrap() {
            assert_eq!(outcome.error, None, "{client:?}: {}", outcome.name);
        }
    }
}
