//! Runs the layout of `deploy/azure/cluster` in front of three replicas behind a sticky Traefik.

mod environment;
mod ingress;
mod replacement;

use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::real::clients::{Report, RunningDriver};
use cluster_tests::real::http::{self, Client};
use cluster_tests::real::traefik::Traefik;
use cluster_tests::real::{
    Cost, DriverConfig, Refusal, Session, Tool, Upstream, places, prepared, wait_until,
};
use environment::{Environment, Layout, Revision};
use serde_json::json;

const DEADLINE: Duration = Duration::from_secs(90);
const SESSIONS_PER_SDK: usize = 3;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Terraform, Traefik, HAProxy and the SDKs"]
async fn sessions_survive_on_container_apps() {
    let _cpu = Cost::Core.reserve().await;
    let mut app = McpApp::start().await;
    let memory = prepared::npm("typescript").unwrap().bin("mcp-server-memory");
    let env = r#"{ MEMORY_FILE_PATH = "{state}/notes.json" }"#;
    let notes =
        format!(r#"[{{ path = "/notes", state = true, command = {}, env = {env} }}]"#, json!([memory]));
    let variables = json!({
        "name": "ringway", "upstream": app.traefik.url(), "drain_seconds": 30, "settings": {"RINGWAY_ROUTE": notes},
    });
    let azure = Environment::start(Layout::render(&variables).await).await;
    let mut nodes = azure.start_all(&[]).await;

    let notes_url = azure.url("/notes");
    let notes = Session::open_as(Client::with_token(&azure.api_key), &notes_url).await.unwrap();
    let entities = json!({"entities": [{"name": "kept", "entityType": "note", "observations": []}]});
    notes.call(&notes_url, 2, "create_entities", entities).await.unwrap();
    let early_clients = start_clients(&azure, &app).await;

    app.replace_replica().await;

    nodes[0].process.kill().await.unwrap();
    app.wait_for_calls().await;
    nodes[0] = azure.start_revision("ringway-a", &[]).await;
    azure.switch_to(&nodes[0]);
    azure.wait_until_connected().await;

    let late_clients = start_clients(&azure, &app).await;
    let opened = app.opened_sessions();
    for (index, old) in std::mem::take(&mut nodes).into_iter().enumerate() {
        // Azure does not document whether TCP connections outlast a change of revisions.
        nodes.push(replace_revision(&azure, &app, old, index > 0).await);
    }
    let _nodes = replacement::replace_all_at_once(&azure, nodes).await;
    app.wait_for_calls().await;
    assert_eq!(app.opened_sessions(), opened, "every session stays at its replica");
    notes.expect_refusal(&notes_url, "read_graph", Refusal::Restarted).await;
    let graph = notes.call(&notes_url, 3, "read_graph", json!({})).await.unwrap();
    assert!(graph.contains("kept"), "the state outlives all disks: {graph}");

    for driver in early_clients {
        assert_kept_sessions(&driver.finish().await.unwrap());
    }
    for driver in late_clients {
        driver.finish().await.unwrap().assert_no_errors();
    }
}

/// Runs a revision that takes no turns beside `old`, before and after the ingress switches. Then stops `old`.
async fn replace_revision(
    azure: &Environment,
    app: &McpApp,
    old: Revision,
    cuts_connections: bool,
) -> Revision {
    let name = old.process.name();
    let new = azure.start_revision(name, &[("RINGWAY_REPLACE_IN_TURNS", "false")]).await;
    app.wait_for_calls().await;
    azure.switch_to(&new);
    if cuts_connections {
        azure.cut_peer_connections();
    }
    app.wait_for_calls().await;
    let readiness = http::get(&azure.admin_url(name, "/readyz")).await.unwrap();
    assert_eq!(readiness.status, 503, "the new revision of {name} waits for the old one");
    azure.deactivate(old).await;
    azure.wait_until_connected().await;
    new
}

/// Starts both SDKs, which drop cookies, and waits until their sessions are at work.
async fn start_clients(azure: &Environment, app: &McpApp) -> Vec<RunningDriver> {
    let expected = app.opened_sessions() + 2 * SESSIONS_PER_SDK;
    let mut config = DriverConfig::paced(
        vec![azure.url("/mcp")],
        Tool::Echo,
        SESSIONS_PER_SDK,
        Duration::from_millis(300),
    );
    config.token_file = Some(places::scratch_file("token", &azure.api_key).unwrap());
    let drivers = config.start_all_sdks().await.unwrap();
    wait_until("the sessions are open", DEADLINE, async || app.opened_sessions() >= expected).await;
    app.wait_for_calls().await;
    drivers
}

/// A kill may fail the calls and break the streams that were open, but every session lasts until its client ends it.
fn assert_kept_sessions(report: &Report) {
    println!("{report:?}");
    let broken_streams = report.errors.iter().filter(|error| error.contains("SSE stream")).count();
    let refusals = report.errors.iter().filter(|error| error.contains("This call was not run")).count();
    assert_eq!((report.error_count, report.wrong), (report.lost + broken_streams + refusals, 0));
    assert!(refusals <= SESSIONS_PER_SDK, "more than one refusal for each session of the replaced replica");
    assert!(report.lost <= 2 * SESSIONS_PER_SDK, "more than one failed call for each session and kill");
    assert!(!report.statuses.keys().any(|status| status.ends_with("404")));
    assert_eq!(report.statuses.get("DELETE 200"), Some(&SESSIONS_PER_SDK));
}

/// The existing app: replicas of server-everything, which logs its sessions and requests.
struct McpApp {
    replicas: Vec<Upstream>,
    traefik: Traefik,
}

impl McpApp {
    async fn start() -> McpApp {
        let replicas = Upstream::replicas(3, Upstream::everything).await.unwrap();
        let traefik = Traefik::start(&addresses(&replicas)).await.unwrap();
        wait_until("Traefik has its routes", DEADLINE, async || {
            http::get(&traefik.url()).await.unwrap().status != 404
        })
        .await;
        McpApp { replicas, traefik }
    }

    /// Kills a replica that has sessions, and adds one at a new address.
    async fn replace_replica(&mut self) {
        let opened = self.opened_sessions();
        let mut old = std::mem::replace(&mut self.replicas[0], Upstream::everything().await.unwrap());
        assert!(self.opened_sessions() < opened, "the replica has sessions");
        self.traefik.set_servers(&addresses(&self.replicas));
        old.process.kill().await.unwrap();
        self.wait_for_calls().await;
    }

    fn opened_sessions(&self) -> usize {
        self.count_log_lines("Session initialized")
    }

    /// Waits for some seconds' worth of the clients' calls.
    async fn wait_for_calls(&self) {
        let count = || self.count_log_lines("Received MCP POST");
        let expected = count() + 100;
        wait_until("calls reach the replicas", DEADLINE, async || count() >= expected).await;
    }

    fn count_log_lines(&self, text: &str) -> usize {
        self.replicas
            .iter()
            .flat_map(|replica| replica.process.stdout())
            .filter(|line| line.contains(text))
            .count()
    }
}

fn addresses(replicas: &[Upstream]) -> Vec<SocketAddr> {
    replicas.iter().map(|replica| replica.address().unwrap()).collect()
}
