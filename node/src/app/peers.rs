//! Starts the node's service for other nodes: gossip, their requests, and the lease.

use super::components::Components;
use super::tasks::Tasks;
use crate::timers::BROADCAST_PAUSE;
use bytes::Bytes;
use proto::protocol::is_large_cluster;
use proto::wire::{EventNotice, NodeInfo, Phase};
use ringway_cluster::{Cluster, Services};
use ringway_config::{Config, LocalOnly};
use ringway_gateway::events::OutgoingEvent;
use ringway_gateway::events::departures::DepartureTracker;
use ringway_gateway::peer_requests::PeerRequests;
use ringway_gossip::{Carrier, Gossip, GossipChannel, GossipSender, SeedResolver};
use ringway_lifecycle::membership::command_check::CommandCheck;
use ringway_lifecycle::membership::effects::EffectRunner;
use ringway_lifecycle::membership::forgotten_machines::{self, ForgottenFile};
use ringway_lifecycle::membership::former_peers::FormerPeers;
use ringway_lifecycle::membership::joining::{PreviousRun, join, run_membership};
use ringway_lifecycle::membership::lease_driver::{maintain_lease, maintain_lifelines};
use ringway_lifecycle::membership::name_check::NameCheck;
use ringway_lifecycle::membership::outdated_nodes;
use ringway_lifecycle::membership::seed_check::check_seeds;
use ringway_lifecycle::secret_rotation::SecretRotation;
use ringway_peer::{
    ControlInbox, Lifelines, PeerEndpoint, Peers, accept_tcp, manage_tunnels, notify_predecessor,
    request_turn,
};
use ringway_runtime::priority::with_priority;
use ringway_runtime::{awake, periodic};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Capacity of the channel from the peer endpoint to chitchat.
const GOSSIP_INBOX: usize = 1_024;

/// The running service for other nodes.
pub(super) struct PeerService {
    pub(super) gossip: Arc<Gossip>,
    pub(super) runner: Arc<EffectRunner>,
    /// Requests in flight from other nodes.
    pub(super) requests: TaskTracker,
    /// Cancelling this token ends the endless streams served to other nodes.
    pub(super) streams: CancellationToken,
    seeds: SeedResolver,
    forgotten: ForgottenFile,
    local_only: Option<LocalOnly>,
    departures: Arc<DepartureTracker>,
    gossip_tx: mpsc::Sender<(SocketAddr, Bytes)>,
}

impl PeerService {
    /// Starts gossip, which hears nothing before [`Self::accept_requests`].
    pub(super) async fn start(
        config: &Config,
        me: &NodeInfo,
        components: &Components,
        tasks: &mut Tasks,
    ) -> anyhow::Result<Self> {
        let Components { cluster, sessions, peers, endpoint, metrics, events, .. } = components;
        let own_peer = me.peer.to_string();
        let seeds = SeedResolver::start_at(
            me.peer.ip(),
            config.seeds.iter().filter(|seed| **seed != own_peer).cloned(),
        );

        let (gossip_tx, inbox) = mpsc::channel(GOSSIP_INBOX);
        let channel = GossipChannel { sender: Arc::new(GossipLinks(peers.clone())), inbox };
        periodic::align(SystemTime::now());
        tasks.spawn_essential("the clock stopped", with_priority(awake::detect_stalls()));
        let gossip = Arc::new(
            Gossip::start(me, &config.cluster, seeds.clone(), channel, cluster.board().clone()).await?,
        );

        let requests = TaskTracker::new();
        let streams = CancellationToken::new();
        let departures = Arc::new(DepartureTracker::default());
        let rotation = SecretRotation {
            accounts: components.accounts.clone(),
            file: config.secret_file.clone(),
            secrets: config.secrets.clone(),
            cluster: cluster.clone(),
            endpoint: endpoint.clone(),
            metrics: metrics.clone(),
        };
        tasks.spawn_essential("the secret rotation task stopped", rotation.run());
        contact_predecessor(config, endpoint.clone(), tasks);

        let runner = EffectRunner::new(
            cluster.clone(),
            sessions.clone(),
            peers.clone(),
            endpoint.clone(),
            metrics.clone(),
            events.clone(),
            departures.clone(),
        );
        Ok(Self {
            gossip,
            runner: Arc::new(runner),
            requests,
            streams,
            seeds,
            forgotten: ForgottenFile::load(config, cluster),
            local_only: config.local_only,
            departures,
            gossip_tx,
        })
    }

    pub(super) fn accept_requests(
        &self,
        services: Arc<Services>,
        components: &Components,
        tasks: &mut Tasks,
    ) {
        let handler = PeerRequests {
            router: components.router.clone(),
            cluster: components.cluster.clone(),
            sessions: components.sessions.clone(),
            backends: components.backends.clone(),
            states: components.states.clone(),
            traces: components.traces.clone(),
            events: components.events.clone(),
            hubs: components.host.hubs.clone(),
            services,
            departures: self.departures.clone(),
            background_tasks: self.requests.clone(),
            draining: self.streams.clone(),
        };
        let accepting = handler.accept(components.endpoint.clone(), self.gossip_tx.clone());
        tasks.spawn_essential("the peer endpoint is closed", accepting);
    }

