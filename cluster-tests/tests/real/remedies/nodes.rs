//! The remedies for nodes and the links between them.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use cluster_tests::chaos::links::Links;
use cluster_tests::chaos::state::{Scope, Server};
use cluster_tests::real::process::wrapped_command;
use cluster_tests::real::{
    Cluster, Gate, Plan, Route, Session, Upstream, places, ports, preload, run_ringway, wait_for,
};
use serde_json::json;
use tokio::net::TcpStream;

use super::trial::{Ended, Listed, Trial, trials};
#[cfg(target_os = "linux")]
use crate::systemd::host::in_own_network;

trials! {
    NodeParked: parked_node_gets_its_peers_back,
    NodeParked: parked_node_forgets_its_peers,
    NodeParked: parked_node_that_refuses_calls_gets_its_peers_back,
    #[ignore = "needs root"]
    NodeParked: parked_nodes_with_closed_ports_get_their_peers_back_as_root,
    NodeSilent: silent_node_resumes,
    #[ignore = "needs a C compiler, and floods a node for half a minute"]
    NodeOverloaded: overloaded_node_gets_peers,
    #[ignore = "needs prlimit"]
    NodeOverloaded: node_gets_more_open_files,
    #[ignore = "needs root and nftables"]
    PortUnreachable: firewall_opens_the_client_port_as_root,
    NodeDead: dead_node_starts,
    NodeDead: dead_nodes_are_forgotten,
    #[ignore = "needs root"]
    NodeDead: cut_off_node_is_reconnected_as_root,
    NodeUnready: returning_node_gets_the_secret,
    NodeUnready: new_nodes_command_is_repaired,
    NodeDraining: draining_node_exits,
    #[ignore = "needs root"]
    LinkRelayed: relayed_link_is_repaired_as_root,
    #[ignore = "needs root"]
    LinkStalled: link_drops_large_packets_as_root,
    #[ignore = "needs root"]
    PortLocal: local_port_opens_as_root,
    SeedUnusable: drained_seed_is_forgotten,
    SeedUnusable: closed_seed_starts,
    NodesDiffer: nodes_get_the_same_file,
}

const TIMEOUT: Duration = Duration::from_secs(60);
const NO_ROUTES: &str = "route = []";

/// Makes a node accept at most 500 connections a second.
const SLOW_ACCEPT: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <unistd.h>

int accept4(int socket, void *address, void *len, int flags) {
    int (*next)(int, void *, void *, int) = dlsym(RTLD_NEXT, "accept4");
    int accepted = next(socket, address, len, flags);
    if (accepted >= 0) usleep(2000);
    return accepted;
}"#;

async fn parked_node_gets_its_peers_back(trial: Trial) -> Ended {
    let (cluster, problem) = park(trial).await;
    problem.advises("bring back the other nodes");
    cluster.thaw("b").unwrap();
    cluster.thaw("c").unwrap();
    problem.ends(&cluster, "a").await
}

async fn parked_node_forgets_its_peers(trial: Trial) -> Ended {
    let (cluster, problem) = park(trial).await;
    forget(&cluster, "a", &problem, "b c").await;
    problem.ends(&cluster, "a").await
}

async fn parked_node_that_refuses_calls_gets_its_peers_back(trial: Trial) -> Ended {
    // The route to an external server keeps the client port open.
    let server = Upstream::fixture().await.unwrap();
    let routes = [Route::upstream(&server.url).at("/web"), crate::day_two::server("/mcp", &[])];
    let plan = Plan::nodes(3).routes(&routes);
    let cluster = plan.default_takeover_after().start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    cluster.freeze("b").unwrap();
    cluster.freeze("c").unwrap();
    cluster.wait_for_problem("a", "node_parked", "waiting for").await;
    session.call(&url, 2, "note", json!({})).await.unwrap_err();
    // The failure would expire while a longer wait lasts.
    assert!(cluster.problems("a").await.unwrap().iter().all(|problem| problem["failures"].is_null()));
    let problem = trial.find(&cluster, "a", "waiting for").await;

    problem.advises("bring back the other nodes");
    cluster.thaw("b").unwrap();
    cluster.thaw("c").unwrap();
    problem.ends(&cluster, "a").await
}

