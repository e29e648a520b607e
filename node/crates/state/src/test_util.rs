//! An in-process cluster with real disks and a network of channels.

use crate::clock::Clock;
use crate::{Checkout, FrameLink, Network, OpenMode, Result, StatePeer, States, Store, caller_state_id};
use proto::id::{Incarnation, NodeName, NodeRef, Principal, RouteId, Tag};
use proto::wire::{StateId, StateLabel, StateStream};
use ringway_metrics::Metrics;
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct RunningNode {
    peer: StatePeer,
    states: Weak<States>,
}

/// A link that the first node has opened to a server at the second.
pub struct ServerLink {
    pub nodes: [char; 2],
    pub route: RouteId,
    pub link: FrameLink,
}

/// The nodes and faults of a [`Cluster`]. Each string is a set of nodes, with one letter per node.
#[derive(Debug, Default)]
pub struct NetworkState {
    pub(crate) running: BTreeMap<char, RunningNode>,
    starts: u64,
    changes: Arc<Notify>,
    server_links: Option<mpsc::UnboundedSender<ServerLink>>,
    /// Nodes whose tasks still run, but reach no other node.
    cut_off: String,
    /// Nodes that don't respond.
    pub silent: String,
    /// Nodes that give no sign of life, but would still get what is sent to them.
    pub without_beats: String,
    pub probes: usize,
    /// Nodes that respond, but store no version.
    pub(crate) refusing: String,
    /// Nodes that get new requests a second late.
    pub slow: String,
    /// Nodes that were reborn and consider all others dead.
    pub(crate) thawed: String,
    /// Nodes whose lease has lapsed once.
    pub lapsed: String,
    pub draining: String,
    /// Draining nodes that the others still consider active.
    pub(crate) unannounced: String,
    pub(crate) forgotten: String,
    pub(crate) misses_seeds: bool,
    /// The settings of the nodes that start next.
    pub(crate) limits: crate::StateLimits,
    /// The zone of the nodes that start next.
    pub(crate) zone: Option<proto::id::Zone>,
    /// Bytes sent to stores.
    pub(crate) sent_len: usize,
    pub(crate) requests: usize,
}

#[derive(Debug)]
struct FakeNetwork {
    me: StatePeer,
    state: Arc<Mutex<NetworkState>>,
    changes: Arc<Notify>,
}

impl FakeNetwork {
    fn is_thawed(&self) -> bool {
        self.state.locked().thawed.contains(self.me.name.as_str())
    }
}

impl Network for FakeNetwork {
    fn me(&self) -> StatePeer {
        let rebirths = u64::from(self.is_thawed()) << 32;
        let node = NodeRef { inc: Incarnation(self.me.node.inc.0 + rebirths), ..self.me.node };
        StatePeer { node, is_active: !self.is_draining(), is_draining: self.is_draining(), ..self.me.clone() }
    }

    fn others(&self) -> Vec<StatePeer> {
        if self.is_thawed() {
            return Vec::new();
        }
        let state = self.state.locked();
        let others = state.running.iter().filter(|(_, node)| node.peer.name != self.me.name);
        let is_active = |name| !state.draining.contains(name) || state.unannounced.contains(name);
        let view =
            |peer: &StatePeer, is_active| StatePeer { is_active, is_draining: !is_active, ..peer.clone() };
        others.map(|(name, node)| view(&node.peer, is_active(*name))).collect()
    }

    fn may_holders_lag(&self) -> bool {
        !self.state.locked().limits.allows_one_copy
    }

    fn is_leased(&self) -> bool {
        true
    }

    fn lease_rebuilds(&self) -> u64 {
        self.lease_lapses()
    }

    fn lease_lapses(&self) -> u64 {
        self.state.locked().lapsed.contains(self.me.name.as_str()).into()
    }

    fn takeover_time_max(&self) -> Duration {
        Duration::ZERO
    }

    fn is_draining(&self) -> bool {
        self.state.locked().draining.contains(self.me.name.as_str())
    }

    fn seeds(&self) -> crate::Seeds {
        if self.state.locked().misses_seeds { crate::Seeds::Missing } else { crate::Seeds::Reached }
    }

    fn is_forgotten(&self, name: &NodeName) -> bool {
        self.state.locked().forgotten.contains(name.as_str())
    }

    fn has_ended(&self, _: NodeRef) -> bool {
        false
    }

    fn is_gone(&self, node: NodeRef) -> bool {
        self.state.locked().running.values().all(|running| running.peer.node != node)
    }

    fn report_ended(&self, _: NodeRef) {}

