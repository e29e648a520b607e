//! Probes each seed, and reports why this node can't join through it. Until all seeds are identified, a node missing
//! from the view may merely be undiscovered.

use super::former_peers::FormerPeers;
use crate::timers::{FIRST_PROBE_DELAY, JOIN_GRACE, JOINING_SEED_POLL, SEED_LOG_DELAY, SEED_POLL};
use proto::wire::{NodeInfo, Phase};
use ringway_cluster::Cluster;
use ringway_cluster::join_status::{JoinStatus, SeedStatus};
use ringway_cluster::version::OutdatedNode;
use ringway_config::{LocalOnly, closed_seed_remedy, is_own_ip};
use ringway_decisions::seeds::{self, SeedProbe, SeedRoster};
use ringway_gossip::{SeedResolution, SeedResolver};
use ringway_peer::{PeerProbeResult, Peers, QuicProbeResult};
use ringway_runtime::periodic;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Limit on concurrent probes, for names with many addresses.
const CONCURRENT_PROBES_MAX: usize = 64;

/// Probes the seeds forever, except those that have been in the view. A joining node asks its `former_peers` too.
///
/// # Errors
/// If the seeds' names resolve to addresses that the joining node can never join.
pub async fn check_seeds(
    cluster: Arc<Cluster>,
    peers: Arc<Peers>,
    seeds: SeedResolver,
    mut former_peers: FormerPeers,
    forgotten_seeds: BTreeSet<SocketAddr>,
    local_only: Option<LocalOnly>,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut check = SeedCheck { local_only, began: Some(began), ..SeedCheck::default() };
    let (mut changes, mut topologies) = (seeds.changes(), cluster.watch_topology());
    // When any node was last found, even one that can't be joined.
    let mut last_found_at = began;
    loop {
        changes.mark_unchanged();
        topologies.mark_unchanged();
        if cluster.phase() == Phase::Joining
            && let Some(refusal) = check.refusal(&seeds)
        {
            anyhow::bail!(refusal);
        }

        let addresses = seeds.addresses();
        let (found, former) = tokio::join!(
            check.probe_all(&cluster, &peers, &seeds),
            former_peers.check(&cluster, &peers, &addresses)
        );
        check.log_problems(&found, cluster.phase());
        cluster.set_seed_roster(check.roster(&cluster, &found));
        let status =
            JoinStatus { seeds: found, forgotten_seeds: forgotten_seeds.clone(), ..JoinStatus::default() };
        let probes: Vec<_> = status.expected_seeds().map(|seed| seed.probe).collect();
        let elapsed_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let former_probes: Vec<_> = former.iter().map(|peer| peer.probe).collect();
        let outdated =
            cluster.board().read_outdated(|all| Vec::from_iter(all.iter().map(OutdatedNode::announced)));
        let alone_after =
            if outdated.is_empty() { seeds::start_alone_delay(&probes, &former_probes) } else { None };
        if alone_after.is_none() {
            last_found_at = Instant::now();
        }
        let are_seeds_known = seeds::SeedCounts::from_probes(&probes).is_complete(elapsed_ms);
        let alone_at = alone_after.map(|after| last_found_at + Duration::from_millis(after));
        let mut status = JoinStatus { former_peers: former, outdated, alone_at, ..status };
        status.weigh_silent_nodes(cluster.forgotten().count(), elapsed_ms);
        cluster.set_join_status(are_seeds_known, status);
        let is_awaited = cluster.phase() == Phase::Joining || probes.contains(&SeedProbe::Pending);
        let pause = if is_awaited { JOINING_SEED_POLL } else { SEED_POLL };
        tokio::select! {
            _ = periodic::timeout(pause, changes.changed()) => {}
            _ = topologies.changed() => {} // a missing seed may have joined
        }
    }
}

/// State retained between rounds of probing the seeds.
#[derive(Default)]
struct SeedCheck {
    local_only: Option<LocalOnly>,
    /// When gossip began to contact the seeds.
    began: Option<Instant>,
    probed: BTreeSet<SocketAddr>,
    /// A seed that leads to this node, although the node advertises another address.
    own_seed: Option<SocketAddr>,
    joined: BTreeSet<SocketAddr>,
    /// The addresses of listed nodes that the seeds have named at any time.
    named: BTreeSet<SocketAddr>,
    /// Joined seeds whose nodes advertise another address, until they have answered at that address too.
    unconfirmed: BTreeSet<SocketAddr>,
    /// Nodes that respond but are not in the view, and since when.
    answering: BTreeMap<SocketAddr, Instant>,
    /// The last answer at each address. It stands while gossip has time to list the node.
    answers: BTreeMap<SocketAddr, PeerProbeResult>,
    /// Per seed and address: the problem, when it started, and whether it was logged.
    problems: BTreeMap<(String, Option<SocketAddr>), (SeedProbe, Instant, bool)>,
}

