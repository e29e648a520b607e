//! Describes the results of contacting the seeds: for the log, for `/readyz` while joining, and for `/v1/members`.

use crate::version::OutdatedNode;
use proto::id::NodeName;
use proto::wire::Ms;
use proto::wire::codec::FRAME_VERSION;
use ringway_decisions::seeds::{FormerPeerProbe, MissingSeeds, SeedProbe};
use std::collections::BTreeSet;
use std::fmt::Write;
use std::net::SocketAddr;
use tokio::time::Instant;

/// Limit on the problems listed; dozens of seeds usually share one problem.
const PROBLEMS_SHOWN: usize = 8;

#[derive(Clone, Debug, Default)]
pub struct JoinStatus {
    pub seeds: Vec<SeedStatus>,
    /// The addresses of seeds whose nodes were forgotten before this process started.
    pub forgotten_seeds: BTreeSet<SocketAddr>,
    /// Empty unless the node is joining.
    pub former_peers: Vec<FormerPeerStatus>,
    /// The node does not join while any of these runs.
    pub outdated: Vec<OutdatedNode>,
    pub missing_seeds: MissingSeeds,
    /// Whether too many seeds or former peers are silent for this node to start alone.
    pub is_minority: bool,
    /// When a joining node will start alone if nothing changes.
    pub alone_at: Option<Instant>,
}

impl JoinStatus {
    /// Returns whether a silent node, rather than a mistake in the settings, keeps the node from joining.
    pub(crate) fn is_cut_off(&self) -> bool {
        // A hung node accepts connections, and so looks like another program.
        let is_silent = |seed: &SeedStatus| matches!(seed.probe, SeedProbe::Silent | SeedProbe::NotRingway);
        let has_silent_peer = self.former_peers.iter().any(|peer| peer.probe == FormerPeerProbe::Silent);
        (self.alone_at.is_some() || self.is_minority) && (has_silent_peer || self.seeds.iter().any(is_silent))
    }

    /// Keeps a node from starting a cluster while the silent nodes may be a majority. Seeds are addresses and can't be matched
    /// to `forgotten` nodes, so only their numbers are compared.
    pub fn weigh_silent_nodes(&mut self, forgotten: usize, elapsed: Ms) {
        let seeds = self.missing().filter(|seed| seed.probe.is_silent()).count().saturating_sub(forgotten);
        let former_peers =
            self.former_peers.iter().filter(|peer| peer.probe != FormerPeerProbe::Absent).count();
        let missing = MissingSeeds { all: self.count_missing() + former_peers, silent: seeds + former_peers };
        self.missing_seeds = missing.after(elapsed);
        if missing.outnumber_one_node() {
            self.is_minority = self.alone_at.take().is_some();
        }
    }

    /// Returns whether a former peer is known to run, although this node has not joined it.
    pub fn is_running(&self, name: &NodeName) -> bool {
        self.former_peers.iter().any(|peer| peer.name == *name && peer.probe == FormerPeerProbe::Running)
    }

    /// Counts the seed addresses at which no node of this cluster was found. A name's IPv4 and IPv6 addresses are the same hosts.
    pub fn count_missing(&self) -> usize {
        self.missing().count()
    }

    /// Returns the seeds, except for those at which a forgotten node has run and none answers.
    pub fn expected_seeds(&self) -> impl Iterator<Item = &SeedStatus> {
        self.seeds.iter().filter(|seed| {
            let is_forgotten = seed.address.is_some_and(|address| self.forgotten_seeds.contains(&address));
            !(is_forgotten
                && matches!(seed.probe, SeedProbe::Silent | SeedProbe::Refused | SeedProbe::NotRingway))
        })
    }

    /// Returns the seeds that are [missing](Self::count_missing).
    pub fn missing(&self) -> impl Iterator<Item = &SeedStatus> {
        let is_ipv4 = |status: &SeedStatus| status.address.map(|address| address.is_ipv4());
        let (found, missing): (Vec<_>, Vec<_>) =
            self.expected_seeds().partition(|status| status.probe == SeedProbe::Joined);
        let is_in_unused_family = move |status: &SeedStatus| {
            let mut siblings = found.iter().filter(|sibling| sibling.seed == status.seed).peekable();
            siblings.peek().is_some() && siblings.all(|sibling| is_ipv4(sibling) != is_ipv4(status))
        };
        missing.into_iter().filter(move |status| !is_in_unused_family(status))
    }
}

/// The status of one address of a seed, or of its name if that does not resolve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeedStatus {
    /// The seed as configured.
    pub seed: String,
    pub address: Option<SocketAddr>,
    pub probe: SeedProbe,
    /// Why this node can't join through the seed, and the remedy.
    pub problem: Option<String>,
}

