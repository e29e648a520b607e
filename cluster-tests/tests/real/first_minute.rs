//! Tests the getting-started paths: `ringway demo`, and a node configured only by environment variables.

use std::process::Stdio;
use std::time::Duration;

use cluster_tests::real::cluster::names_in_phase;
use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::{Session, binaries, http, metrics, places, system, upstream, wait_for, wait_until};
use tokio::process::Command;

use super::prepare::{HttpSetup, counting_cluster};

const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn start_demo(flags: &[&str], server: &[String]) -> Process {
    let mut command = Command::new(binaries::ringway().await.unwrap());
    command.args(["demo", "--any-ports"]).args(flags).arg("--").args(server);
    let dir = places::scratch("demo").unwrap();
    Process::spawn("demo", command, &dir, Ready::Stdout("Ctrl-C"), TIMEOUT).await.unwrap().0
}

/// Returns the words of each line that describes a node. Word 3 is its MCP URL, and word 5 its admin URL.
fn node_lines(output: &[String]) -> Vec<Vec<&str>> {
    let lines = output.iter().filter(|line| line.starts_with("  node "));
    lines.map(|line| line.split_whitespace().collect()).collect()
}

#[tokio::test]
async fn demo_serves_custom_server_on_every_node() {
    let mut demo = start_demo(&["--nodes", "2"], &upstream::fixture_stdio().await.unwrap()).await;
    let stdout = demo.stdout();
    let urls: Vec<&str> = node_lines(&stdout).iter().map(|words| words[3]).collect();
    let [first, second] = urls[..] else { panic!("two nodes: {stdout:#?}") };
    assert!(first.ends_with("/mcp") && second.ends_with("/mcp"), "{stdout:#?}");
    let session = Session::open(first).await.unwrap();
    assert_eq!(session.count(first, 1).await.unwrap(), 1);
    assert_eq!(session.count(second, 2).await.unwrap(), 2);
    for client in ["Claude Code", "Cursor", "VS Code", "SDK"] {
        let line = stdout.iter().find(|line| line.contains(client));
        assert!(line.is_some_and(|line| line.contains(first)), "{client}: {stdout:#?}");
    }
    assert_eq!(demo.log(), "", "a healthy demo logs nothing");
    demo.signal(libc::SIGINT).unwrap();
    assert!(demo.wait(TIMEOUT).await.unwrap().success());
    assert_eq!(demo.log(), "", "Ctrl-C is no failure");
}

#[tokio::test]
async fn demo_restarts_killed_nodes_and_keeps_state() {
    let program = binaries::ringway().await.unwrap().display().to_string();
    let mut demo = start_demo(&[], &[program, "mcp-demo".to_owned()]).await;
    let stdout = demo.stdout();
    let nodes = node_lines(&stdout);
    let all_ready = async || {
        for node in &nodes {
            anyhow::ensure!(http::get(&format!("{}/readyz", node[5])).await?.status == 200);
            let membership = http::get(&format!("{}/v1/members", node[5])).await?.json()?;
            anyhow::ensure!(names_in_phase(&membership, "active").len() == nodes.len(), "{membership}");
        }
        Ok(())
    };
    let saved = async || {
        let mut sum = 0.0;
        for node in &nodes {
            let text = http::get(&format!("{}/metrics", node[5])).await?.text();
            sum += metrics::sum(&text, "ringway_saved_states_total", &[("outcome", "saved")]);
        }
        anyhow::Ok(sum)
    };
    let session = Session::open(nodes[0][3]).await.unwrap();
    for (count, name) in (1..).zip(["a", "b", "c"]) {
        wait_for("all are ready", TIMEOUT, all_ready).await;
        let url = nodes[count as usize % 3][3];
        let before = saved().await.unwrap();
        assert_eq!(session.count(url, count).await.unwrap(), count, "before {name} is killed");
        wait_until("its state is saved", TIMEOUT, async || saved().await.is_ok_and(|now| now > before)).await;
        let is_node = |process: &system::ProcessInfo| {
            process.parent == demo.pid() && process.command.contains(&format!("--name {name} "))
        };
        system::kill(system::descendants(demo.pid()).into_iter().find(is_node).unwrap().pid);
    }
    wait_for("all are ready", TIMEOUT, all_ready).await;
    assert!(demo.stdout().iter().any(|line| line.contains("node a has ended")));
    demo.signal(libc::SIGINT).unwrap();
    assert!(demo.wait(TIMEOUT).await.unwrap().success());
}

