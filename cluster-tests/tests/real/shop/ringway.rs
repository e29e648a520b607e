//! Three nodes of Ringway, and the steps of their operator, as the guides give them.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

use anyhow::ensure;
use cluster_tests::real::{Cluster, Plan, Route, binaries, process, run_ringway, wait_for};
use proto::id::ClusterSecret;
use tokio::process::Command;

use super::month::{DEADLINE, DEFAULT_WEIGHT, Gateway, IDLE_TIMEOUT, NODES};
use super::replica::Replica;

pub(super) struct Ringway {
    cluster: Cluster,
    former_secret: String,
    new_secret: String,
}

impl Gateway for Ringway {
    async fn start(replicas: &[Replica]) -> Ringway {
        let cluster = Plan::nodes(NODES.len()).config(config(replicas)).start().await.unwrap();
        let former_secret = std::fs::read_to_string(cluster.secret_flag()[1]).unwrap();
        let new_secret = run_ringway(&["secret"]).await.unwrap().assert_code(0).stdout;
        Ringway { cluster, former_secret, new_secret }
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        self.cluster.listen_addrs()
    }

    async fn configure(&mut self, replicas: &[Replica]) {
        self.cluster.reload(&config(replicas)).await.unwrap();
    }

    async fn retire(&self, replica: &Replica) {
        self.run(&["retire", replica.url(), "--yes"]).await;
        // Until gossip has reached a node, that node may give the replica a customer who stays for the whole event.
        for name in NODES {
            wait_for("the node has retired the replica", DEADLINE, async || {
                let answer = self.cluster.admin_json(name, "/v1/upstreams?scope=node").await?;
                let mut rows = answer["upstreams"].as_array().into_iter().flatten();
                ensure!(
                    rows.any(|row| row["upstream"] == replica.url() && row["state"] == "retired"),
                    "{answer}"
                );
                Ok(())
            })
            .await;
        }
    }

    async fn wait_until_unused(&self, replica: &Replica) {
        self.run(&["retire", replica.url(), "--wait", "--yes"]).await;
    }

    async fn stop_node(&mut self, name: &str) {
        assert!(self.cluster.terminate(name, DEADLINE).await.unwrap().success());
    }

    async fn kill_node(&mut self, name: &str) {
        self.cluster.kill(name).await.unwrap();
    }

    async fn start_node(&mut self, name: &str) {
        self.cluster.join(name).await.unwrap();
    }

    async fn introduce_new_secret(&mut self) {
        self.set_secrets(&[&self.former_secret, &self.new_secret]).await;
        self.set_secrets(&[&self.new_secret, &self.former_secret]).await;
    }

    async fn remove_former_secret(&mut self) {
        let former = fingerprint(&self.former_secret);
        wait_for("no session needs the former secret", DEADLINE, async || {
            let status = self.cluster.admin_json(NODES[0], "/v1/status").await?;
            let secret = &status["other_secrets"][0];
            ensure!(secret["fingerprint"] == former && secret["sessions"] == 0, "{status}");
            Ok(())
        })
        .await;
        self.set_secrets(&[&self.new_secret]).await;
    }
}

impl Ringway {
    /// Runs a command that must succeed, and may take longer than [`Cluster::run_cli`] allows.
    async fn run(&self, arguments: &[&str]) {
        let mut command = Command::new(binaries::ringway().await.unwrap());
        command.args(arguments).arg("--admin").arg(self.cluster.node(NODES[0]).admin_url(""));
        command.stdin(Stdio::null());
        process::isolate_env(&mut command);
        process::die_with_parent(&mut command);

        let output = tokio::time::timeout(DEADLINE, command.output()).await;
        let output = output.unwrap_or_else(|_| panic!("{arguments:?} does not end")).unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    }

    /// Replaces the secret file, and waits until every node has loaded it.
    async fn set_secrets(&self, lines: &[&str]) {
        let next = self.cluster.dir().join("next.key");
        std::fs::write(&next, lines.concat()).unwrap();
        std::fs::set_permissions(&next, std::fs::Permissions::from_mode(0o600)).unwrap();
        std::fs::rename(next, self.cluster.secret_flag()[1]).unwrap();

        let first = fingerprint(lines[0]);
        for name in NODES {
            let in_use = [("fingerprint", first.as_str()), ("role", "used")];
            self.cluster.wait_for_metric(name, "ringway_secrets", &in_use, |count| count == 1.0).await;
            self.cluster.wait_for_metric(name, "ringway_secrets", &[], |all| all == lines.len() as f64).await;
        }
    }
}

fn config(replicas: &[Replica]) -> String {
    let urls: Vec<_> = replicas.iter().map(|replica| replica.url().to_owned()).collect();
    let mut route = Route::upstreams(&urls).text("idle_timeout", &format!("{}s", IDLE_TIMEOUT.as_secs()));
    if let Some(canary) = replicas.iter().find(|replica| replica.weight != DEFAULT_WEIGHT) {
        route = route.toml("weights", &format!("{{ {:?} = {} }}", canary.url(), canary.weight));
    }
    route.to_string()
}

fn fingerprint(secret: &str) -> String {
    secret.trim().parse::<ClusterSecret>().unwrap().fingerprint()
}
