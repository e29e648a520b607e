//! The network between the nodes. Each node has its own network namespace, so that it can be partitioned from its peers
//! while clients, operators and MCP servers still reach it. `namespace` creates the enclosing namespace.
//!
//! Each node has two bridged interfaces: `clients` and `peers`. A directed link between two nodes is taken down by giving
//! the sender a wrong MAC address for the receiver, which needs only `ip` and drops packets silently. Random loss needs
//! `tc`.
//!
//! Everything lives in namespaces that die with this process, so no cleanup is needed and the host's network is
//! untouched.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::real::places;
use crate::real::process::{Process, Ready, die_with_parent};
use ringway_chaos::schedule::{Fault, FaultKind, Glitch, Link};

/// The subnets of the two bridges. They can't collide, since the namespaces are private to this run.
const CLIENTS: [u8; 3] = [10, 77, 0];
const PEERS: [u8; 3] = [10, 77, 1];
/// The host number of this process on the clients' bridge; nodes start at 11.
const HOST_NUMBER: u8 = 1;
const FIRST_NODE: u8 = 11;

/// Timeout for creating a namespace, which takes a few milliseconds.
const NAMESPACE_DEADLINE: Duration = Duration::from_secs(10);

/// The percentage of packets dropped during a loss fault.
pub(super) const LOSS_PERCENT: u32 = 20;
const NO_LOSS: &str = "nothing here can drop packets at random";

/// The network namespaces and links of all nodes.
#[derive(Debug)]
pub struct Links {
    nodes: BTreeMap<String, NodeNamespace>,
    loss_mechanism: Option<LossMechanism>,
}

/// One node's network namespace, which lives as long as its `holder` process.
#[derive(Debug)]
struct NodeNamespace {
    number: u8,
    holder: Process,
}

/// The kernel mechanism used to drop packets at random.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LossMechanism {
    /// The netem queue discipline.
    Netem,
    /// A classifier that draws a random number for each packet, for kernels without netem.
    Classifier,
}

impl Links {
    /// Creates and connects a namespace for each node. Must run inside a private network namespace.
    pub async fn create(names: &[String]) -> anyhow::Result<Links> {
        let here = address(CLIENTS, HOST_NUMBER);
        ip(
            &[],
            &format!(
                "link set lo up\nlink add clients type bridge\naddr add {here}/24 dev clients\n\
                 link set clients up\nlink add peers type bridge\nlink set peers up\n"
            ),
        )
        .await?;
        let dir = places::scratch("namespaces")?;
        let mut links = Links { nodes: BTreeMap::new(), loss_mechanism: None };
        for (number, name) in (FIRST_NODE..).zip(names) {
            let mut command = Command::new("unshare");
            command.args(["--net", "sh", "-c", "echo made; exec sleep 1000000"]);
            let ready = Ready::Stdout("made");
            let (holder, _) = Process::spawn(name, command, &dir, ready, NAMESPACE_DEADLINE).await?;
            links.nodes.insert(name.clone(), NodeNamespace { number, holder });
            links.connect_node(name).await.with_context(|| format!("wiring {name}"))?;
        }
        let all = Fault { kind: FaultKind::Glitch(Glitch::Outage), nodes: Vec::new() }.links(names);
        links.bring_up(&all).await?;
        links.loss_mechanism = links.detect_loss_mechanism().await;
        Ok(links)
    }

    /// Returns this process's address, where MCP servers are reachable from all nodes.
    pub fn host_address(&self) -> Ipv4Addr {
        address(CLIENTS, HOST_NUMBER)
    }

    /// Returns a node's address for clients and operators.
    pub fn client_address(&self, name: &str) -> Ipv4Addr {
        address(CLIENTS, self.host_number(name))
    }

    pub fn peer_address(&self, name: &str) -> Ipv4Addr {
        address(PEERS, self.host_number(name))
    }

    /// Returns the command prefix that runs a program in a node's namespace.
    pub fn command_prefix(&self, name: &str) -> Vec<String> {
        let pid = self.nodes[name].holder.pid();
        vec!["nsenter".to_owned(), format!("--net=/proc/{pid}/ns/net"), "--".to_owned()]
    }