#[tokio::test]
async fn healthy_start_logs_no_warning() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    for (count, name) in (1..).zip(cluster.names()) {
        assert_eq!(session.count(&cluster.url(&name), count).await.unwrap(), count);
        let log = cluster.node(&name).process.log();
        assert!(log.contains("INFO") && !log.contains("WARN") && !log.contains("ERROR"), "{log}");
    }
}

#[tokio::test]
async fn standalone_node_runs_from_env_without_secret() {
    let program = binaries::ringway().await.unwrap();
    let mut command = Command::new(&program);
    command.arg("node").envs([
        ("RINGWAY_NAME", "alone"),
        ("RINGWAY_LISTEN", "0.0.0.0:0"),
        ("RINGWAY_PEER", "127.0.0.1:0"),
        ("RINGWAY_ADMIN", "0.0.0.0:0"),
        ("RINGWAY_ADMIN_TOKEN", "0123456789abcdef"),
        ("RINGWAY_AUTH", "none"),
        ("RINGWAY_LISTN", "a mistake"),
    ]);
    command.arg("--").args(upstream::fixture_stdio().await.unwrap());
    let dir = places::scratch("alone").unwrap();
    let ready = Ready::Stdout("ringway ready name=alone ");
    let (mut node, line) = Process::spawn("alone", command, &dir, ready, TIMEOUT).await.unwrap();
    let port = |key: &str| {
        let word = line.split_whitespace().find(|word| word.starts_with(key)).unwrap();
        word.rsplit_once(':').unwrap().1.to_owned()
    };
    let url = format!("http://127.0.0.1:{}/mcp", port("listen="));
    let session = Session::open(&url).await.unwrap();
    assert_eq!(session.count(&url, 1).await.unwrap(), 1);
    for part in ["no other node can join", "RINGWAY_LISTN"] {
        assert!(node.log().contains(part), "{}", node.log());
    }

    // The CLI finds the node through the same environment variables.
    let admin = format!("0.0.0.0:{}", port("admin="));
    let send_request = async |command: &str, token: &str| {
        let mut cli = Command::new(&program);
        cli.arg(command).env("RINGWAY_ADMIN", &admin).env("RINGWAY_ADMIN_TOKEN", token);
        cli.stdin(Stdio::null()).output().await.unwrap().status.code()
    };
    assert_eq!(send_request("ready", "").await, Some(0));
    assert_eq!(send_request("members", "0123456789abcdef").await, Some(0));
    assert_eq!(send_request("members", "").await, Some(1), "a caller without a token is refused");
    node.signal(libc::SIGTERM).unwrap();
    assert!(node.wait(TIMEOUT).await.unwrap().success());
    assert_eq!(send_request("ready", "").await, Some(1));
}

#[tokio::test]
async fn sigterm_stops_node_while_resolving_peer_name() {
    let mut command = Command::new(binaries::ringway().await.unwrap());
    let secret = binaries::run_ringway(&["secret"]).await.unwrap().stdout;
    command.args(["node", "--name", "a", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]);
    command.args(["--peer", "no-such-name.invalid:7400"]).env("RINGWAY_SECRET", secret.trim());
    let dir = places::scratch("nameless").unwrap();
    let ready = Ready::Stderr("waiting for the host name in peer");
    let (mut node, _) = Process::spawn("nameless", command, &dir, ready, TIMEOUT).await.unwrap();
    node.signal(libc::SIGTERM).unwrap();
    assert!(node.wait(TIMEOUT).await.unwrap().success());
}
