//! An isolated test network with one cluster per fault, and an unbound whose root zone delegates a name to each.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use cluster_tests::chaos::links::Links;
use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::process::{Process, Ready, die_with_parent};
use cluster_tests::real::{Cluster, Plan, prepared, wait_for};
use hickory_proto::rr::RecordType;
use tokio::process::Command;

use crate::dns::query;

pub(super) const RESOLVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 53);
const START_DEADLINE: Duration = Duration::from_secs(30);
/// unbound drops a query that has waited for 1.9 s, so retry before that.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Environment variable with the network namespace of the process that re-executed the test.
const PARENT_NETNS: &str = "DNS_TEST_CAME_FROM";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Killed,
    Drained,
    CutOff,
    Hung,
    BlackHoled,
}

impl Fault {
    pub(super) const ALL: [Fault; 5] =
        [Self::Killed, Self::Drained, Self::CutOff, Self::Hung, Self::BlackHoled];

    pub(super) fn label(self) -> &'static str {
        ["killed", "drained", "cut-off", "hung", "black-holed"][self as usize]
    }

    /// Returns the DNS name delegated to this fault's cluster.
    pub(super) fn name(self) -> String {
        format!("{}.mcp.example", self.label())
    }

    /// Returns the cluster's node names. The first node is the victim.
    pub(super) fn nodes(self) -> [String; 3] {
        ["a", "b", "c"].map(|letter| format!("{letter}{}", self as usize))
    }

    pub(super) fn inject(self, cluster: &Cluster, links: &Links) -> impl Future<Output = anyhow::Result<()>> {
        let [victim, ..] = self.nodes();
        async move {
            match self {
                Self::Killed => cluster.node(&victim).process.signal(libc::SIGKILL),
                Self::Drained => cluster.node(&victim).process.signal(libc::SIGTERM),
                Self::CutOff => links.cut(&victim).await,
                Self::Hung => cluster.freeze(&victim),
                Self::BlackHoled => links.black_hole(&victim).await,
            }
        }
    }
}

/// Returns `true` inside private namespaces. Otherwise reruns `test` in new namespaces and returns `false`.
pub(super) async fn ensure_isolated(test: &str) -> bool {
    let current = std::fs::read_link("/proc/self/ns/net").unwrap().into_os_string();
    if std::env::var_os(PARENT_NETNS).is_some_and(|from| from != current) {
        return true;
    }
    let mut command = Command::new("unshare");
    command
        .args(["--net", "--mount", "--propagation", "private", "--"])
        .arg(std::env::current_exe().unwrap());
    command.args(["--ignored", "--exact", test]).env(PARENT_NETNS, current);
    die_with_parent(&mut command);
    let output = command.output().await.unwrap();
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && printed.contains(" 1 passed"), "{printed}");
    false
}

/// Creates the network, victims first. Their addresses then share the longest prefix with the clients', so glibc
/// prefers them while they are in the response (RFC 6724, rule 9). That is the worst case, and repeatable.
pub(super) async fn links() -> Links {
    let names = (0..3).flat_map(|at| Fault::ALL.map(|fault| fault.nodes()[at].clone()));
    Links::create(&names.collect::<Vec<_>>()).await.unwrap()
}

fn server_name(node: &str) -> String {
    format!("ns-{node}.mcp.example")
}

/// Starts the fault's cluster with only the victim.
pub(super) async fn cluster(fault: Fault, links: &Links, upstream: &str) -> Cluster {
    let name = fault.name();
    let servers = fault.nodes().map(|node| server_name(&node));
    let config = format!("dns_name = '{name}'\ndns_servers = {servers:?}\ndns_listen = '0.0.0.0:53'");
    let plan = Plan::nodes(0).config(config).upstreams(&[upstream.to_owned()]).default_takeover_after();
    let mut cluster = plan.start().await.unwrap();
    grow(&mut cluster, fault, links, 1).await;
    cluster
}