impl SeedStatus {
    /// Creates a status; `own_addr` is the address that this node advertises.
    pub fn new(seed: &str, address: Option<SocketAddr>, probe: SeedProbe, own_addr: SocketAddr) -> Self {
        let problem = describe_problem(seed, address, probe, own_addr);
        Self { seed: seed.to_owned(), address, probe, problem }
    }
}

/// The status of a peer that this node had before its restart, and has not seen leave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerPeerStatus {
    pub name: NodeName,
    pub address: SocketAddr,
    pub probe: FormerPeerProbe,
}

impl FormerPeerStatus {
    /// Returns why this node waits for the peer, and the remedy.
    pub fn problem(&self) -> Option<String> {
        let Self { name, address, probe } = self;
        match probe {
            FormerPeerProbe::Pending | FormerPeerProbe::Absent => None,
            FormerPeerProbe::Running => Some(format!(
                "this node's cluster still runs, with {name} at {address}, but no seed leads there: add \
                 `--seed {address}`; to leave that cluster, give this node another secret"
            )),
            FormerPeerProbe::Silent => Some(format!(
                "{name} was in this node's cluster, and does not answer at {address}: start it, or let TCP and UDP \
                 pass; if it is gone for good, run `ringway forget {name}`"
            )),
        }
    }
}

impl JoinStatus {
    /// Explains why this node has not joined yet.
    pub fn explain(&self) -> String {
        let mut problems = Vec::from_iter(self.outdated.iter().map(OutdatedNode::problem));
        // Seeds and former peers are not in the view meanwhile, through no fault of theirs.
        if problems.is_empty() {
            problems.extend(self.seeds.iter().filter_map(|seed| seed.problem.clone()));
            problems.extend(self.former_peers.iter().filter_map(FormerPeerStatus::problem));
        }
        problems.dedup();
        let more = problems.len().saturating_sub(PROBLEMS_SHOWN);
        problems.truncate(PROBLEMS_SHOWN);
        let mut text = match problems.as_slice() {
            [] => "joining: no other node has answered yet\n".to_owned(),
            problems => format!("joining: {}\n", problems.join("\n")),
        };
        if more > 0 {
            let _ = writeln!(text, "and {more} more seeds");
        }
        if let Some(alone_at) = self.alone_at {
            let left = alone_at.saturating_duration_since(Instant::now()).as_secs() + 1;
            let _ = writeln!(text, "if that stays so, this node starts alone in {left} s");
        } else if self.is_minority {
            text += "this node waits for a majority, since the silent nodes may be serving without it\n";
        }
        text
    }
}