async fn parked_nodes_with_closed_ports_get_their_peers_back_as_root(trial: Trial) -> Ended {
    in_own_network(async move || {
        let (cluster, _links) = start_on_hosts(&["a", "b", "c", "d", "e"]).await;
        let lost = ["c", "d", "e"];
        for name in lost {
            cluster.freeze(name).unwrap();
        }
        wait_for("b closes its client port", TIMEOUT, async || {
            ensure!(TcpStream::connect(cluster.listen("b")).await.is_err());
            Ok(())
        })
        .await;
        let problem = trial.find(&cluster, "a", "waiting for").await;
        assert_eq!(problem.0.nodes, ["a", "b"]);

        problem.advises("bring back the other nodes");
        for name in lost {
            cluster.thaw(name).unwrap();
        }
        problem.ends(&cluster, "a").await
    })
}

async fn silent_node_resumes(trial: Trial) -> Ended {
    let cluster = Plan::nodes(3).config(NO_ROUTES).start().await.unwrap();
    cluster.freeze("c").unwrap();
    let problem = trial.find(&cluster, "a", "does not answer").await;
    assert_eq!(problem.0.nodes, ["c"]);

    problem.advises("check the node's process");
    cluster.thaw("c").unwrap();
    problem.ends(&cluster, "a").await
}

async fn node_gets_more_open_files(trial: Trial) -> Ended {
    let mut cluster = Plan::nodes(3).config(NO_ROUTES).start().await.unwrap();
    cluster.wait_until_healthy("a").await.unwrap();
    let pid = format!("--pid={}", cluster.node("c").process.pid());
    assert!(
        tokio::process::Command::new("prlimit").args([&pid, "--nofile=8"]).status().await.unwrap().success()
    );
    let _client = TcpStream::connect(cluster.listen("c")).await.unwrap();
    let problem = trial.find(&cluster, "a", "Too many open files").await;
    assert_eq!(problem.0.nodes, ["c"]);

    problem.advises("raise the node's limit on open files");
    cluster.terminate("c", Duration::from_secs(90)).await.unwrap();
    cluster.join("c").await.unwrap();
    problem.ends(&cluster, "a").await
}

async fn overloaded_node_gets_peers(trial: Trial) -> Ended {
    let slow = vec!["env".into(), preload::compile(SLOW_ACCEPT).unwrap()];
    let mut cluster = Plan::nodes(1).config(NO_ROUTES).wrapper("a", slow).start().await.unwrap();
    let (balancer, nodes) = tokio::sync::watch::channel(cluster.listen_addrs());
    let clients = tokio::spawn(keep_connecting(nodes));
    let problem = trial.find(&cluster, "a", "clients connect faster").await;

    problem.advises("add nodes");
    for name in ["b", "c", "d"] {
        cluster.join(name).await.unwrap();
    }
    balancer.send_replace(cluster.listen_addrs());
    let ended = problem.ends(&cluster, "a").await;
    assert!(!clients.is_finished());
    ended
}

async fn firewall_opens_the_client_port_as_root(trial: Trial) -> Ended {
    in_own_network(async move || {
        let (cluster, links) = start_on_hosts(&["a", "b"]).await;
        let firewall = async |rules: &str| {
            let mut nft = wrapped_command(&links.command_prefix("b"), "nft".as_ref());
            assert!(nft.arg(rules).status().await.unwrap().success());
        };
        firewall(
            "table inet wall { chain input { type filter hook input priority 0; tcp dport 8080 drop; }; }",
        )
        .await;
        let problem = trial.find(&cluster, "a", &cluster.listen("b").to_string()).await;

        problem.advises("open that port in the firewalls");
        firewall("delete table inet wall").await;
        problem.ends(&cluster, "a").await
    })
}