/// Starts nodes until there are `count`, and waits until each node's DNS responses list all of them.
pub(super) async fn grow(cluster: &mut Cluster, fault: Fault, links: &Links, count: usize) {
    let nodes = &fault.nodes()[..count];
    for node in &nodes[cluster.names().len()..] {
        let front = links.client_address(node);
        let peer = links.peer_address(node);
        let [listen, peer, admin] =
            [format!("{front}:8080"), format!("{peer}:7400"), format!("{front}:9400")];
        cluster.set_wrapper(node, links.command_prefix(node));
        cluster.add(node, &["--listen", &listen, "--peer", &peer, "--admin", &admin]).await.unwrap();
    }
    cluster.settled().await.unwrap();
    for node in nodes {
        wait_until_resolves((links.client_address(node), 53).into(), fault, links, nodes).await;
    }
}

/// Starts unbound with default caching and retries as the resolver for later processes. Names are delegated only to the
/// victims at first.
pub(super) async fn resolver(links: &Links, dir: &Path) -> Process {
    write_zone(links, dir, 1);
    let config = format!(
        r#"server:
            interface: 127.0.0.1
            directory: "{}"
            chroot: ""
            username: ""
            pidfile: ""
            use-syslog: no
            do-ip6: no
            module-config: "iterator"
        auth-zone:
            name: "."
            zonefile: "root.zone"
            for-downstream: no
            fallback-enabled: no
        "#,
        dir.display()
    );
    std::fs::write(dir.join("unbound.conf"), config).unwrap();
    for (file, text) in [("resolv.conf", "nameserver 127.0.0.1\n"), ("nsswitch.conf", "hosts: dns\n")] {
        std::fs::write(dir.join(file), text).unwrap();
        let mut mount = Command::new("mount");
        mount.arg("--bind").arg(dir.join(file)).arg(Path::new("/etc").join(file));
        assert!(mount.status().await.unwrap().success());
    }
    let mut command = Command::new(prepared::program("unbound").unwrap());
    command.arg("-d").arg("-c").arg(dir.join("unbound.conf"));
    Process::spawn("unbound", command, dir, Ready::Listening(RESOLVER), START_DEADLINE).await.unwrap().0
}

/// Delegates each name to all three nodes. Doing so before they run would make unbound avoid all but the victim.
pub(super) async fn delegate_to_all(unbound: &Process, links: &Links, dir: &Path) {
    write_zone(links, dir, 3);
    unbound.signal(libc::SIGHUP).unwrap();
    for fault in Fault::ALL {
        wait_until_resolves(RESOLVER, fault, links, &fault.nodes()).await;
    }
}

fn write_zone(links: &Links, dir: &Path, servers: usize) {
    let mut zone = "$TTL 3600\n. SOA root. root. 1 3600 600 86400 60\n. NS root.\n".to_owned();
    for fault in Fault::ALL {
        for node in &fault.nodes()[..servers] {
            let name = fault.name();
            let server = server_name(node);
            writeln!(zone, "{name}. NS {server}.\n{server}. A {}", links.client_address(node)).unwrap();
        }
    }
    std::fs::write(dir.join("root.zone"), zone).unwrap();
}

/// Waits until `server` resolves the fault's name to exactly these nodes.
pub(super) async fn wait_until_resolves(server: SocketAddr, fault: Fault, links: &Links, nodes: &[String]) {
    let name = format!("{}.", fault.name());
    let expected: Vec<IpAddr> = nodes.iter().map(|node| links.client_address(node).into()).collect();
    wait_for(&format!("{server} resolves {name} to {expected:?}"), SETTLE_DEADLINE, async || {
        let response = tokio::time::timeout(RETRY_AFTER, query::udp(server, &name, RecordType::A)).await??;
        let found = query::addresses(&response)?;
        anyhow::ensure!(found == expected, "{found:?}");
        Ok(())
    })
    .await;
}