impl SeedCheck {
    fn refusal(&self, seeds: &SeedResolver) -> Option<String> {
        let local_only = self.local_only?;
        if seeds.snapshot().iter().any(|seed| seed.resolution == SeedResolution::Pending) {
            return None;
        }
        local_only.refusal(&Vec::from_iter(seeds.addresses()), &is_own_ip)
    }

    /// Compares the `seeds` with the nodes in the view.
    fn roster(&mut self, cluster: &Cluster, seeds: &[SeedStatus]) -> SeedRoster {
        let view = &cluster.topology().view;
        let addresses = BTreeSet::from_iter(seeds.iter().filter_map(|seed| seed.address));
        self.named.extend(&addresses);
        self.named.retain(|address| view.nodes().iter().any(|info| info.peer == *address));

        // A name without any address says nothing about its nodes.
        let is_resolved = seeds.iter().all(|seed| seed.address.is_some());
        let is_withdrawn = |info: &&NodeInfo| {
            is_resolved && self.named.contains(&info.peer) && !addresses.contains(&info.peer)
        };
        let has_own_address = view.get(cluster.me()).is_some_and(|me| addresses.contains(&me.peer));
        SeedRoster {
            nodes: if is_resolved { addresses.len() + usize::from(!has_own_address) } else { usize::MAX },
            withdrawn: view.nodes().iter().filter(is_withdrawn).map(|info| info.node.tag).collect(),
        }
    }

    /// Returns the status of each seed address, and of each unresolved name.
    async fn probe_all(
        &mut self,
        cluster: &Arc<Cluster>,
        peers: &Arc<Peers>,
        seeds: &SeedResolver,
    ) -> Vec<SeedStatus> {
        let own = peers.own_address();
        let mut names = BTreeMap::new();
        let mut found = Vec::new();
        for seed in seeds.snapshot() {
            let unresolved = match seed.resolution {
                SeedResolution::Addresses(addresses) => {
                    for address in addresses {
                        names.entry(address).or_insert_with(|| seed.name.clone());
                    }
                    continue;
                }
                SeedResolution::Pending => SeedProbe::Pending,
                SeedResolution::NoAddress => SeedProbe::NoAddress,
                SeedResolution::NoNameServer => SeedProbe::NoNameServer,
            };
            found.push(SeedStatus::new(&seed.name, None, unresolved, own));
        }

        self.probed.retain(|address| names.contains_key(address));
        self.joined.retain(|address| names.contains_key(address));
        self.unconfirmed.retain(|address| names.contains_key(address));
        self.answering.retain(|address, _| names.contains_key(address));
        self.answers.retain(|address, _| {
            self.answering.get(address).is_some_and(|since| since.elapsed() < JOIN_GRACE)
        });
        let topology = cluster.topology();
        let at_seeds = topology.view.nodes().iter().map(|info| info.peer);
        self.joined.extend(at_seeds.filter(|address| names.contains_key(address)));

        let (awaited, unjoined): (Vec<_>, Vec<_>) = (names.keys().copied())
            .filter(|address| !self.joined.contains(address))
            .partition(|address| self.awaits_gossip(peers.gossips_in_datagrams(*address)));
        let mut probes =
            BTreeMap::from_iter(awaited.into_iter().map(|address| (address, SeedProbe::Pending)));
        for batch in unjoined.chunks(CONCURRENT_PROBES_MAX) {
            let mut tried = JoinSet::new();
            for address in batch.iter().copied() {
                let (cluster, peers, seeds) = (cluster.clone(), peers.clone(), seeds.clone());
                let known = self.answers.get(&address).copied();
                let is_first = self.probed.insert(address);
                tried.spawn(async move {
                    let answer = match known {
                        Some(answer) => answer,
                        None if is_first => seeds.spare_during(address, peers.probe(address)).await,
                        None => peers.probe(address).await,
                    };
                    let probe = classify(answer, &cluster);
                    let is_unchecked =
                        probe == SeedProbe::OneWay && known.is_none() && !peers.gossips_in_datagrams(address);
                    let probe =
                        if is_unchecked { classify_quic(peers.probe_quic(address).await) } else { probe };
                    (address, answer, probe)
                });
            }
            while let Some(Ok((address, answer, found))) = tried.join_next().await {
                self.answers.insert(address, answer);
                let is_me = answer == PeerProbeResult::Node(cluster.me());
                if is_me && address != own && !address.ip().is_loopback() {
                    self.own_seed = Some(address);
                }
                if !is_me && found == SeedProbe::Joined && !address.ip().is_loopback() {
                    self.unconfirmed.insert(address);
                }
                probes.insert(address, self.apply_grace_period(address, found));
            }
        }

        let mut misadvertised = self.confirm_advertised(cluster, peers).await;
        found.extend(names.into_iter().map(|(address, name)| {
            let probe = probes.get(&address).copied().unwrap_or(SeedProbe::Joined);
            let status = self.describe(&name, address, probe, own);
            SeedStatus { problem: misadvertised.remove(&address).or(status.problem), ..status }
        }));
        found
    }