async fn dead_node_starts(trial: Trial) -> Ended {
    let mut cluster = Plan::nodes(2).config(NO_ROUTES).start().await.unwrap();
    cluster.kill("b").await.unwrap();
    let problem = trial.find(&cluster, "a", "has stopped").await;

    problem.advises("start or replace the node");
    cluster.join("b").await.unwrap();
    problem.ends(&cluster, "a").await
}

async fn dead_nodes_are_forgotten(trial: Trial) -> Ended {
    let mut cluster = Plan::nodes(3).config(NO_ROUTES).start().await.unwrap();
    cluster.kill_and_detect("c").await.unwrap();
    cluster.kill_and_detect("b").await.unwrap();
    let problem = wait_for("both nodes are listed", TIMEOUT, async || {
        let problem = trial.find(&cluster, "a", "has stopped").await;
        ensure!(problem.0.nodes == ["b", "c"], "{:?}", problem.0);
        Ok(problem)
    })
    .await;

    forget(&cluster, "a", &problem, "b c").await;
    problem.ends(&cluster, "a").await
}

async fn cut_off_node_is_reconnected_as_root(trial: Trial) -> Ended {
    in_own_network(async move || {
        let (cluster, links) = start_on_hosts(&["a", "b", "c"]).await;
        let cut = both_directions(&[("a", "c"), ("b", "c")]);
        links.take_down(&cut).await.unwrap();
        let problem = trial.find(&cluster, "a", "has stopped or is cut off").await;

        problem.advises(&format!("let UDP and TCP pass to its peer port {}", cluster.node("c").peer));
        links.bring_up(&cut).await.unwrap();
        problem.ends(&cluster, "a").await
    })
}

async fn returning_node_gets_the_secret(trial: Trial) -> Ended {
    let mut cluster = Plan::nodes(2).config(NO_ROUTES).reserved_peer_ports().start().await.unwrap();
    let peer = cluster.node("b").peer.to_string();
    cluster.kill_and_detect("b").await.unwrap();
    let secret = cluster.dir().join("other.key");
    fs::copy(cluster.secret_flag()[1], &secret).unwrap(); // for its permissions
    fs::write(&secret, run_ringway(&["secret"]).await.unwrap().stdout).unwrap();
    let flags = ["--peer", &peer, "--secret-file", secret.to_str().unwrap()];
    cluster.add("b", &flags).await.unwrap();
    let problem = trial.find(&cluster, "a", "has another secret").await;

    problem.advises("give that node the others' cluster and secret_file, and restart it");
    fs::copy(cluster.secret_flag()[1], &secret).unwrap();
    cluster.terminate("b", TIMEOUT).await.unwrap();
    cluster.add("b", &flags).await.unwrap();
    problem.ends(&cluster, "a").await
}

