//! Imitates a Container Apps environment. Of the module's settings, only addresses and the paths of volumes are replaced.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use cluster_tests::real::haproxy::Haproxy;
use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::{binaries, http, places, ports, prepared, run_ringway, wait_for};
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::Value;
use tokio::process::Command;

use super::DEADLINE;
use super::ingress::Ingress;

/// The ports of a node's container: for clients, peers and operators.
const PORTS: [u16; 3] = [8080, 7400, 9400];
const ADMIN_TOKEN: &str = "an-admin-token-for-the-nodes-of-this-test";

/// The output of `deploy/azure/cluster/layout`.
#[derive(Deserialize)]
pub(super) struct Layout {
    /// The variables of each node's app.
    pub(super) nodes: BTreeMap<String, BTreeMap<String, String>>,
    balancer: String,
    probe_path: String,
    grace_seconds: u64,
}

impl Layout {
    pub(super) async fn render(variables: &Value) -> Layout {
        let dir = places::scratch("terraform").unwrap();
        for file in std::fs::read_dir(places::workspace().join("deploy/azure/cluster/layout")).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), dir.join(file.file_name())).unwrap();
        }
        std::fs::write(dir.join("terraform.tfvars.json"), variables.to_string()).unwrap();
        let image = concat!("-var=image=ringway:", env!("CARGO_PKG_VERSION"));
        terraform(&dir, &["apply", "-auto-approve", "-input=false", image]).await;
        serde_json::from_slice(&terraform(&dir, &["output", "-json", "apps"]).await).unwrap()
    }
}