fn describe_problem(
    seed: &str,
    address: Option<SocketAddr>,
    probe: SeedProbe,
    own_addr: SocketAddr,
) -> Option<String> {
    let seed_label = match address {
        Some(address) if address.to_string() != seed => format!("{seed} ({address})"),
        _ => seed.to_owned(),
    };
    let port = address.map_or(own_addr.port(), |address| address.port());
    Some(match probe {
        SeedProbe::Pending | SeedProbe::Joined | SeedProbe::Refused => return None,
        SeedProbe::NoAddress if seed.contains(['/', ',']) => {
            format!("{seed} is not a host with a port: write each seed like 10.0.0.1:7400")
        }
        SeedProbe::NoAddress => format!(
            "{seed} has no address yet: check the name; a headless Service of Kubernetes needs \
             publishNotReadyAddresses: true"
        ),
        SeedProbe::NoNameServer => {
            format!("no name server answers for {seed}: check DNS, or name the seed by its address")
        }
        SeedProbe::Silent => format!(
            "{seed_label} does not answer: its host is down, or a firewall drops port {port}, which needs TCP and UDP; if \
             it is gone for good, take it off the seeds"
        ),
        SeedProbe::NotRingway => format!(
            "what answers at {seed_label} is no Ringway node, or hangs: a seed must be another node's peer address, \
             port 7400 unless it was changed"
        ),
        SeedProbe::OtherCluster => format!(
            "{seed_label} belongs to another cluster or has another secret: compare cluster and secret_file of \
             both nodes"
        ),
        SeedProbe::OtherVersion(version) => format!(
            "{seed_label} speaks version {version} of the protocol between nodes, and this node speaks version \
             {FRAME_VERSION}: run compatible releases"
        ),
        SeedProbe::Outdated => OutdatedNode::at(seed_label).problem(),
        SeedProbe::NoUdp => format!(
            "{seed_label} answers over TCP and not over UDP: open UDP port {port}; behind a proxy, wait until this \
             node's earlier process has left"
        ),
        SeedProbe::OneWay => format!(
            "{seed_label} answers, but does not reach this node at {own_addr}: open TCP and UDP port {} here, or set \
             advertise to an address that others reach",
            own_addr.port()
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_address_family_does_not_count_as_missing_seed() {
        let seeds = [
            ("nodes:1", "10.0.0.1:1", SeedProbe::Joined),
            ("nodes:1", "10.0.0.2:1", SeedProbe::Refused),
            ("nodes:1", "[fd00::1]:1", SeedProbe::Refused),
            ("other:1", "[fd00::3]:1", SeedProbe::Silent),
        ];
        let own_addr = SocketAddr::from(([10, 0, 0, 1], 1));
        let seeds =
            seeds.map(|(seed, address, probe)| SeedStatus::new(seed, address.parse().ok(), probe, own_addr));
        assert_eq!(JoinStatus { seeds: seeds.into(), ..JoinStatus::default() }.count_missing(), 2);
    }
    use std::time::Duration;

    fn addr(address: &str) -> SocketAddr {
        address.parse().expect("an address")
    }

    fn seed_status(seed: &str, address: Option<&str>, found: SeedProbe) -> SeedStatus {
        SeedStatus::new(seed, address.map(addr), found, addr("10.0.0.3:7400"))
    }

    #[test]
    fn problems_name_seed_cause_and_remedy() {
        for (found, cause, remedy) in [
            (SeedProbe::OtherCluster, "another cluster or has another secret", "secret_file"),
            (SeedProbe::OtherVersion(2), "speaks version 2", "releases"),
            (SeedProbe::Outdated, "a Ringway before 0.8.0", "upgrade that node to 0.8.0 first"),
            (SeedProbe::NoUdp, "over TCP and not over UDP", "open UDP port 7400"),
            (SeedProbe::OneWay, "does not reach this node at 10.0.0.3:7400", "advertise"),
            (SeedProbe::Silent, "does not answer", "take it off the seeds"),
            (SeedProbe::NotRingway, "no Ringway node", "peer address"),
        ] {
            for seed in ["10.0.0.2:7400", "b.internal:7400"] {
                let problem = seed_status(seed, Some("10.0.0.2:7400"), found).problem.expect("a problem");
                for part in [seed, "10.0.0.2", cause, remedy] {
                    assert!(problem.contains(part), "{part}: {problem}");
                }
            }
        }

        for (found, remedy) in
            [(SeedProbe::NoAddress, "publishNotReadyAddresses"), (SeedProbe::NoNameServer, "DNS")]
        {
            let problem = seed_status("b.internal:7400", None, found).problem.expect("a problem");
            assert!(problem.contains("b.internal:7400") && problem.contains(remedy), "{problem}");
        }
        let problem = seed_status("http://b:7400", None, SeedProbe::NoAddress).problem.expect("a problem");
        assert!(problem.contains("not a host with a port"), "{problem}");
    }

    #[test]
    fn outdated_node_explains_the_wait_alone() {
        let seeds = vec![seed_status("b:7400", None, SeedProbe::OneWay)];
        let outdated = OutdatedNode::at("c:7400");
        let expected = format!("joining: {}\n", outdated.problem());
        assert_eq!(
            JoinStatus { seeds, outdated: vec![outdated], ..JoinStatus::default() }.explain(),
            expected
        );
    }

    #[tokio::test]
    async fn minority_never_starts_alone() {
        use SeedProbe::{Joined, Refused, Silent};
        for (probes, forgotten, is_minority) in [
            ([Joined, Silent, Silent], 0, true),
            ([Joined, Silent, Silent], 1, false),
            ([Joined, Refused, Silent], 0, false),
        ] {
            let seeds = Vec::from_iter(probes.map(|probe| seed_status("nodes:1", Some("10.0.0.1:1"), probe)));
            let mut status = JoinStatus { seeds, alone_at: Some(Instant::now()), ..JoinStatus::default() };
            status.weigh_silent_nodes(forgotten, Ms::MAX);
            assert_eq!(status.alone_at.is_none(), is_minority, "{probes:?}");
            assert_eq!(status.explain().contains("waits for a majority"), is_minority);
            assert!(status.is_cut_off());
        }
    }

    #[tokio::test]
    async fn explains_join_delay_and_remaining_time() {
        let mut join_status = JoinStatus::default();
        assert_eq!(join_status.explain(), "joining: no other node has answered yet\n");
        join_status.seeds =
            (0..10).map(|n| seed_status(&format!("10.0.1.{n}:7400"), None, SeedProbe::Silent)).collect();
        join_status.alone_at = Some(Instant::now() + Duration::from_secs(60));
        let text = join_status.explain();
        assert!(text.starts_with("joining: 10.0.1.0:7400 does not answer"), "{text}");
        assert_eq!(text.lines().count(), PROBLEMS_SHOWN + 2, "{text}");
        assert!(text.contains("and 2 more") && text.contains("starts alone in 60 s"), "{text}");
    }
}