async fn new_nodes_command_is_repaired(trial: Trial) -> Ended {
    let broken = places::scratch_file("broken", "").unwrap();
    let script = format!(r#"[ ! -e "$BROKEN" ] || exit 3{}"#, crate::day_two::SERVER);
    let plan =
        Plan::nodes(1).routes(&[Route::command(&["sh".into(), "-c".into(), script]).pass_env("BROKEN")]);
    let mut cluster = plan.start().await.unwrap();
    cluster.set_wrapper("b", vec!["env".into(), format!("BROKEN={}", broken.display())]);
    cluster.add("b", &[]).await.unwrap();
    let problem = trial.find(&cluster, "a", "does not start: it exited with status 3").await;

    problem.advises("repair the command at this node");
    fs::remove_file(broken).unwrap();
    problem.ends(&cluster, "a").await
}

async fn draining_node_exits(trial: Trial) -> Ended {
    let server = Upstream::fixture().await.unwrap();
    let mut cluster = Cluster::start(2, std::slice::from_ref(&server.url)).await.unwrap();
    let (gate, url) = (Gate::closed().await, cluster.url("b"));
    let (session, call) = (Session::open(&url).await.unwrap(), gate.call(1));
    let operator = async {
        gate.wait_for_calls(1).await;
        cluster.begin_drain("b", TIMEOUT).await.unwrap();
        let problem = trial.find(&cluster, "a", "handing over").await;
        gate.open();
        problem
    };
    let (response, problem) = tokio::join!(session.post(&url, &call), operator);
    Gate::assert_result(&response.unwrap().reply().unwrap(), 1);

    problem.advises("wait until the node has exited");
    cluster.take("b").process.wait(TIMEOUT).await.unwrap();
    problem.ends(&cluster, "a").await
}

async fn relayed_link_is_repaired_as_root(trial: Trial) -> Ended {
    in_own_network(async move || {
        let (cluster, links) = start_on_hosts(&["a", "b", "c"]).await;
        let cut = both_directions(&[("a", "b")]);
        links.take_down(&cut).await.unwrap();
        let problem = trial.find(&cluster, "c", "a and b reach each other only through").await;

        problem.advises("let UDP and TCP pass between their peer ports");
        links.bring_up(&cut).await.unwrap();
        problem.ends(&cluster, "c").await
    })
}

async fn local_port_opens_as_root(trial: Trial) -> Ended {
    in_own_network(async move || {
        let links = Links::create(&["a".to_owned()]).await.unwrap();
        let mut cluster = Plan::nodes(0).config(NO_ROUTES).start().await.unwrap();
        add_on_host(&mut cluster, &links, "a", "127.0.0.1:8080").await;
        let problem = trial.find(&cluster, "a", "can't connect to 127.0.0.1:8080").await;

        // The harness sets `listen` with a flag, which overrides the file.
        let listen = problem.quoted("listen = ").split('"').nth(1).unwrap();
        cluster.terminate("a", TIMEOUT).await.unwrap();
        add_on_host(&mut cluster, &links, "a", listen).await;
        let ended = problem.ends(&cluster, "a").await;
        TcpStream::connect((links.client_address("a"), 8080)).await.unwrap();
        ended
    })
}

async fn drained_seed_is_forgotten(trial: Trial) -> Ended {
    let mut cluster = Plan::nodes(2).config(NO_ROUTES).start().await.unwrap();
    cluster.drain("a", TIMEOUT).await.unwrap();
    let problem = trial.find(&cluster, "b", "has stopped after a drain").await;
    forget(&cluster, "b", &problem, "a").await;
    problem.ends(&cluster, "b").await
}

async fn closed_seed_starts(trial: Trial) -> Ended {
    let route = Server::File.route(Scope::Session, &[]).await.unwrap();
    let mut cluster = Plan::nodes(0).routes(&[route]).start().await.unwrap();
    let seed = ports::free_address().unwrap().to_string();
    cluster.add("a", &["--seed", &seed]).await.unwrap();
    let problem = trial.find(&cluster, "a", &seed).await;

    problem.advises("start that node");
    cluster.add("b", &["--peer", &seed]).await.unwrap();
    problem.ends(&cluster, "a").await
}

async fn nodes_get_the_same_file(trial: Trial) -> Ended {
    let server = Upstream::fixture().await.unwrap();
    let mut cluster = Plan::nodes(0).start().await.unwrap();
    let mut files = Vec::new();
    for (name, path) in [("a", "/notes"), ("b", "/ntoes")] {
        let file = places::scratch_file("ringway.toml", Route::upstream(&server.url).at(path).to_string());
        files.push(file.unwrap());
        cluster.add(name, &["--config", files.last().unwrap().to_str().unwrap()]).await.unwrap();
    }
    let problem = trial.find(&cluster, "a", "differ between nodes [a] and [b]").await;

    problem.advises("give every node the same configuration");
    fs::copy(&files[0], &files[1]).unwrap();
    problem.ends(&cluster, "a").await
}

/// Freezes two of three nodes, and returns the problem of the last one, `a`.
async fn park(trial: Trial) -> (Cluster, Listed) {
    let cluster = Plan::nodes(3).config(NO_ROUTES).default_takeover_after().start().await.unwrap();
    cluster.freeze("b").unwrap();
    cluster.freeze("c").unwrap();
    // From then on, the frozen nodes could be reported as dead too.
    cluster.wait_for_phase("a", "dead", &["b", "c"]).await;
    let problem = trial.find(&cluster, "a", "waiting for").await;
    (cluster, problem)
}

/// Runs the remedy's command that forgets the node `lost`, and confirms it.
async fn forget(cluster: &Cluster, node: &str, problem: &Listed, lost: &str) {
    let command = [problem.command(&format!("forget {lost}")), vec!["--yes"]].concat();
    cluster.run_cli(node, &command).await.assert_code(0);
}

/// Starts each node in a network namespace of its own, and returns once the nodes have probed each other's ports.
async fn start_on_hosts(names: &[&str]) -> (Cluster, Links) {
    let links = Links::create(&Vec::from_iter(names.iter().map(ToString::to_string))).await.unwrap();
    let mut cluster = Plan::nodes(0).config(NO_ROUTES).default_takeover_after().start().await.unwrap();
    for name in names {
        add_on_host(&mut cluster, &links, name, &format!("{}:8080", links.client_address(name))).await;
    }
    cluster.settled().await.unwrap();
    cluster.wait_until_healthy(names[0]).await.unwrap();
    (cluster, links)
}

async fn add_on_host(cluster: &mut Cluster, links: &Links, name: &str, listen: &str) {
    let peer = format!("{}:7400", links.peer_address(name));
    let admin = format!("{}:9400", links.client_address(name));
    cluster.set_wrapper(name, links.command_prefix(name));
    cluster.add(name, &["--listen", listen, "--peer", &peer, "--admin", &admin]).await.unwrap();
}

fn both_directions(pairs: &[(&str, &str)]) -> BTreeSet<(String, String)> {
    let links = pairs.iter().flat_map(|&(one, other)| [(one, other), (other, one)]);
    links.map(|(from, to)| (from.to_owned(), to.to_owned())).collect()
}

/// Opens 700 connections a second, round robin over the nodes. Never returns.
async fn keep_connecting(nodes: tokio::sync::watch::Receiver<Vec<SocketAddr>>) {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / 700);
    for turn in 0..usize::MAX {
        ticks.tick().await;
        let addresses = nodes.borrow().clone();
        let connecting = TcpStream::connect(addresses[turn % addresses.len()]);
        tokio::spawn(async move {
            if let Ok(Ok(stream)) = tokio::time::timeout(Duration::from_millis(500), connecting).await {
                // A reset leaves no port in TIME_WAIT.
                let _ = stream.set_zero_linger();
            }
        });
    }
}

#[cfg(not(target_os = "linux"))]
fn in_own_network(_: impl AsyncFnOnce() -> Ended) -> Ended {
    panic!("this test needs Linux")
}

async fn link_drops_large_packets_as_root(trial: Trial) -> Ended {
    in_own_network(async move || {
        let (cluster, links) = start_on_hosts(&["a", "b", "c"]).await;
        links.drop_large_packets(&both_directions(&[("a", "b")])).await.unwrap();
        // A node at the link has the same diagnosis as the third one.
        trial.find(&cluster, "a", "between a and b").await;
        let problem = trial.find(&cluster, "c", "between a and b").await;

        problem.advises("let packets of 1,280 bytes pass");
        links.pass_large_packets().await.unwrap();
        problem.ends(&cluster, "c").await
    })
}
