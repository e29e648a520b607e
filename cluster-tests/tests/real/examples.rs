//! Runs each configuration in `deploy/examples/`. Only addresses are replaced, by flags and environment variables.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::real::binaries::{self, run_ringway};
use cluster_tests::real::http::{self, Client};
use cluster_tests::real::https::Authority;
use cluster_tests::real::mcp::{self, Session};
use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::upstream::Upstream;
use cluster_tests::real::wait::{wait_for, wait_until};
use cluster_tests::real::{places, ports, system};
use serde_json::json;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(30);
const ANY_PORT: &str = "127.0.0.1:0";

fn examples_dir() -> PathBuf {
    places::workspace().join("deploy/examples")
}

/// A copy of one example in a scratch directory, with `ringway` on its `PATH`.
struct Example {
    dir: PathBuf,
    config: PathBuf,
}

struct Node {
    process: Process,
    url: String,
    admin: SocketAddr,
}

impl Example {
    async fn copy(file: &str) -> Example {
        let dir = places::scratch("example").unwrap();
        let config = dir.join(file);
        let text = std::fs::read_to_string(examples_dir().join(file)).unwrap();
        let text = if system::is_portable() { text.replace("# sandbox =", "sandbox =") } else { text };
        std::fs::write(&config, text).unwrap();
        std::os::unix::fs::symlink(binaries::ringway().await.unwrap(), dir.join("ringway")).unwrap();
        Example { dir, config }
    }

    /// Appends a new key to the file `api-keys`, and returns the key.
    async fn add_api_key(&self, name: &str) -> String {
        let output = run_ringway(&["api-key", name]).await.unwrap();
        let file = self.dir.join("api-keys");
        let lines = std::fs::read_to_string(&file).unwrap_or_default() + &output.stdout;
        std::fs::write(file, lines).unwrap();
        output.stderr.split_whitespace().last().unwrap().to_owned()
    }

    /// Checks that the example is valid without overrides, then starts a node with the variables `env`.
    async fn start(&self, name: &str, env: &[(&str, &str)]) -> Node {
        let config = self.config.to_str().unwrap();
        let check = run_ringway(&["check", config]).await.unwrap();
        assert_eq!(check.code, Some(0), "{}", check.stderr);

        let mut command = Command::new(self.dir.join("ringway"));
        command.args(["node", "--config", config, "--name", name, "--listen", ANY_PORT, "--admin", ANY_PORT]);
        command.env("PATH", &self.dir).env("RINGWAY_PEER", ANY_PORT).envs(env.iter().copied());
        let (process, ready_line) =
            Process::spawn(name, command, &self.dir, Ready::Stdout("ringway ready "), TIMEOUT).await.unwrap();
        let address = |key: &str| -> SocketAddr {
            ready_line.split(' ').find_map(|word| word.strip_prefix(key)).unwrap().parse().unwrap()
        };
        Node { process, url: format!("http://{}/mcp", address("listen=")), admin: address("admin=") }
    }
}

#[test]
fn every_example_is_tested_and_listed() {
    let tests = include_str!("examples.rs");
    let readme = std::fs::read_to_string(examples_dir().join("README.md")).unwrap();
    for entry in std::fs::read_dir(examples_dir()).unwrap() {
        let file = entry.unwrap().file_name().into_string().unwrap();
        if file != "README.md" {
            assert!(tests.contains(&format!("Example::copy({file:?})")), "{file} has no test");
            assert!(readme.contains(&format!("]({file})")), "README.md does not list {file}");
        }
    }
}

#[tokio::test]
async fn replicas_share_the_sessions() {
    let example = Example::copy("replicas.toml").await;
    let replicas = Upstream::replicas(2, Upstream::demo).await.unwrap();
    let node = example.start("a", &[("REPLICA_1", &replicas[0].url), ("REPLICA_2", &replicas[1].url)]).await;
    let callers = [Session::open(&node.url).await.unwrap(), Session::open(&node.url).await.unwrap()];
    for caller in &callers {
        assert_eq!(caller.count(&node.url, 2).await.unwrap(), 1);
    }

    let upstreams = run_ringway(&["upstreams", "--admin", &format!("http://{}", node.admin)]).await.unwrap();
    let rows = upstreams.stdout.lines().skip(1);
    let sessions: Vec<_> = rows.filter_map(|row| row.split_whitespace().nth(4)).collect();
    assert_eq!(sessions, ["1", "1"], "{}", upstreams.stdout);
}

