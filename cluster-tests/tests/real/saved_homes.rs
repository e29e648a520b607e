//! Tests the home that a route with `auth` saves for each caller, without a setting.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::http::Client;
use cluster_tests::real::{Cluster, Plan, Session, run_ringway, wait_until};

use crate::prepare::api_keys;
use crate::sandbox::{SHELL, Shell};

const TIMEOUT: Duration = Duration::from_secs(60);

struct Team {
    cluster: Cluster,
    keys: [String; 2],
    key_file: String,
}

impl Team {
    async fn start(nodes: usize, settings: &str) -> Team {
        let (keys, key_file) = api_keys(["ann", "bob"]).await;
        let cluster = Plan::nodes(nodes).config(config(&key_file, "/mcp", settings)).start().await.unwrap();
        Team { cluster, keys, key_file }
    }

    /// User 0 is Ann, and user 1 is Bob.
    async fn shell(&self, user: usize, node: &str) -> Shell {
        let url = self.cluster.url(node);
        Shell(Session::open_as(Client::with_token(&self.keys[user]), &url).await.unwrap(), url)
    }

    async fn owner(&self, node: &str) -> String {
        let states = self.cluster.admin_json(node, "/v1/state").await.unwrap();
        states["states"][0]["owner"].as_str().unwrap().to_owned()
    }
}

fn config(key_file: &str, path: &str, settings: &str) -> String {
    format!(
        "auth.api_keys = '{key_file}'\n[[route]]\npath = '{path}'\ncommand = ['bash', '-c', '''{SHELL}''']\n{settings}"
    )
}

#[tokio::test]
async fn sessions_share_files_but_not_memory() {
    let team = Team::start(3, "").await;
    let mut shells = Vec::new();
    for node in ["a", "b", "c"] {
        shells.push(team.shell(0, node).await);
    }
    let write = async |shell: &Shell| {
        for _ in 0..5 {
            shell.run("echo a >>~/notes").await;
        }
        shell.run("echo $$").await
    };
    let processes = tokio::join!(write(&shells[0]), write(&shells[1]), write(&shells[2]));
    assert_eq!(BTreeSet::from(<[_; 3]>::from(processes)).len(), 3);

    // The others keep the home when one session ends.
    let ended = shells.remove(0);
    ended.0.delete(&ended.1).await.unwrap();
    assert_eq!(shells[0].run("wc -l <~/notes").await.trim(), "15");
    assert!(!team.shell(1, "a").await.succeeds("test -e ~/notes").await);
}

#[tokio::test]
async fn files_outlast_a_crash_and_a_drain() {
    let mut team = Team::start(4, "").await;
    let (first, second) = (team.shell(0, "a").await, team.shell(0, "b").await);
    first.run("printf 1 >>~/notes").await;
    second.run("printf 2 >>~/notes").await;

    let owner = team.owner("a").await;
    team.cluster.kill_and_detect(&owner).await.unwrap();
    team.cluster.discard_disk(&owner).unwrap();
    let node = team.cluster.names().remove(0);
    assert_eq!(team.shell(0, &node).await.run("printf 3 >>~/notes; cat ~/notes").await, "123");

    let owner = team.owner(&node).await;
    assert!(team.cluster.drain(&owner, SETTLE_DEADLINE).await.unwrap().success());
    let node = team.cluster.names().remove(0);
    assert_eq!(team.shell(0, &node).await.run("cat ~/notes").await, "123");
}

#[tokio::test]
async fn new_session_follows_the_home_after_the_ring_has_changed() {
    let mut team = Team::start(1, "").await;
    let running = [team.shell(0, "a").await, team.shell(1, "a").await];
    for shell in &running {
        shell.run("printf 1 >~/notes").await;
    }
    for name in ["b", "c", "d"] {
        team.cluster.join(name).await.unwrap();
    }
    team.cluster.settled().await.unwrap();

    for (user, shell) in running.iter().enumerate() {
        let later = team.shell(user, "d").await;
        assert_eq!(later.run("printf 2 >>~/notes; cat ~/notes").await, "12");
        assert_eq!(shell.run("cat ~/notes").await, "12");
    }
}