    fn changed(&self) -> Notified<'_> {
        self.changes.notified()
    }

    fn is_alive(&self, node: NodeRef) -> bool {
        let mut state = self.state.locked();
        state.probes += 1;
        let is_heard = |name: char| !state.silent.contains(name) && !state.without_beats.contains(name);
        state.running.iter().any(|(name, running)| running.peer.node == node && is_heard(*name))
    }

    fn wait_alive(&self, node: NodeRef) -> BoxFuture<'_, ()> {
        boxed(<dyn Network>::wait_until(self, move || self.is_alive(node)))
    }

    fn keep_probing(&self, node: NodeRef) -> BoxFuture<'_, Infallible> {
        boxed(async move {
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                self.is_alive(node);
            }
        })
    }

    fn connect(&self, to: NodeRef, stream: StateStream) -> FrameLink {
        let (ours, FrameLink { to: back, mut from }) = FrameLink::pair();
        let mut state = self.state.locked();
        state.requests += 1;
        let target = state.running.iter().find(|(_, running)| running.peer.node == to);
        let target = target.filter(|(name, _)| !state.silent.contains(**name));
        let me = self.me.name.as_str().chars().next().expect("a letter");
        if let (StateStream::Server(route), Some((name, _)), Some(links)) =
            (stream, target, &state.server_links)
        {
            let _ = links.send(ServerLink { nodes: [me, *name], route, link: FrameLink { to: back, from } });
            return ours;
        }

        let ends = [me, target.map_or(me, |(name, _)| *name)];
        let is_refusing = target.is_some_and(|(name, _)| state.refusing.contains(*name));
        let is_slow = target.is_some_and(|(name, _)| state.slow.contains(*name));

        if let Some(states) = target.and_then(|(_, running)| running.states.upgrade()) {
            let (counted, theirs) = FrameLink::pair();
            tokio::spawn(states.holder().clone().serve(FrameLink { to: back, ..theirs }));
            let state = self.state.clone();
            tokio::spawn(async move {
                if is_slow {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                while let Some(frame) = from.recv().await
                    && !state.locked().cut_off.contains(ends)
                {
                    if is_refusing && (frame.starts_with(br#"{"Put"#) || frame.starts_with(br#"{"Batch"#)) {
                        return;
                    }
                    state.locked().sent_len += frame.len();
                    let _ = counted.send(frame).await;
                }
            });
        }
        ours
    }
}

pub struct Cluster {
    network_state: Arc<Mutex<NetworkState>>,
    nodes: BTreeMap<char, Arc<States>>,
    dir: tempfile::TempDir,
    /// Replaces the system's clock.
    clock: Option<Arc<PausedClock>>,
}

/// A wall clock that follows tokio's.
#[derive(Debug)]
struct PausedClock {
    origin: Instant,
    since_epoch: Duration,
}

impl Clock for PausedClock {
    fn now(&self) -> Duration {
        self.since_epoch + self.origin.elapsed()
    }
}

impl Cluster {
    /// Starts a cluster with one node per letter of `names`.
    pub fn new(names: &str) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mut cluster = Self { network_state: Arc::default(), nodes: BTreeMap::new(), dir, clock: None };
        cluster.start(names);
        cluster
    }

    /// Creates a cluster without nodes, whose wall clocks read `since_epoch` at `origin`.
    pub fn on_paused_clock(origin: Instant, since_epoch: Duration) -> Self {
        Self { clock: Some(PausedClock { origin, since_epoch }.into()), ..Self::new("") }
    }

    /// Like [`Self::new`], with `min_state_copies = 1`.
    #[cfg(test)]
    pub(crate) fn allowing_one_copy(names: &str) -> Self {
        let mut cluster = Self::new("");
        cluster.network_state().limits.allows_one_copy = true;
        cluster.start(names);
        cluster
    }

    /// Starts one node per letter of `names`.
    pub fn start(&mut self, names: &str) {
        for letter in names.chars() {
            let name: NodeName = letter.to_string().parse().expect("a name");
            let mut store = Store::open(&self.disk(letter), "test", &name).expect("a store");
            if let Some(clock) = &self.clock {
                store.clock = clock.clone();
            }
            let mut state = self.network_state.locked();
            state.starts += 1;
            let node = NodeRef { tag: Tag(letter.into()), inc: Incarnation(state.starts) };
            let address = ([127, 0, 0, 1], 0).into();
            let me = StatePeer {
                name,
                node,
                address,
                zone: state.zone.clone(),
                is_active: true,
                is_draining: false,
            };
            let network = Arc::new(FakeNetwork {
                me: me.clone(),
                state: self.network_state.clone(),
                changes: state.changes.clone(),
            });
            let states = States::new(store, state.limits, network, None, &Arc::new(Metrics::new()))
                .expect("a readable store");
            state.running.insert(letter, RunningNode { peer: me, states: Arc::downgrade(&states) });
            state.changes.notify_waiters();
            self.nodes.insert(letter, states);
        }
    }

    /// Replaces a node at once with one of the same name and an empty disk.
    #[cfg(test)]
    pub(crate) fn restart_empty(&mut self, name: char) {
        fs::rename(self.disk(name), tempfile::tempdir_in(&self.dir).expect("a directory").keep()).ok();
        self.network_state().draining.retain(|other| other != name);
        self.start(&name.to_string());
    }

    /// Kills nodes and waits for their background tasks to end. Needs a paused clock.
    pub async fn kill(&mut self, names: &str) {
        names.chars().for_each(|name| self.remove(name));
        tokio::time::sleep(Duration::from_secs(100)).await;
        // Terms and history numbers follow the wall clock, which must advance during an outage too.
        std::thread::sleep(Duration::from_millis(20));
    }

    /// Waits until the standbys that a save has left behind have caught up, or failed.
    pub async fn finish_transfers(&self) {
        for states in self.nodes.values() {
            let transfers = &states.holder().transfers;
            transfers.close();
            transfers.wait().await;
        }
    }

    /// Kills a node without waiting for its background tasks.
    pub fn remove(&mut self, name: char) {
        self.network_state().running.remove(&name);
        self.nodes.remove(&name);
    }

    /// Empties the disks of nodes that are not running.
    pub fn wipe(&self, names: &str) {
        names.chars().for_each(|name| crate::remove_tree(&self.disk(name)));
    }

    pub fn copy_disks(&self) -> tempfile::TempDir {
        let copy = tempfile::tempdir().expect("a directory");
        copy_tree(self.dir.path(), copy.path());
        copy
    }

    /// Puts an earlier [copy](Self::copy_disks) in the place of the disks of nodes that are not running.
    pub fn replace_disks(&self, copy: &tempfile::TempDir, names: &str) {
        self.wipe(names);
        names.chars().for_each(|name| copy_tree(&copy.path().join(name.to_string()), &self.disk(name)));
    }

    /// Makes a node dead to the others at once, even if a test's tasks still use it.
    pub fn cut_off(&self, name: char) {
        self.network_state().running.remove(&name);
        self.network_state().cut_off.push(name);
    }

    /// Returns the links to servers that nodes open from now on.
    pub fn server_links(&self) -> mpsc::UnboundedReceiver<ServerLink> {
        let (sender, links) = mpsc::unbounded_channel();
        self.network_state().server_links = Some(sender);
        links
    }

    pub fn node(&self, name: char) -> &Arc<States> {
        &self.nodes[&name]
    }

    /// Each access counts as a [change](Network::changed), which the nodes read once the guard is dropped.
    pub fn network_state(&self) -> MutexGuard<'_, NetworkState> {
        let state = self.network_state.locked();
        state.changes.notify_waiters();
        state
    }

    /// Makes `owner` store a version of `rival`. Returns the state as `owner` had opened it.
    pub async fn fence(&self, owner: char, rival: char) -> Arc<crate::Volume> {
        let states = self.node(owner);
        let copy = states.holder().copies().next().expect("a copy");
        let volume = states.try_open(copy.id, OpenMode::Existing).await.expect("open");
        let rival: NodeName = rival.to_string().parse().expect("a name");
        let status = copy.status();
        let mut head = status.stored.head.expect("a head");
        head.version.term += 1;
        head.holders.sort_by_key(|holder| *holder != rival);
        let root = head.root.expect("content");
        let content =
            copy.with_pack(|pack| crate::disk::chunks::CompleteVersion::load(pack, root)).expect("intact");
        let role = crate::copy::CopyRole::Standby { current_in: status.current_in };
        copy.commit(head, Some(&content), role, status.holder_nodes).expect("stored");
        volume
    }

    pub(crate) fn disk(&self, name: char) -> PathBuf {
        self.dir.path().join(name.to_string())
    }

    pub async fn check_out(&self, node: char) -> Result<Checkout> {
        let label = StateLabel { route: ROUTE.to_owned(), caller: Some(CALLER), ..StateLabel::default() };
        Checkout::new(self.node(node), self.node(node).open(id(), OpenMode::OrCreate(&label)).await?).await
    }

    /// Returns the file's content as `node` sees it, or the error.
    pub async fn read(&self, node: char) -> String {
        match self.check_out(node).await {
            Ok(checkout) => {
                fs::read_to_string(file(&checkout)).unwrap_or_default()
                    + if checkout.is_incomplete { ", incomplete" } else { "" }
            }
            Err(error) => format!("{error:?}"),
        }
    }

    pub fn changes(&self, node: char) -> u64 {
        self.node(node).holder().head(id()).map_or(0, |head| head.changes)
    }
}

/// Skips the files that a running node removes meanwhile.
fn copy_tree(from: &Path, to: &Path) {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(to).expect("a directory");
    for path in fs::read_dir(from).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() { copy_tree(&path, &target) } else { drop(fs::copy(&path, target)) }
    }
}

pub const ROUTE: &str = "/notes";
pub(super) const CALLER: Principal = Principal([7; 16]);

/// Returns a `States` for tests that save nothing.
pub fn dummy_states() -> Arc<States> {
    Cluster::new("a").node('a').clone()
}

pub(super) fn id() -> StateId {
    caller_state_id(ROUTE, CALLER)
}

pub fn file(checkout: &Checkout) -> PathBuf {
    Path::new(checkout.path().expect("a folder")).join("notes")
}

/// Stands in for a server's processes when the test itself writes the files.
#[derive(Debug)]
pub struct ThisProcess;

impl crate::Processes for ThisProcess {
    fn pause(&self) -> Box<dyn Send> {
        Box::new(())
    }

    fn kill(&self) {}

    fn mapped_inodes(&self) -> Option<Vec<u64>> {
        ringway_os::sys::current().mapped_inodes(nix::unistd::Pid::this())
    }
}
