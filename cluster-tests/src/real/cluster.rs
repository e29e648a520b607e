//! Starts, kills, freezes and queries a cluster of real `ringway node` processes on free local ports.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use proto::id::ClusterSecret;
use serde_json::{Value, json};

use super::cpu::{self, Reservation};
use super::http::{self, HttpResponse};
use super::process::{Process, Ready, STATE_HOME, wrapped_command};
use super::route::Route;
use super::{EDITION, binaries, metrics, places, ports, takeover, wait};

/// Time allowed for a node to bind its sockets and print its ready line.
const READY_DEADLINE: Duration = Duration::from_secs(20);

/// Gossip converges in a second or two. The rest is margin for a busy machine.
pub const SETTLE_DEADLINE: Duration = Duration::from_secs(30);

/// Time allowed for a process to exit after its drain deadline.
const EXIT_GRACE: Duration = Duration::from_secs(10);

/// The CPU that a plan without nodes reserves for those that its test adds.
const USUAL_NODES: usize = 3;

/// Added with a generated secret unless the plan provides one.
const SECRET_FLAG: &str = "--secret-file";

/// A builder for a test cluster.
///
/// Its nodes get a long `takeover_after`, so that a busy machine ends none of them. Tests of silence call
/// [`Plan::default_takeover_after`]. A value in the config file or in a wrapper's environment also wins.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    nodes: usize,
    arguments: Vec<String>,
    config: Option<String>,
    command: Vec<String>,
    /// Wrapper commands, by node name.
    wrapper: BTreeMap<String, Vec<String>>,
    /// Overrides the workspace's `ringway` binary.
    program: Option<PathBuf>,
    names_edition: bool,
    names_state_dir: bool,
    omits_secret: bool,
    /// Overrides `READY_DEADLINE`.
    ready_deadline: Option<Duration>,
    /// Whether the harness leaves `takeover_after` to the test's config and the product's default.
    omits_takeover_after: bool,
    reserves_peer_ports: bool,
}

impl Plan {
    /// Plans `nodes` nodes, named `a`, `b`, `c` and so on.
    pub fn nodes(nodes: usize) -> Plan {
        Plan { nodes, ..Plan::default() }
    }

    /// Serves these upstream replicas at `/mcp`.
    pub fn upstreams(mut self, urls: &[String]) -> Plan {
        for url in urls {
            self.arguments.extend(["--upstream".to_owned(), url.clone()]);
        }
        self
    }

    /// Serves a stdio MCP server at `/mcp`, with one child process per session.
    pub fn command(mut self, command: Vec<String>) -> Plan {
        self.command = command;
        self
    }

    /// Sets the config file. Flags override its addresses, name and seeds.
    pub fn config(mut self, toml: impl Into<String>) -> Plan {
        self.config = Some(toml.into());
        self
    }

    /// Sets a config file that contains only `routes`.
    pub fn routes(self, routes: &[Route]) -> Plan {
        self.config(routes.iter().map(Route::to_string).collect::<String>())
    }

    /// Adds flags for `ringway node`.
    pub fn flags(mut self, flags: &[&str]) -> Plan {
        self.arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
        self
    }

    /// Starts the node `name` through a wrapper command, such as `nsenter`.
    pub fn wrapper(mut self, name: &str, command: Vec<String>) -> Plan {
        self.wrapper.insert(name.to_owned(), command);
        self
    }

    /// Uses another `ringway` binary, such as a released version.
    pub fn program(mut self, program: PathBuf) -> Plan {
        self.program = Some(program);
        self
    }

    /// Gives all nodes the [`EDITION`], as an operator does who runs 0.8.0, upgrades from it or rolls back to it.
    pub fn name_edition(mut self) -> Plan {
        self.names_edition = true;
        self
    }

    /// Sets the time allowed for a node to start, for slow wrappers such as valgrind.
    pub fn ready_within(mut self, deadline: Duration) -> Plan {
        self.ready_deadline = Some(deadline);
        self
    }

    /// Omits the cluster secret, for a standalone node.
    pub fn without_secret(mut self) -> Plan {
        self.omits_secret = true;
        self
    }

    /// Keeps the product's default `takeover_after`, for tests of frozen or cut-off nodes and of a lost quorum.
    pub fn default_takeover_after(mut self) -> Plan {
        self.omits_takeover_after = true;
        self
    }

    /// Gives the nodes [reserved](ports) peer ports, for a test that binds such an address after its node's exit. Any
    /// connection on the machine could take an ephemeral port by then.
    pub fn reserved_peer_ports(mut self) -> Plan {
        self.reserves_peer_ports = true;
        self
    }