    /// Returns whether gossip still has time to list a seed. A probe would cost each seed a handshake for each new node.
    fn awaits_gossip(&self, has_gossiped: bool) -> bool {
        let time = if has_gossiped { JOIN_GRACE } else { FIRST_PROBE_DELAY };
        self.began.is_some_and(|began| began.elapsed() < time)
    }

    /// Returns the problem of each seed whose node advertises an unreachable address. A node without other seeds can't
    /// notice that itself.
    async fn confirm_advertised(
        &mut self,
        cluster: &Arc<Cluster>,
        peers: &Arc<Peers>,
    ) -> BTreeMap<SocketAddr, String> {
        let mut tried = JoinSet::new();
        for seed in self.unconfirmed.iter().copied().take(CONCURRENT_PROBES_MAX) {
            let (cluster, peers) = (cluster.clone(), peers.clone());
            tried.spawn(async move { (seed, advertised_problem(seed, &cluster, &peers).await) });
        }

        let mut problems = BTreeMap::new();
        while let Some(Ok((seed, problem))) = tried.join_next().await {
            if let Some(problem) = problem {
                problems.insert(seed, problem);
            } else {
                self.unconfirmed.remove(&seed);
            }
        }
        problems
    }

    /// Returns a seed's status, with what this node knows about its own addresses.
    fn describe(&self, name: &str, address: SocketAddr, probe: SeedProbe, own: SocketAddr) -> SeedStatus {
        let mut status = SeedStatus::new(name, Some(address), probe, own);
        if probe != SeedProbe::Joined
            && let Some(problem) = self.local_only.and_then(|it| it.problem(address, &is_own_ip))
        {
            status.problem = Some(problem);
        } else if probe == SeedProbe::OneWay
            && let Some(own_seed) = self.own_seed
        {
            status.problem =
                status.problem.map(|problem| format!("{problem}, such as `--advertise {own_seed}`"));
        }
        status
    }

    /// Adjusts a probe result using earlier ones, giving gossip time to add a responsive node to the view.
    fn apply_grace_period(&mut self, address: SocketAddr, found: SeedProbe) -> SeedProbe {
        if found == SeedProbe::Joined {
            self.joined.insert(address); // the node advertises another address
        }
        if found != SeedProbe::OneWay {
            self.answering.remove(&address);
            return found;
        }
        let since = *self.answering.entry(address).or_insert_with(Instant::now);
        if since.elapsed() < JOIN_GRACE { SeedProbe::Pending } else { found }
    }

    /// Logs each seed's problem once, and again when it changes.
    fn log_problems(&mut self, found: &[SeedStatus], phase: Phase) {
        let mut before = std::mem::take(&mut self.problems);
        for seed in found {
            let problem = match (&seed.problem, seed.address) {
                (Some(problem), _) => problem.clone(),
                // A closed port is normal later on, but explains why a node starts alone.
                (None, Some(address)) if seed.probe == SeedProbe::Refused && phase == Phase::Joining => {
                    format!("nothing listens at {address}: {}", closed_seed_remedy(address))
                }
                (None, _) => continue,
            };
            let key = (seed.seed.clone(), seed.address);
            let known = before.remove(&key).filter(|(probe, ..)| *probe == seed.probe);
            let (probe, since, mut is_logged) = known.unwrap_or_else(|| (seed.probe, Instant::now(), false));
            if !is_logged && since.elapsed() >= SEED_LOG_DELAY {
                is_logged = true;
                match phase {
                    Phase::Joining => tracing::warn!("not joined yet: {problem}"),
                    Phase::Active | Phase::Draining | Phase::Dead => {
                        tracing::info!("a seed is not in the cluster: {problem}")
                    }
                }
            }
            self.problems.insert(key, (probe, since, is_logged));
        }
    }
}