#[tokio::test]
async fn stdio_server_keeps_sessions_apart() {
    let node = Example::copy("stdio.toml").await.start("a", &[]).await;
    let first = Session::open(&node.url).await.unwrap();
    let second = Session::open(&node.url).await.unwrap();
    assert_eq!(first.count(&node.url, 2).await.unwrap(), 1);
    assert_eq!(first.count(&node.url, 2).await.unwrap(), 2);
    assert_eq!(second.count(&node.url, 2).await.unwrap(), 1);
}

#[tokio::test]
async fn durable_state_survives_a_crash() {
    let example = Example::copy("durable-state.toml").await;
    let key = example.add_api_key("ann").await;
    for expected in [1, 2] {
        let mut node = example.start("a", &[]).await;
        let caller = Session::open_as(Client::with_token(&key), &node.url).await.unwrap();
        assert_eq!(caller.count(&node.url, 2).await.unwrap(), expected);
        node.process.kill().await.unwrap();
    }
}

#[tokio::test]
async fn api_keys_select_the_allowed_tools() {
    let example = Example::copy("api-keys.toml").await;
    let admin_key = example.add_api_key("admin-ann").await;
    let user_key = example.add_api_key("bob").await;
    let server = Upstream::demo().await.unwrap();
    let node = example.start("a", &[("MCP_URL", &server.url)]).await;

    assert_eq!(mcp::post(&node.url, &[], mcp::initialize(1)).await.status, 401);
    let admin = Session::open_as(Client::with_token(&admin_key), &node.url).await.unwrap();
    assert_eq!(admin.count(&node.url, 2).await.unwrap(), 1);
    let user = Session::open_as(Client::with_token(&user_key), &node.url).await.unwrap();
    assert_eq!(user.call(&node.url, 2, "echo", json!({"text": "hello"})).await.unwrap(), "hello");
    let denied = user.post(&node.url, &mcp::call(3, "count", json!({}))).await.unwrap();
    assert_eq!(denied.reply().unwrap()["error"]["message"], "Unknown tool: count");

    let audit_file = example.dir.join("audit.jsonl");
    let has_three_calls =
        async || std::fs::read_to_string(&audit_file).is_ok_and(|text| text.lines().count() == 3);
    wait_until("the audit trail has all calls", TIMEOUT, has_three_calls).await;
}

#[tokio::test]
async fn cluster_serves_a_session_at_every_node() {
    let example = Example::copy("cluster.toml").await;
    std::fs::write(example.dir.join("cluster.key"), run_ringway(&["secret"]).await.unwrap().stdout).unwrap();
    let authority = Authority::new();
    let (cert, key) = authority.issue();
    std::fs::write(example.dir.join("cert.pem"), cert).unwrap();
    std::fs::write(example.dir.join("key.pem"), key).unwrap();

    // The first node also needs a seed list that replaces the file's, so its port is chosen in advance.
    let seed = ports::free_address().unwrap().to_string();
    let nodes = [
        example.start("a", &[("RINGWAY_SEEDS", &seed), ("RINGWAY_PEER", &seed)]).await,
        example.start("b", &[("RINGWAY_SEEDS", &seed)]).await,
        example.start("c", &[("RINGWAY_SEEDS", &seed)]).await,
    ];
    for node in &nodes {
        wait_for("all nodes are active", TIMEOUT, async || {
            let view = http::get(&format!("http://{}/v1/members", node.admin)).await?.json()?;
            let members = view["members"].as_array().into_iter().flatten();
            anyhow::ensure!(
                members.filter(|listed_node| listed_node["phase"] == "active").count() == 3,
                "{view}"
            );
            Ok(())
        })
        .await;
    }

    let client = Client::with_tls(authority.client(&["http/1.1"]));
    let caller = Session::open_as(client, &nodes[0].url).await.unwrap();
    for (node, expected) in nodes.iter().zip(1..) {
        assert_eq!(caller.count(&node.url, 2).await.unwrap(), expected);
    }
}