    /// Reserves [CPU](cpu) for the nodes, starts them and waits until membership has converged.
    pub async fn start(mut self) -> anyhow::Result<Cluster> {
        let has_own_value = self.config.as_ref().is_some_and(|toml| toml.contains(takeover::KEY));
        let is_other_version = self.program.is_some();
        self.omits_takeover_after |= has_own_value || is_other_version || takeover::caller_keeps_default();

        let expected_nodes = if self.nodes == 0 { USUAL_NODES } else { self.nodes };
        let reservation = cpu::reserve_nodes(expected_nodes).await;
        let dir = places::scratch("cluster")?;
        if let Some(config) = &self.config {
            std::fs::write(dir.join("ringway.toml"), config).context("writing the config")?;
        }
        let count = self.nodes;
        let secret = dir.join("cluster.key");
        write_secret(&secret)?;
        let mut cluster = Cluster { plan: self, dir, secret, nodes: BTreeMap::new(), _cpu: reservation };
        for name in ('a'..='z').take(count) {
            cluster.add(&name.to_string(), &[]).await?;
        }
        cluster.settled().await?;
        Ok(cluster)
    }
}

/// A running node process and its addresses.
#[derive(Debug)]
pub struct Node {
    pub process: Process,
    /// The client address.
    pub listen: SocketAddr,
    /// The peer (QUIC) address.
    pub peer: SocketAddr,
    /// The admin API address.
    pub admin: SocketAddr,
}

impl Node {
    fn new(process: Process, ready_line: &str) -> anyhow::Result<Node> {
        let (name, [listen, peer, admin]) = parse_ready_line(ready_line)?;
        ensure!(name == process.name(), "the ready line names another node: {ready_line}");
        Ok(Node { process, listen, peer, admin })
    }

    /// Returns the URL of `path` on the client port.
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.listen)
    }

    pub fn admin_url(&self, path: &str) -> String {
        format!("http://{}{path}", self.admin)
    }
}

/// A running cluster. Dropping it kills all its processes.
#[derive(Debug)]
pub struct Cluster {
    plan: Plan,
    dir: PathBuf,
    /// Unique per cluster, so that port reuse cannot merge two test clusters.
    secret: PathBuf,
    nodes: BTreeMap<String, Node>,
    _cpu: Reservation,
}

impl Cluster {
    /// Starts `count` nodes in front of `upstreams` and waits until membership has converged.
    pub async fn start(count: usize, upstreams: &[String]) -> anyhow::Result<Cluster> {
        Plan::nodes(count).upstreams(upstreams).start().await
    }

    /// Returns the flag that lets nodes of another plan join this cluster.
    pub fn secret_flag(&self) -> [&str; 2] {
        [SECRET_FLAG, self.secret.to_str().expect("scratch paths are UTF-8")]
    }

    /// Returns the directory with the nodes' logs and configuration.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the parent of a node's default `state_dir`. It is unique per name and survives restarts.
    pub fn state_home(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.disk"))
    }

    /// Takes the disk from a stopped node, so that its next start finds an empty one.
    ///
    /// The node's servers outlive it for a moment and may still write, so only a rename is sure to remove everything.
    pub fn discard_disk(&self, name: &str) -> anyhow::Result<()> {
        let discarded = places::scratch("discarded")?;
        std::fs::rename(self.state_home(name), discarded.join(name))
            .with_context(|| format!("discarding the disk of {name}"))?;
        // This only frees space.
        let _ = std::fs::remove_dir_all(discarded);
        Ok(())
    }

    /// Sets the wrapper command for later starts of the node `name`.
    pub fn set_wrapper(&mut self, name: &str, command: Vec<String>) {
        self.plan.wrapper.insert(name.to_owned(), command);
    }

    /// Tells the nodes that start later that the default `state_dir` is theirs.
    pub fn name_state_dirs(&mut self) {
        self.plan.names_state_dir = true;
    }

    /// Sets the `ringway` binary for nodes started later.
    pub fn set_program(&mut self, program: PathBuf) {
        self.plan.program = Some(program);
    }

    /// Atomically replaces the shared config file. The plan must have one.
    pub fn write_config(&self, toml: &str) -> anyhow::Result<()> {
        let is_overridden = !self.plan.omits_takeover_after && toml.contains(takeover::KEY);
        ensure!(!is_overridden, "{} overrides the file; use `default_takeover_after`", takeover::VARIABLE);

        let next = self.dir.join("next.toml");
        std::fs::write(&next, toml).context("writing the config")?;
        std::fs::rename(next, self.dir.join("ringway.toml")).context("replacing the config")
    }

