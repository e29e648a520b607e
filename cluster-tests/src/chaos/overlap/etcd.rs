//! An etcd cluster on the nodes' machines, as the peer that `chaos writes` measures Ringway against.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::site::FIRST_NODES;
use crate::chaos::links::Links;
use crate::real::process::{Process, Ready, wrapped_command};
use crate::real::{http, places, prepared, wait};

const TIMEOUT: Duration = Duration::from_secs(60);
const WRITE_PAUSE: Duration = Duration::from_millis(50);
/// Each member has a network namespace of its own.
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

pub(super) struct Etcd {
    members: BTreeMap<&'static str, Member>,
}

struct Member {
    process: Process,
    url: String,
}

impl Etcd {
    /// Starts a member with default settings beside each of the first nodes.
    pub(super) async fn start(links: &Links) -> anyhow::Result<Etcd> {
        let (program, dir) = (prepared::program("etcd")?, places::scratch("etcd")?);
        let peer_url = |name| format!("http://{}:{PEER_PORT}", links.peer_address(name));
        let cluster = FIRST_NODES.map(|name| format!("{name}={}", peer_url(name))).join(",");
        let mut members = BTreeMap::new();
        for name in FIRST_NODES {
            let address = (links.client_address(name), CLIENT_PORT).into();
            let (url, peer_url) = (format!("http://{address}"), peer_url(name));
            let mut command = wrapped_command(&links.command_prefix(name), &program);
            command.current_dir(&dir).args(["--name", name, "--initial-cluster", &cluster]);
            command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
            command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
            let (process, _) =
                Process::spawn(name, command, &dir, Ready::Listening(address), TIMEOUT).await?;
            members.insert(name, Member { process, url });
        }
        Ok(Etcd { members })
    }

    /// Returns once the ports are free for the next cluster.
    pub(super) async fn stop(self) -> anyhow::Result<()> {
        for mut member in self.members.into_values() {
            member.process.kill().await?;
        }
        Ok(())
    }

    /// Returns the index of a member that follows a leader.
    pub(super) async fn follower(&self) -> anyhow::Result<usize> {
        wait::try_wait_for("etcd has a leader", TIMEOUT, async || {
            let status = self.members[FIRST_NODES[0]].post("maintenance/status", "{}").await?;
            let leader = status.get("leader").context("the first member knows none")?;
            Ok(usize::from(*leader == status["header"]["member_id"]))
        })
        .await
    }

    pub(super) fn pid(&self, name: &str) -> libc::pid_t {
        self.members[name].process.pid()
    }

    /// Writes at all members but the `faulty` one in turn, and adds each write's time to `times`. Ends only on failure.
    pub(super) async fn keep_writing(&self, faulty: &str, times: &mut Vec<Duration>) -> anyhow::Result<()> {
        for (_, member) in self.members.iter().filter(|(name, _)| **name != faulty).cycle() {
            let began = Instant::now();
            member.post("kv/put", r#"{"key":"a2V5","value":"dmFsdWU="}"#).await?;
            times.push(began.elapsed());
            sleep(WRITE_PAUSE).await;
        }
        Ok(())
    }
}

impl Member {
    async fn post(&self, path: &str, body: &'static str) -> anyhow::Result<Value> {
        let url = format!("{}/v3/{path}", self.url);
        let response = http::Client::with_timeout(TIMEOUT).request("POST", &url, &[], body).await?;
        ensure!(response.status == 200, "etcd has answered {}", response.text());
        response.json()
    }
}