    pub(super) fn supports_loss(&self) -> bool {
        self.loss_mechanism.is_some()
    }

    /// Partitions a node from its peers in both directions.
    pub async fn cut(&self, name: &str) -> anyhow::Result<()> {
        let names: Vec<String> = self.nodes.keys().cloned().collect();
        self.take_down(&Fault { kind: FaultKind::Partition, nodes: vec![name.to_owned()] }.links(&names))
            .await
    }

    /// Drops all packets to and from a node, as if its machine had lost power behind a router.
    pub async fn black_hole(&self, name: &str) -> anyhow::Result<()> {
        let front = self.client_address(name);
        let unused_mac = mac(u8::MAX);
        let neighbor = format!("neigh replace {front} lladdr {unused_mac} dev clients nud permanent");
        ip(&[], &format!("{neighbor}\nlink set c-{name} down\nlink set p-{name} nomaster\n")).await
    }

    /// Drops all packets on these links.
    pub async fn take_down(&self, links: &BTreeSet<Link>) -> anyhow::Result<()> {
        self.set_neighbors(links, |_| mac(u8::MAX)).await
    }

    pub async fn bring_up(&self, links: &BTreeSet<Link>) -> anyhow::Result<()> {
        self.set_neighbors(links, mac).await
    }

    /// Silently drops the packets above 1,000 bytes on these links, as a tunnel with a wrong MTU does. Needs `nft`.
    pub async fn drop_large_packets(&self, links: &BTreeSet<Link>) -> anyhow::Result<()> {
        for (from, to) in links {
            let rule = format!("ip saddr {} meta length > 1000 drop", self.peer_address(from));
            self.nft(
                to,
                &format!(
                    "table ip sizes {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"
                ),
            )
            .await?;
        }
        Ok(())
    }

    pub async fn pass_large_packets(&self) -> anyhow::Result<()> {
        for name in self.nodes.keys() {
            self.nft(name, "flush ruleset").await?;
        }
        Ok(())
    }

    async fn nft(&self, name: &str, script: &str) -> anyhow::Result<()> {
        let wrapper = self.command_prefix(name);
        let mut command = Command::new(&wrapper[0]);
        command.args(&wrapper[1..]).args(["nft", script]);
        run_with_stdin(command, "").await
    }

    /// Starts dropping a random share of every node's packets to its peers.
    pub(super) async fn start_loss(&self) -> anyhow::Result<()> {
        for name in self.nodes.keys() {
            self.start_loss_at(name).await?;
        }
        Ok(())
    }

    pub(super) async fn stop_loss(&self) -> anyhow::Result<()> {
        for name in self.nodes.keys() {
            self.stop_loss_at(name).await?;
        }
        Ok(())
    }

    pub(super) async fn start_loss_at(&self, name: &str) -> anyhow::Result<()> {
        self.add_loss(name, self.loss_mechanism.context(NO_LOSS)?).await
    }

    pub(super) async fn stop_loss_at(&self, name: &str) -> anyhow::Result<()> {
        self.remove_loss(name, self.loss_mechanism.context(NO_LOSS)?).await
    }

    fn host_number(&self, name: &str) -> u8 {
        self.nodes[name].number
    }

    async fn connect_node(&self, name: &str) -> anyhow::Result<()> {
        let pid = self.nodes[name].holder.pid();
        let number = self.host_number(name);
        let outside = format!(
            "link add c-{name} type veth peer name clients netns {pid}\nlink set c-{name} master clients up\n\
             link add p-{name} type veth peer name peers netns {pid}\nlink set p-{name} master peers up\n"
        );
        ip(&[], &outside).await?;
        let front = address(CLIENTS, number);
        let peer = address(PEERS, number);
        let mac = mac(number);
        let inside = format!(
            "link set lo up\naddr add {front}/24 dev clients\nlink set clients up\n\
             link set peers address {mac}\naddr add {peer}/24 dev peers\nlink set peers up\n"
        );
        ip(&self.command_prefix(name), &inside).await
    }