    /// Replaces the configuration, and waits until every node has applied it.
    pub async fn reload(&self, toml: &str) -> anyhow::Result<()> {
        let reloads = async || self.metric_total("ringway_events_total", &[("kind", "reloaded")]).await;
        let expected = reloads().await? + self.nodes.len() as f64;
        self.write_config(toml)?;
        super::wait::try_wait_for("every node has reloaded", SETTLE_DEADLINE, async || {
            let missing = expected - reloads().await?;
            ensure!(missing <= 0.0, "{missing} nodes have not");
            Ok(())
        })
        .await
    }

    /// Returns the sorted names of the running nodes.
    pub fn names(&self) -> Vec<String> {
        self.nodes.keys().cloned().collect()
    }

    /// Returns the running node `name`. Panics if there is none.
    pub fn node(&self, name: &str) -> &Node {
        self.nodes.get(name).unwrap_or_else(|| panic!("no node `{name}` is running"))
    }

    /// Returns the client address of the node `name`.
    pub fn listen(&self, name: &str) -> SocketAddr {
        self.node(name).listen
    }

    /// Returns the client addresses of all running nodes, sorted by node name.
    pub fn listen_addrs(&self) -> Vec<SocketAddr> {
        self.nodes.values().map(|node| node.listen).collect()
    }

    /// Returns the `/mcp` URL of the node `name`.
    pub fn url(&self, name: &str) -> String {
        self.node(name).url("/mcp")
    }

    /// Returns the `/mcp` URLs of all running nodes, sorted by node name.
    pub fn urls(&self) -> Vec<String> {
        self.urls_at("/mcp")
    }

    /// Like [`Cluster::urls`], for any path.
    pub fn urls_at(&self, path: &str) -> Vec<String> {
        self.nodes.values().map(|node| node.url(path)).collect()
    }

    /// Starts or restarts a node and waits until membership has converged.
    pub async fn join(&mut self, name: &str) -> anyhow::Result<()> {
        self.add(name, &[]).await?;
        self.settled().await
    }

    /// Starts a node with extra flags, without waiting for membership to converge.
    pub async fn add(&mut self, name: &str, flags: &[&str]) -> anyhow::Result<()> {
        ensure!(!self.nodes.contains_key(name), "a node `{name}` is running already");
        let node = self.launch(name, self.seed(), flags).await?;
        self.nodes.insert(name.to_owned(), node);
        Ok(())
    }

    /// Starts a node that is seeded with a running node but not tracked by this cluster, for nodes that must not be admitted.
    pub async fn start_untracked(&self, name: &str, flags: &[&str]) -> anyhow::Result<Node> {
        self.launch(name, self.seed(), flags).await
    }

    /// Starts an untracked node without a seed, unless `flags` has one.
    pub async fn start_unseeded(&self, name: &str, flags: &[&str]) -> anyhow::Result<Node> {
        self.launch(name, None, flags).await
    }

    /// Sends SIGKILL and waits for the process to exit, but not for other nodes to notice.
    pub async fn kill(&mut self, name: &str) -> anyhow::Result<()> {
        self.take(name).process.kill().await?;
        Ok(())
    }

    /// Kills a node and waits until all others have detected it. Before that, a call may still be forwarded to the dead
    /// node and fail with -31001.
    pub async fn kill_and_detect(&mut self, name: &str) -> anyhow::Result<()> {
        let mut node = self.take(name);
        let deaths = async |by: &str| self.metric(by, "ringway_events_total", &[("kind", "died")]).await;
        let mut before = BTreeMap::new();
        for by in self.names() {
            let seen = deaths(&by).await?;
            before.insert(by, seen);
        }
        node.process.kill().await?;
        wait::try_wait_for(&format!("all others see {name} die"), SETTLE_DEADLINE, async || {
            for (by, before) in &before {
                ensure!(deaths(by).await? > *before, "{by} has not seen it");
            }
            Ok(())
        })
        .await
    }

    /// Sends SIGTERM, which drains the node, and waits for it to exit.
    pub async fn terminate(&mut self, name: &str, deadline: Duration) -> anyhow::Result<ExitStatus> {
        self.take(name).process.terminate(deadline).await
    }

    /// Drains a node through its admin API and waits for it to exit.
    pub async fn drain(&mut self, name: &str, deadline: Duration) -> anyhow::Result<ExitStatus> {
        self.begin_drain(name, deadline).await?;
        self.take(name).process.wait(deadline + EXIT_GRACE).await
    }