#[tokio::test]
async fn undone_call_ends_the_other_sessions_processes() {
    let team = Team::start(1, "max_state_bytes = '1MB'").await;
    let (first, second) = (team.shell(0, "a").await, team.shell(0, "a").await);
    let process = second.run("printf 1 >~/notes; echo $$").await;
    let call =
        cluster_tests::real::mcp::call(2, "head -c 2000000 /dev/urandom >~/large", serde_json::json!({}));
    assert_eq!(first.0.post(&first.1, &call).await.unwrap().reply().unwrap()["result"]["isError"], true);

    let third = team.shell(0, "a").await;
    assert_eq!(third.run("echo ~/*").await, third.run("echo ~/notes").await);
    assert!(!third.succeeds(&format!("test -e /proc/{process}")).await);
}

#[tokio::test]
async fn one_command_restores_one_file() {
    let team = Team::start(1, "").await;
    let shell = team.shell(0, "a").await;
    shell.run("printf draft >~/report").await;
    let history = team.cluster.admin_json("a", "/v1/state-history/%2Fmcp%3Aann").await.unwrap();
    let saved = UNIX_EPOCH + Duration::from_millis(history["versions"][0]["saved_ms"].as_u64().unwrap());
    shell.run("printf mistake >~/report; printf later >~/other").await;

    let (admin, at) =
        (team.cluster.node("a").admin_url(""), humantime::format_rfc3339_millis(saved).to_string());
    let restore = async |file| {
        run_ringway(&[
            "state", "restore", "/mcp:ann", "--admin", &admin, "--at", &at, "--file", file, "--yes",
        ])
        .await
        .unwrap()
    };
    assert!(restore("other").await.stderr.contains("no such file"));
    assert!(restore("~/report").await.stdout.contains("restored ~/report of /mcp:ann"));
    let later = team.shell(0, "a").await;
    let is_restored = async || {
        later
            .0
            .call(&later.1, 2, "cat ~/report ~/other", serde_json::json!({}))
            .await
            .is_ok_and(|text| text == "draftlater")
    };
    wait_until("the call follows its notice", TIMEOUT, is_restored).await;
}

#[tokio::test]
async fn renamed_route_does_not_start_empty_unasked() {
    let team = Team::start(1, "").await;
    team.shell(0, "a").await.run("printf 1 >~/notes").await;
    team.cluster.write_config(&config(&team.key_file, "/new", "")).unwrap();
    team.cluster.wait_for_log("a", "If that is a rename").await;

    team.cluster.reload(&config(&team.key_file, "/new", "state_name = '/mcp'")).await.unwrap();
    let url = team.cluster.node("a").url("/new");
    let shell = Shell(Session::open_as(Client::with_token(&team.keys[0]), &url).await.unwrap(), url);
    assert_eq!(shell.run("cat ~/notes").await, "1");
}

#[tokio::test]
async fn only_user_keeps_one_home_without_auth() {
    let config =
        format!("[[route]]\npath = '/mcp'\ncommand = ['bash', '-c', '''{SHELL}''', '{{home}}/notes']");
    let mut cluster = Plan::nodes(1).config(&config).start().await.unwrap();
    Shell::open(&cluster, "/mcp").await.run("printf 1 >$0").await;
    assert!(cluster.terminate("a", SETTLE_DEADLINE).await.unwrap().success());
    cluster.join("a").await.unwrap();

    let shell = Shell::open(&cluster, "/mcp").await;
    assert_eq!(fs::read_to_string(shell.run("realpath ~/notes").await).unwrap(), "1");

    cluster.write_config(&config.replace("/mcp", "/new")).unwrap();
    cluster.wait_for_log("a", "If that is a rename").await;
}