    /// Sets the static MAC address that each link's sender uses, at all senders at once. ARP is avoided, since a failed
    /// resolution would reveal to the sender that a peer is unreachable.
    async fn set_neighbors(&self, links: &BTreeSet<Link>, mac: impl Fn(u8) -> String) -> anyhow::Result<()> {
        let mut batches = BTreeMap::<&str, String>::new();
        for (from, to) in links {
            let (to, mac) = (self.peer_address(to), mac(self.host_number(to)));
            *batches.entry(from).or_default() +=
                &format!("neigh replace {to} lladdr {mac} dev peers nud permanent\n");
        }
        let mut commands = JoinSet::new();
        for (from, lines) in batches {
            let wrapper = self.command_prefix(from);
            commands.spawn(async move { ip(&wrapper, &lines).await });
        }
        commands.join_all().await.into_iter().collect()
    }

    async fn detect_loss_mechanism(&self) -> Option<LossMechanism> {
        let name = self.nodes.keys().next()?;
        for loss_mechanism in [LossMechanism::Netem, LossMechanism::Classifier] {
            let works = self.add_loss(name, loss_mechanism).await.is_ok();
            // Clean up even after a partial failure.
            let is_undone = self.remove_loss(name, loss_mechanism).await.is_ok();
            if works && is_undone {
                return Some(loss_mechanism);
            }
        }
        None
    }

    async fn add_loss(&self, name: &str, loss_mechanism: LossMechanism) -> anyhow::Result<()> {
        match loss_mechanism {
            LossMechanism::Netem => {
                self.tc(name, &format!("qdisc add dev peers root netem loss {LOSS_PERCENT}%")).await
            }
            LossMechanism::Classifier => {
                self.tc(name, "qdisc add dev peers clsact").await?;
                // BPF: load a random word; pass (-1) if it is above the threshold, else drop (2).
                let random = 0xffff_f038_u32;
                let threshold = u32::MAX / 100 * LOSS_PERCENT;
                let program = format!("4,32 0 0 {random},37 0 1 {threshold},6 0 0 {},6 0 0 2", u32::MAX);
                let mut words = ["filter", "add", "dev", "peers", "egress", "bpf", "da", "bytecode"].to_vec();
                words.push(&program);
                self.tc_args(name, &words).await
            }
        }
    }

    async fn remove_loss(&self, name: &str, loss_mechanism: LossMechanism) -> anyhow::Result<()> {
        match loss_mechanism {
            LossMechanism::Netem => self.tc(name, "qdisc del dev peers root").await,
            LossMechanism::Classifier => self.tc(name, "qdisc del dev peers clsact").await,
        }
    }

    async fn tc(&self, name: &str, line: &str) -> anyhow::Result<()> {
        self.tc_args(name, &line.split(' ').collect::<Vec<_>>()).await
    }

    async fn tc_args(&self, name: &str, words: &[&str]) -> anyhow::Result<()> {
        let wrapper = self.command_prefix(name);
        let mut command = Command::new(&wrapper[0]);
        command.args(&wrapper[1..]).arg("tc").args(words);
        run_with_stdin(command, "").await
    }
}

fn address([a, b, c]: [u8; 3], number: u8) -> Ipv4Addr {
    Ipv4Addr::new(a, b, c, number)
}

/// Returns a locally administered MAC address.
fn mac(number: u8) -> String {
    format!("02:00:00:00:00:{number:02x}")
}

/// Runs `ip -batch` with these lines.
async fn ip(under: &[String], lines: &str) -> anyhow::Result<()> {
    let mut words = under.iter().map(String::as_str).chain(["ip", "-batch", "-"]);
    let mut command = Command::new(words.next().unwrap_or("ip"));
    command.args(words);
    run_with_stdin(command, lines).await.with_context(|| lines.trim().replace('\n', "; "))
}

/// Runs a command to completion with `text` on its stdin.
async fn run_with_stdin(mut command: Command, text: &str) -> anyhow::Result<()> {
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    die_with_parent(&mut command);
    let mut child = command.spawn().with_context(|| format!("starting {:?}", command.as_std()))?;
    let mut stdin = child.stdin.take().context("no stdin")?;
    stdin.write_all(text.as_bytes()).await?;
    drop(stdin);
    let output = child.wait_with_output().await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{:?}: {}", command.as_std(), stderr.trim());
    Ok(())
}