    /// Starts draining a node through its admin API.
    pub async fn begin_drain(&self, name: &str, deadline: Duration) -> anyhow::Result<()> {
        let url = self.node(name).admin_url("/v1/drain");
        let body = json!({"deadline_s": deadline.as_secs()}).to_string();
        let response = http::request("POST", &url, &[("content-type", "application/json")], body).await?;
        ensure!(response.status == 202, "{name}/v1/drain answered {}: {}", response.status, response.text());
        Ok(())
    }

    /// Stops tracking a running node and returns it to the caller.
    pub fn take(&mut self, name: &str) -> Node {
        self.nodes.remove(name).unwrap_or_else(|| panic!("no node `{name}` is running"))
    }

    /// Sends SIGSTOP. The node's sockets stay open but unresponsive.
    pub fn freeze(&self, name: &str) -> anyhow::Result<()> {
        self.node(name).process.freeze()
    }

    /// Resumes a frozen node.
    pub fn thaw(&self, name: &str) -> anyhow::Result<()> {
        self.node(name).process.thaw()
    }

    /// Waits until all running nodes are ready and share one view in which exactly they are active.
    pub async fn settled(&self) -> anyhow::Result<()> {
        self.settled_within(SETTLE_DEADLINE).await
    }

    /// Like [`Cluster::settled`], for nodes that faults keep disturbing.
    pub async fn settled_within(&self, deadline: Duration) -> anyhow::Result<()> {
        let what = format!("the nodes {:?} know each other", self.names());
        wait::try_wait_for(&what, deadline, async || self.check_settled().await).await
    }

    async fn check_settled(&self) -> anyhow::Result<()> {
        let mut view = None;
        for (name, node) in &self.nodes {
            let ready = http::get(&node.admin_url("/readyz")).await?;
            ensure!(ready.status == 200, "{name} is not ready: {}", ready.text());
            let membership = self.admin_json(name, "/v1/members").await?;
            let active = names_in_phase(&membership, "active");
            ensure!(active == self.names(), "{name} sees as active {active:?}");
            let seen = membership["view"].as_str().map(str::to_owned);
            ensure!(seen.is_some(), "{name} names no view: {membership}");
            ensure!(view.is_none() || view == seen, "{name} has the view {seen:?}, another node {view:?}");
            view = seen;
        }
        Ok(())
    }

    /// Gets `path` from a node's admin API. Fails unless the response is 200 with JSON.
    pub async fn admin_json(&self, name: &str, path: &str) -> anyhow::Result<Value> {
        let response = self.admin(name, path).await?;
        ensure!(response.status == 200, "{name}{path} answered {}: {}", response.status, response.text());
        response.json()
    }

    /// Gets `path` from a node's admin API, accepting any status.
    pub async fn admin(&self, name: &str, path: &str) -> anyhow::Result<HttpResponse> {
        http::get(&self.node(name).admin_url(path)).await
    }

    /// Sums a node's samples of `metric` that have `labels`.
    pub async fn metric(&self, name: &str, metric: &str, labels: &[(&str, &str)]) -> anyhow::Result<f64> {
        let response = self.admin(name, "/metrics").await?;
        ensure!(response.status == 200, "{name}/metrics answered {}", response.status);
        Ok(metrics::sum(&response.text(), metric, labels))
    }

    /// Sums the samples of `metric` that have `labels` over all running nodes.
    pub async fn metric_total(&self, metric: &str, labels: &[(&str, &str)]) -> anyhow::Result<f64> {
        let mut sum = 0.0;
        for name in self.nodes.keys() {
            sum += self.metric(name, metric, labels).await?;
        }
        Ok(sum)
    }

    /// Asks the node `name` where `session` is, and why.
    pub async fn lookup(&self, name: &str, session: &str) -> anyhow::Result<Value> {
        self.admin_json(name, &format!("/v1/ring/lookup?session={session}")).await
    }

    /// Returns the owner of `session` according to the node `name`.
    pub async fn owner(&self, name: &str, session: &str) -> anyhow::Result<String> {
        let found = self.lookup(name, session).await?;
        Ok(found["owner"].as_str().with_context(|| format!("the session has no owner: {found}"))?.to_owned())
    }

    /// Returns the seed address for a new node.
    fn seed(&self) -> Option<SocketAddr> {
        self.nodes.values().next().map(|node| node.peer)
    }