/// A node that responds over TCP and QUIC but is not in the view can't reach this node.
fn classify(answer: PeerProbeResult, cluster: &Cluster) -> SeedProbe {
    match answer {
        PeerProbeResult::Refused => SeedProbe::Refused,
        PeerProbeResult::Silent => SeedProbe::Silent,
        PeerProbeResult::NotRingway => SeedProbe::NotRingway,
        PeerProbeResult::OtherCluster => SeedProbe::OtherCluster,
        PeerProbeResult::OtherVersion(version) => SeedProbe::OtherVersion(version),
        PeerProbeResult::Node(node) if cluster.is_outdated(node) => SeedProbe::Outdated,
        PeerProbeResult::Node(node) if cluster.topology().view.by_tag(node.tag).is_some() => {
            SeedProbe::Joined
        }
        // This node is not announced meanwhile, and so has no view.
        PeerProbeResult::Node(_) if cluster.phase() == Phase::Joining && cluster.has_outdated_peer() => {
            SeedProbe::Pending
        }
        PeerProbeResult::Node(_) => SeedProbe::OneWay,
    }
}

/// Classifies a node that responds over TCP, but is not in the view.
fn classify_quic(answer: QuicProbeResult) -> SeedProbe {
    match answer {
        QuicProbeResult::Responds => SeedProbe::OneWay,
        QuicProbeResult::Silent => SeedProbe::NoUdp,
        QuicProbeResult::OtherWireVersion => SeedProbe::Outdated,
    }
}