    /// Starts the tasks that agree on membership and session ownership. For `may_lack_state`, see [`join`].
    pub(super) fn join_cluster(
        &self,
        me: NodeInfo,
        control: ControlInbox,
        past: PreviousRun,
        commands: &Arc<CommandCheck>,
        components: &Components,
        tasks: &mut Tasks,
    ) {
        let Self { gossip, runner, seeds, .. } = self;
        let EffectRunner { cluster, peers, .. } = &**runner;
        let name_check = NameCheck { gossip: gossip.clone(), runner: runner.clone(), own_addr: me.peer };
        tasks.spawn(run_membership(
            Arc::new(name_check),
            me,
            components.accounts.clone(),
            components.states.clone(),
        ));
        tasks.spawn_essential("the command check stopped", commands.clone().run());
        let former_peers = FormerPeers::new(components.states.former_cluster(), gossip.clone());
        let has_contacts = !seeds.snapshot().is_empty() || !former_peers.is_empty();
        let Components { retired, backends, .. } = components;
        tasks.spawn(retired.clone().sync(cluster.clone(), backends.clone()));
        tasks.spawn(join(runner.clone(), retired.clone(), backends.clone(), has_contacts, past));

        let endpoint = runner.endpoint.clone();
        let (lifelines, lifeline_events) = Lifelines::new(endpoint.clone());
        tasks.spawn_essential("the peer endpoint is closed", peers.clone().maintain_connections());
        tasks.spawn_essential("the tunnel task stopped", manage_tunnels(endpoint.clone()));
        tasks.spawn(async move { Ok(accept_tcp(endpoint).await?) });
        tasks.spawn(maintain_lifelines(lifelines, runner.clone()));

        tasks.spawn(maintain_lease(runner.clone(), gossip.clone(), lifeline_events, control));
        tasks.spawn(forgotten_machines::sync(runner.clone(), self.forgotten.clone()));
        tasks.spawn_essential(
            "the version check stopped",
            outdated_nodes::report(cluster.clone(), peers.clone()),
        );
        let (endpoint, checking) = (
            runner.endpoint.clone(),
            check_seeds(
                cluster.clone(),
                peers.clone(),
                seeds.clone(),
                former_peers,
                self.forgotten.addresses(),
                self.local_only,
            ),
        );
        tasks.spawn(async move {
            // The check also starts the time after which a node serves alone.
            endpoint.turns.wait_for_address().await;
            checking.await
        });
    }
}

struct GossipLinks(Arc<Peers>);

impl GossipSender for GossipLinks {
    fn send_message(&self, to: SocketAddr, message: Bytes, carrier: Option<Carrier>) {
        let in_datagrams =
            carrier.map_or_else(|| self.0.gossips_in_datagrams(to), |it| it == Carrier::Datagrams);
        self.0.send_gossip(to, message, in_datagrams);
    }

    fn send_datagram(&self, to: SocketAddr, datagram: &[u8]) {
        if let Err(error) = self.0.send_control(to, datagram) {
            tracing::warn!(%error, "gossip not sent");
        }
    }
}

/// Tells an earlier process at this node's address that this process waits.
fn contact_predecessor(config: &Config, endpoint: Arc<PeerEndpoint>, tasks: &mut Tasks) {
    let takes_turns = config.peers_behind_proxy && config.replace_in_turns;
    let turn = takes_turns.then(|| request_turn(endpoint.clone()));
    tasks.spawn(async move {
        match turn {
            Some(turn) => turn.await,
            None => notify_predecessor(&endpoint).await,
        }
        std::future::pending().await
    });
}

/// Broadcasts local events to the other nodes, paced so that their queues don't overflow.
pub(super) async fn broadcast_events(
    mut outgoing_events: mpsc::Receiver<OutgoingEvent>,
    cluster: Arc<Cluster>,
    peers: Arc<Peers>,
) -> anyhow::Result<()> {
    let by = cluster.name().clone();
    while let Some(OutgoingEvent { at_ms, kind, fields: facts }) = outgoing_events.recv().await {
        let me = cluster.me();
        let topology = cluster.topology();
        let others = topology.view.nodes().iter();
        // In a smaller cluster, all peers are witnesses, whose connections stay open.
        let is_large =
            is_large_cluster(topology.view.nodes().iter().filter(|it| it.phase != Phase::Dead).count());
        for info in others.filter(|info| info.node.tag != me.tag && info.phase != Phase::Dead) {
            peers.send_event(info, &EventNotice { by: by.clone(), at_ms, kind, facts: &facts }, is_large);
        }
        tokio::time::sleep(BROADCAST_PAUSE).await;
    }
    anyhow::bail!("the event broadcast task stopped")
}