async fn terraform(dir: &Path, args: &[&str]) -> Vec<u8> {
    let mut command = Command::new(prepared::program("terraform").unwrap());
    command.current_dir(dir).env_clear().env("CHECKPOINT_DISABLE", "1").args(args);
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// The only replica of a revision of a node's app.
pub(super) struct Revision {
    pub(super) process: Process,
    addresses: [SocketAddr; 3],
}

impl Revision {
    pub(super) async fn is_alive(&self) -> bool {
        let response = http::get(&format!("http://{}/livez", self.addresses[2])).await;
        response.is_ok_and(|response| response.status == 200)
    }
}

pub(super) struct Environment {
    pub(super) layout: Layout,
    pub(super) api_key: String,
    balancer: Haproxy,
    ingresses: BTreeMap<String, [Ingress; 3]>,
    secrets_dir: PathBuf,
}

impl Environment {
    /// Starts the ingresses and the balancer, but no node.
    pub(super) async fn start(layout: Layout) -> Environment {
        let ingresses =
            layout.nodes.keys().map(|app| (app.clone(), PORTS.map(|_| Ingress::start()))).collect();
        let port = ports::free_port().unwrap();
        let config =
            resolve_apps(&layout.balancer, &ingresses).replace("0.0.0.0:8080", &format!("127.0.0.1:{port}"));
        let key = run_ringway(&["api-key", "alice"]).await.unwrap();
        let secret = run_ringway(&["secret"]).await.unwrap();
        let secrets_dir = places::scratch("secrets").unwrap();
        for (name, text) in
            [("admin-token", ADMIN_TOKEN), ("api-keys", &key.stdout), ("cluster-secret", &secret.stdout)]
        {
            std::fs::write(secrets_dir.join(name), text).unwrap();
        }
        Environment {
            layout,
            api_key: key.stderr.split_whitespace().last().unwrap().to_owned(),
            balancer: Haproxy::start(&config, port).await.unwrap(),
            ingresses,
            secrets_dir,
        }
    }

    pub(super) fn url(&self, path: &str) -> String {
        self.balancer.url.replace("/mcp", path)
    }

    /// Starts a revision of each app at once, and waits until they form the cluster.
    pub(super) async fn start_all(&self, variables: &[(&str, &str)]) -> Vec<Revision> {
        let starts = self.layout.nodes.keys().map(async |app| {
            let revision = self.start_revision(app, variables).await;
            self.switch_to(&revision);
            revision
        });
        let revisions = join_all(starts).await;
        self.wait_until_connected().await;
        revisions
    }

    /// Starts a revision with an empty disk, and waits until it passes its probe. It gets no connections yet.
    pub(super) async fn start_revision(&self, app: &str, variables: &[(&str, &str)]) -> Revision {
        let dir = places::scratch(app).unwrap();
        let addresses = PORTS.map(|_| ports::free_address().unwrap());
        let mut command = Command::new(binaries::ringway().await.unwrap());
        command.arg("node").env("RINGWAY_STATE_DIR", dir.join("state"));
        for (name, value) in &self.layout.nodes[app] {
            let mut value = resolve_apps(value, &self.ingresses);
            for (port, address) in PORTS.iter().zip(addresses) {
                value = value.replace(&format!("0.0.0.0:{port}"), &address.to_string());
            }
            command.env(name, value.replace("/run/ringway", self.secrets_dir.to_str().unwrap()));
        }
        command.envs(variables.iter().copied());
        let (process, _) =
            Process::spawn(app, command, &dir, Ready::Stdout("ringway ready"), DEADLINE).await.unwrap();
        wait_for_ok(&format!("http://{}{}", addresses[2], self.layout.probe_path)).await;
        Revision { process, addresses }
    }

    pub(super) fn switch_to(&self, revision: &Revision) {
        for (ingress, address) in self.ingresses[revision.process.name()].iter().zip(revision.addresses) {
            ingress.switch_to(address);
        }
    }

    pub(super) fn cut_peer_connections(&self) {
        for [_, peer, _] in self.ingresses.values() {
            peer.cut_connections();
        }
    }

    /// Stops a revision, which must drain within its grace period.
    pub(super) async fn deactivate(&self, mut revision: Revision) {
        let status =
            revision.process.terminate(Duration::from_secs(self.layout.grace_seconds)).await.unwrap();
        let log = revision.process.log();
        assert!(status.success() && !log.contains("the clock was set back"), "{log}");
    }

    /// Waits until the balancer uses the app, as an `apply` does.
    async fn wait_until_ready(&self, app: &str) {
        wait_for_ok(&self.admin_url(app, "/readyz")).await;
        wait_for_ok(&self.url(&format!("/.ringway/ready/{app}"))).await;
    }

    /// Waits until every node reaches the other two over TCP.
    pub(super) async fn wait_until_connected(&self) {
        for app in self.ingresses.keys() {
            self.wait_until_ready(app).await;
            wait_for("the peers are connected", DEADLINE, async || {
                let url = self.admin_url(app, "/v1/members");
                let view =
                    http::Client::with_token(ADMIN_TOKEN).request("GET", &url, &[], "").await?.json()?;
                let nodes = view["members"].as_array().unwrap().iter();
                let peers = nodes.filter(|node| node["transport"] == "tcp" && node["phase"] == "active");
                ensure!(peers.count() == 2, "{view}");
                Ok(())
            })
            .await;
        }
    }

    pub(super) fn admin_url(&self, app: &str, path: &str) -> String {
        format!("http://{}{path}", self.ingresses[app][2].address)
    }
}

/// Replaces each `APP:PORT` with the address of that ingress.
fn resolve_apps(text: &str, ingresses: &BTreeMap<String, [Ingress; 3]>) -> String {
    let mut text = text.to_owned();
    for (app, ingresses) in ingresses {
        for (port, ingress) in PORTS.iter().zip(ingresses) {
            text = text.replace(&format!("{app}:{port}"), &ingress.address.to_string());
        }
    }
    text
}

async fn wait_for_ok(url: &str) {
    wait_for(url, DEADLINE, async || {
        let response = http::get(url).await?;
        ensure!(response.status == 200, "{}", response.text());
        Ok(())
    })
    .await;
}