async fn advertised_problem(seed: SocketAddr, cluster: &Cluster, peers: &Peers) -> Option<String> {
    let PeerProbeResult::Node(node) = peers.probe(seed).await else { return None };
    // An earlier process of the node may have had another address.
    let advertised = cluster.topology().view.by_tag(node.tag).filter(|info| info.node == node)?.peer;
    if advertised == seed || peers.probe(advertised).await == PeerProbeResult::Node(node) {
        return None;
    }
    Some(format!(
        "the node at {seed} advertises {advertised}, where this node does not reach it: repair that link, or set \
         `--advertise {seed}` there"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{ClusterName, ClusterSecret, Incarnation, NodeName, NodeRef, SealKeys, Tag};
    use ringway_peer::{Greeting, PeerEndpoint, accept_tcp};
    use ringway_runtime::test_util::use_fast_clock;
    use std::net::TcpListener;

    fn loopback() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 0))
    }

    /// Binds a node to a free port, and returns it with its announcement.
    fn node(name: &str) -> (Arc<PeerEndpoint>, NodeInfo) {
        let name: NodeName = name.parse().expect("a plain name");
        let secrets = [ClusterSecret::from_entropy([1; 32])];
        let (endpoint, _inbox) =
            PeerEndpoint::bind(loopback(), &secrets, &ClusterName::default(), &name).expect("a free port");
        let node = NodeRef { tag: Tag::from_name("ringway", &name), inc: Incarnation(1) };
        let peer = endpoint.local_addr().expect("a bound socket");
        endpoint.set_greeting(Greeting { name: name.clone(), node, advertise: peer });
        (Arc::new(endpoint), NodeInfo { peer, ..NodeInfo::at(name, node, Phase::Active, loopback()) })
    }

    fn cluster_of(me: NodeInfo, others: Vec<NodeInfo>) -> Arc<Cluster> {
        let keys = SealKeys::new(&[ClusterSecret::from_entropy([1; 32])], "ringway");
        let cluster = Arc::new(Cluster::new(&me, keys));
        cluster.update_view(others.into_iter().chain([me]).map(|info| (info, 0)).collect());
        cluster
    }

    async fn probe_seeds(seeds: &[SocketAddr], others: Vec<NodeInfo>) -> Vec<SeedProbe> {
        let (endpoint, me) = node("me");
        let cluster = cluster_of(me, others);
        let seeds = SeedResolver::start(seeds.iter().map(SocketAddr::to_string));
        let found = SeedCheck::default().probe_all(&cluster, &Peers::new(endpoint), &seeds).await;
        found.into_iter().map(|seed| seed.probe).collect()
    }

    #[tokio::test]
    async fn distinguishes_refusing_seed_from_silent_seed() {
        use_fast_clock();
        let silent = TcpListener::bind(loopback()).expect("a free port");
        let closed = TcpListener::bind(loopback()).and_then(|port| port.local_addr()).expect("a free port");
        let silent_at = silent.local_addr().expect("a bound socket");
        let mut found = probe_seeds(&[silent_at, closed], Vec::new()).await;
        found.sort_by_key(|probe| probe.as_str());
        assert_eq!(found, [SeedProbe::NotRingway, SeedProbe::Refused]);
    }

    #[tokio::test]
    async fn recognizes_peer_at_advertised_or_other_address() {
        use_fast_clock();
        let (endpoint, mut other) = node("other");
        let answers_at = other.peer;
        let _accepting = tokio::spawn(accept_tcp(endpoint));
        // The node accepts TCP but not QUIC.
        let probes = probe_seeds(&[answers_at], Vec::new()).await;
        assert_eq!(probes, [SeedProbe::NoUdp], "a node that is not in the view");
        assert_eq!(probe_seeds(&[answers_at], vec![other.clone()]).await, [SeedProbe::Joined]);
        other.peer.set_port(1);
        assert_eq!(probe_seeds(&[answers_at], vec![other]).await, [SeedProbe::Joined]);
    }

    #[tokio::test]
    async fn blames_only_the_outdated_seed() {
        let (endpoint, seed) = node("seed");
        let _accepting = tokio::spawn(accept_tcp(endpoint));
        let other = node("other").1;
        for (outdated, expected) in [(seed.clone(), SeedProbe::Outdated), (other, SeedProbe::Pending)] {
            let (endpoint, me) = node("me");
            let cluster = cluster_of(NodeInfo { phase: Phase::Joining, ..me }, Vec::new());
            cluster.board().set_outdated(vec![NodeInfo { version: "0.7.0".into(), ..outdated }]);
            let seeds = SeedResolver::start([seed.peer.to_string()]);
            let found = SeedCheck::default().probe_all(&cluster, &Peers::new(endpoint), &seeds).await;
            assert_eq!(found[0].probe, expected);
        }
    }

    #[tokio::test]
    async fn reports_seed_that_advertises_an_unreachable_address() {
        let (endpoint, other) = node("other");
        let _accepting = tokio::spawn(accept_tcp(endpoint));
        let (endpoint, me) = node("me");
        let _accepting = tokio::spawn(accept_tcp(endpoint.clone()));
        let peers = Peers::new(endpoint);

        // Containers on different machines often have the same address.
        for (peer, is_reported) in [(other.peer, false), (me.peer, true)] {
            let cluster = cluster_of(me.clone(), vec![NodeInfo { peer, ..other.clone() }]);
            let problem = advertised_problem(other.peer, &cluster, &peers).await.unwrap_or_default();
            assert_eq!(problem.contains(&format!("`--advertise {}`", other.peer)), is_reported, "{problem}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn new_node_probes_a_seed_only_after_gossip_has_had_its_time() {
        let (endpoint, me) = node("me");
        let seed = TcpListener::bind(loopback()).expect("a free port");
        seed.set_nonblocking(true).expect("a socket");
        let seeds = SeedResolver::start([seed.local_addr().expect("a bound socket").to_string()]);
        let (cluster, peers) = (cluster_of(me, Vec::new()), Peers::new(endpoint));
        let mut check = SeedCheck { began: Some(Instant::now()), ..SeedCheck::default() };
        assert_eq!(check.probe_all(&cluster, &peers, &seeds).await[0].probe, SeedProbe::Pending);
        assert!(seed.accept().is_err());

        tokio::time::advance(FIRST_PROBE_DELAY).await;
        assert!(check.awaits_gossip(true));
        assert_ne!(check.probe_all(&cluster, &peers, &seeds).await[0].probe, SeedProbe::Pending);
    }

    #[tokio::test(start_paused = true)]
    async fn responsive_seed_outside_view_is_reported_as_one_way() {
        let mut check = SeedCheck::default();
        let addr = loopback();
        let probe = check.apply_grace_period(addr, SeedProbe::OneWay);
        assert_eq!(probe, SeedProbe::Pending, "gossip has had no time yet");
        tokio::time::advance(JOIN_GRACE).await;
        assert_eq!(check.apply_grace_period(addr, SeedProbe::OneWay), SeedProbe::OneWay);
        assert_eq!(check.apply_grace_period(addr, SeedProbe::Refused), SeedProbe::Refused);
        let probe = check.apply_grace_period(addr, SeedProbe::OneWay);
        assert_eq!(probe, SeedProbe::Pending, "the grace period has restarted");
    }
}
