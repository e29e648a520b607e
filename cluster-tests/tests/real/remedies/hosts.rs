//! The remedies for files that only some hosts have. Each node has a home of its own.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::real::http::Client;
use cluster_tests::real::{Cluster, Plan, Session, places, wait_for, wait_until};
use serde_json::json;

use super::trial::{Ended, Trial, trials};
use crate::prepare::api_keys;
use crate::sandbox::SHELL;

trials! {
    #[ignore = "waits for a minute"]
    SourceMissing: required_folder_is_copied_to_a_host,
    SourceMissing: optional_file_is_copied_to_a_host,
    SourceMissing: required_file_becomes_optional,
    HomeDiffers: second_home_is_deleted,
    PathDiffers: folder_moves_to_shared_storage,
    PathDiffers: folder_moves_into_the_state,
    PathDiffers: copies_of_a_file_become_equal,
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// The nodes a and b, with one user.
struct Hosts {
    cluster: Cluster,
    homes: [PathBuf; 2],
    key: String,
    config: String,
}

impl Hosts {
    /// `prepare` fills each node's home.
    async fn start(settings: &str, prepare: impl Fn(&str, &Path)) -> Self {
        let ([key], key_file) = api_keys(["ann"]).await;
        let config = format!(
            "sandbox = false\nauth.api_keys = '{key_file}'\n\
             [[route]]\npath = '/mcp'\ncommand = ['bash', '-c', '''{SHELL}''']\n"
        );
        let mut plan = Plan::nodes(2).config(format!("{config}{settings}"));
        let mut homes = Vec::new();
        for node in ["a", "b"] {
            let home = places::scratch("home").unwrap();
            prepare(node, &home);
            // Directories that are made within one tick of the clock would pass for one directory.
            wait_until("the file system's clock ticks", TIMEOUT, async || {
                let later = places::scratch("tick").unwrap();
                let changed = |path: &Path| path.metadata().unwrap().modified().unwrap();
                changed(&later) > changed(&home)
            })
            .await;
            plan = plan.wrapper(node, vec!["env".to_owned(), format!("HOME={}", home.display())]);
            homes.push(home);
        }
        Self { cluster: plan.start().await.unwrap(), homes: homes.try_into().unwrap(), key, config }
    }

    async fn run(&self, node: &str, command: &str) -> anyhow::Result<String> {
        let url = self.cluster.url(node);
        let session = Session::open_as(Client::with_token(&self.key), &url).await?;
        session.call(&url, 2, command, json!({})).await
    }

    async fn reload(&self, settings: &str) {
        self.cluster.reload(&format!("{}{settings}", self.config)).await.unwrap();
    }
}

fn write_notes(home: &Path) {
    fs::create_dir_all(home.join("notes")).unwrap();
    fs::write(home.join("notes/plan"), "rows").unwrap();
}

fn notes_at_a(node: &str, home: &Path) {
    if node == "a" {
        write_notes(home);
    }
}

async fn required_folder_is_copied_to_a_host(trial: Trial) -> Ended {
    let settings = "state = 'caller'\nhome_copies = ['notes', 'new.db']\nrequired_copies = ['notes']";
    let hosts = Hosts::start(settings, notes_at_a).await;
    let problem = trial.find(&hosts.cluster, "a", "~/notes").await;
    assert_eq!((&*problem.0.nodes, problem.0.subject.as_deref()), (&["b".to_owned()][..], Some("/mcp")));
    // A start at b is refused, and the next one goes to a. No server may begin without the folder.
    let read = async || hosts.run("b", "cat ~/notes/plan").await;
    assert_eq!(wait_for("a server starts", TIMEOUT, read).await, "rows");

    problem.advises("copy `~/notes` from the host of a");
    write_notes(&hosts.homes[1]);
    problem.ends(&hosts.cluster, "a").await
}

async fn optional_file_is_copied_to_a_host(trial: Trial) -> Ended {
    let hosts = Hosts::start("state = 'caller'\nhome_copies = ['notes/plan']", notes_at_a).await;
    let problem = trial.find(&hosts.cluster, "b", "starts without it").await;

    problem.advises("copy `~/notes/plan` from the host of a");
    write_notes(&hosts.homes[1]);
    problem.ends(&hosts.cluster, "b").await
}

async fn required_file_becomes_optional(trial: Trial) -> Ended {
    let optional = "state = 'caller'\nhome_copies = ['app.db']\n";
    let hosts = Hosts::start(&format!("{optional}required_copies = ['app.db']"), |_, _| {}).await;
    let problem = trial.find(&hosts.cluster, "a", "can't start").await;
    assert_eq!(problem.0.nodes, ["a", "b"]);

    problem.advises("remove it from required_copies");
    hosts.reload(optional).await;
    let ended = problem.ends(&hosts.cluster, "a").await;
    assert_eq!(hosts.run("a", "echo started").await.unwrap(), "started");
    ended
}

async fn second_home_is_deleted(trial: Trial) -> Ended {
    let hosts = Hosts::start("state = false", |_, _| {}).await;
    let (mut homes, mut sessions) = (BTreeSet::new(), Vec::new());
    let url = hosts.cluster.url("a");
    // The sessions stay open, so that their load sends a later one to the other node.
    wait_until("Ann has a home at each node", TIMEOUT, async || {
        let session = Session::open_as(Client::with_token(&hosts.key), &url).await.unwrap();
        homes.insert(session.call(&url, 2, "realpath ~ | tee ~/note", json!({})).await.unwrap());
        sessions.push(session);
        homes.len() == 2
    })
    .await;
    for session in sessions {
        session.delete(&url).await.unwrap();
    }

    hosts.reload("").await;
    let problem = trial.find(&hosts.cluster, "a", "differs from the saved one").await;
    assert!(homes.remove(&hosts.run("a", "cat ~/note").await.unwrap()), "one home is carried over");
    let kept = homes.pop_first().unwrap();
    assert_eq!(fs::read_to_string(format!("{kept}/note")).unwrap().trim(), kept);
    assert!(problem.0.cause.contains(&format!("of ann in {kept}")), "{:?}", problem.0);

    problem.advises("delete the folder");
    fs::remove_dir_all(kept).unwrap();
    problem.ends(&hosts.cluster, "a").await
}

async fn folder_moves_to_shared_storage(trial: Trial) -> Ended {
    let storage = places::scratch("storage").unwrap();
    let hosts = Hosts::start("env.DIR = '${env:HOME}/notes'", notes_at_a).await;
    let problem = trial.find(&hosts.cluster, "a", "~/notes").await;

    problem.advises("put `~/notes` on storage that all hosts mount");
    fs::rename(hosts.homes[0].join("notes"), storage.join("notes")).unwrap();
    for home in &hosts.homes {
        symlink(storage.join("notes"), home.join("notes")).unwrap();
    }
    let ended = problem.ends(&hosts.cluster, "a").await;

    for number in 0..10 {
        let write = format!("for i in {{1..50}}; do echo {number} >>$DIR/$i; done");
        let (written, problems) = tokio::join!(hosts.run("b", &write), hosts.cluster.problems("a"));
        written.unwrap();
        assert!(!format!("{:?}", problems.unwrap()).contains("path_differs"));
    }
    ended
}

async fn folder_moves_into_the_state(trial: Trial) -> Ended {
    let hosts = Hosts::start("home_files = ['notes']\nenv.DIR = '${env:HOME}/notes'", notes_at_a).await;
    let problem = trial.find(&hosts.cluster, "b", "users of /mcp").await;

    hosts.reload(&format!("{}\nenv.DIR = '{{state}}/notes'", problem.quoted("state = "))).await;
    problem.ends(&hosts.cluster, "b").await
}

async fn copies_of_a_file_become_equal(trial: Trial) -> Ended {
    let prepare = |node: &str, home: &Path| fs::write(home.join(".npmrc"), node).unwrap();
    let hosts = Hosts::start("home_files = ['.npmrc']", prepare).await;
    let problem = trial.find(&hosts.cluster, "a", "~/.npmrc").await;

    problem.advises("make the copies equal");
    fs::copy(hosts.homes[0].join(".npmrc"), hosts.homes[1].join(".npmrc")).unwrap();
    problem.ends(&hosts.cluster, "a").await
}