    async fn launch(&self, name: &str, seed: Option<SocketAddr>, flags: &[&str]) -> anyhow::Result<Node> {
        let program = match &self.plan.program {
            Some(program) => program.clone(),
            None => binaries::ringway().await?,
        };
        let mut command = wrapped_command(self.plan.wrapper.get(name).map_or(&[], Vec::as_slice), &program);
        command.args(["node", "--name", name]).env(STATE_HOME, self.state_home(name));
        if !self.plan.omits_takeover_after && !takeover::is_set_by_config_flag(flags) {
            command.env(takeover::VARIABLE, takeover::LONG);
        }
        if self.plan.names_state_dir {
            command.env("STATE_DIRECTORY", self.state_home(name).join("ringway"));
        }
        if self.plan.names_edition {
            command.env("RINGWAY_EDITION", EDITION);
        }
        // A repeated flag is an error, so default to port 0 only if the test gives no address.
        for flag in ["--listen", "--peer", "--admin"].iter().filter(|flag| !flags.contains(flag)) {
            let port =
                if *flag == "--peer" && self.plan.reserves_peer_ports { ports::free_port()? } else { 0 };
            command.args([flag.to_string(), format!("127.0.0.1:{port}")]);
        }
        if let Some(seed) = seed {
            command.args(["--seed", &seed.to_string()]);
        }
        let mut arguments = self.plan.arguments.iter().map(String::as_str).chain(flags.iter().copied());
        let in_config = self
            .plan
            .config
            .as_ref()
            .is_some_and(|toml| toml.replace("client_secret_file", "").contains("secret_file"));
        if !self.plan.omits_secret && !in_config && !arguments.any(|flag| flag == SECRET_FLAG) {
            command.args(self.secret_flag());
        }
        if self.plan.config.is_some() {
            command.arg("--config").arg(self.dir.join("ringway.toml"));
        }
        command.args(&self.plan.arguments).args(flags);
        if !self.plan.command.is_empty() {
            command.arg("--").args(&self.plan.command);
        }
        let ready = Ready::Stdout("ringway ready ");
        let deadline = self.plan.ready_deadline.unwrap_or(READY_DEADLINE);
        let (process, line) = Process::spawn(name, command, &self.dir, ready, deadline).await?;
        Node::new(process, &line)
    }
}

fn write_secret(file: &Path) -> anyhow::Result<()> {
    let mut bytes = [0; 32];
    File::open("/dev/urandom")
        .and_then(|mut random| random.read_exact(&mut bytes))
        .context("random bytes")?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?;
    writeln!(file, "{}", ClusterSecret::from_entropy(bytes).to_text()).context("writing the secret")
}

/// Returns the sorted names of the nodes in `phase` from a `/v1/members` response.
pub fn names_in_phase(membership: &Value, phase: &str) -> Vec<String> {
    let nodes = membership["members"].as_array().map(Vec::as_slice).unwrap_or_default();
    let mut names: Vec<String> = nodes
        .iter()
        .filter(|node| node["phase"] == phase)
        .filter_map(|node| node["name"].as_str().map(str::to_owned))
        .collect();
    names.sort_unstable();
    names
}

/// Parses `ringway ready name=a listen=ADDR peer=ADDR admin=ADDR` into the name and the three addresses.
fn parse_ready_line(line: &str) -> anyhow::Result<(&str, [SocketAddr; 3])> {
    let word = |key: &str| {
        let mut words = line.split_whitespace().filter_map(|word| word.split_once('='));
        let value = words.find(|(name, _)| *name == key).map(|(_, value)| value);
        value.with_context(|| format!("no {key} in the ready line: {line}"))
    };
    let address = |key| word(key)?.parse().with_context(|| format!("{key} is no address: {line}"));
    Ok((word("name")?, [address("listen")?, address("peer")?, address("admin")?]))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // test setup may panic
    use super::*;

    #[test]
    fn parses_name_and_addresses_from_ready_line() {
        let line = "ringway ready name=a listen=127.0.0.1:8080 peer=[::1]:7400 admin=127.0.0.1:9400";
        let (name, addresses) = parse_ready_line(line).unwrap();
        assert_eq!(name, "a");
        assert_eq!(addresses.map(|address| address.port()), [8080, 7400, 9400]);
        let error = parse_ready_line("ringway ready name=a listen=127.0.0.1:8080").unwrap_err();
        assert!(error.to_string().contains("no peer"), "{error}");
    }

    #[test]
    fn filters_nodes_by_phase() {
        let node = |name: &str, phase: &str| json!({"name": name, "phase": phase});
        let membership = json!({"members": [node("b", "active"), node("c", "dead"), node("a", "active")]});
        assert_eq!(names_in_phase(&membership, "active"), ["a", "b"]);
        assert_eq!(names_in_phase(&json!({}), "active"), Vec::<String>::new());
    }
}
