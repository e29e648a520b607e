//! Tells a user whose server runs at one node that the user's files are in a home at another node.

use super::CallerKey;
use crate::timers::{HOME_SEARCH_PAUSE, HOME_SEARCH_WAIT, REPLY_TIMEOUT};
use crate::{Hubs, LaunchSpec, Launcher};
use proto::id::{Principal, RouteId, Tag};
use proto::wire::{MemoryLoss, MemoryUse};
use ringway_cluster::queries::{Channel, Query, Responder, Wait};
use ringway_config::{ChildCommand, has_own_files};
use ringway_mcp::{Message, loss};
use ringway_runtime::awake::timeout;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

const NOTICE: &str = "Your home directory for this server is not copied between nodes, and you have files at another node \
    than the one that serves you now. Ask the operator to have this route save its homes.";

/// The inode and the time of creation, which are equal for nodes that share a directory.
type HomeId = (u64, Option<SystemTime>);

/// The nodes that have answered, each with the caller's home if that has files.
type Homes = Vec<(Tag, Option<HomeId>)>;

/// Asks a node for a caller's unsaved home.
#[derive(Serialize, Deserialize)]
pub struct FindHome(pub(crate) RouteId, pub(crate) Principal);

impl Query for FindHome {
    /// `None` if the home has no files.
    type Answer = Option<HomeId>;
    const NAME: &'static str = "Home";
    const CHANNEL: Channel = Channel::Link;
}

impl Responder<FindHome> for Launcher {
    async fn respond(&self, FindHome(route, caller): FindHome) -> Option<Option<HomeId>> {
        Some(identify_used(self, route, caller).await)
    }
}

/// Finds the nodes at which a caller's home has files, while the caller's server starts. Also records the node at which
/// the caller writes files, because that node can't answer the next search if it is down.
pub(crate) struct HomeWatch {
    home: CallerHome,
    search: Option<AbortOnDropHandle<Homes>>,
    /// The node of the server's latest result.
    results: watch::Sender<Option<Tag>>,
}

#[derive(Clone)]
struct CallerHome {
    hubs: Arc<Hubs>,
    route: RouteId,
    caller: Principal,
}

impl HomeWatch {
    /// Returns `None` unless the server gets a lasting home that stays at its node.
    pub(crate) fn start(hubs: &Arc<Hubs>, launch: &LaunchSpec) -> Option<Self> {
        let caller = launch.caller.filter(|_| launch.home_owner().is_none())?;
        unsaved_home(&launch.command, &launch.route, caller)?;
        let home = CallerHome { hubs: hubs.clone(), route: RouteId::from_path(&launch.route), caller };
        let search = AbortOnDropHandle::new(ringway_runtime::spawn(home.clone().search()));
        let (results, used) = watch::channel(None);
        ringway_runtime::spawn(home.clone().record_first_file(used));
        Some(Self { home, search: Some(search), results })
    }

    /// Returns a notice, once, if the caller has files that a server at `node` can't see.
    pub(super) async fn notice(&mut self, node: Option<Tag>) -> Option<Message> {
        let homes = self.search.take()?.await.ok()?;
        let recorded = self.home.hubs.caller_memory.known_node(self.home.key());
        has_files_elsewhere(node?, &homes, recorded).then(|| loss::warning(NOTICE))
    }

    pub(super) fn record_result(&self, node: Option<Tag>) {
        let _ = self.results.send(node);
    }
}

fn has_files_elsewhere(node: Tag, homes: &Homes, recorded: Option<Tag>) -> bool {
    let answer_of = |node| homes.iter().find(|(tag, _)| *tag == node).map(|(_, home)| *home);
    let present = answer_of(node).flatten();
    homes.iter().any(|(_, home)| home.is_some() && *home != present)
        || recorded.is_some_and(|recorded| recorded != node && answer_of(recorded).is_none())
}

impl CallerHome {
    fn key(&self) -> CallerKey {
        CallerKey::of_home(self.route, self.caller)
    }

    async fn search(self) -> Homes {
        let launcher = &self.hubs.launcher;
        let cluster = launcher.nodes.cluster();
        let nodes = Vec::from_iter(cluster.topology().view.nodes().iter().map(|info| info.node));
        let query = FindHome(self.route, self.caller);
        let mut replies = launcher.nodes.ask_each(nodes, query, Wait::AtMost(HOME_SEARCH_WAIT));

        let own = timeout(HOME_SEARCH_WAIT, identify_used(launcher, self.route, self.caller)).await;
        let mut homes = vec![(cluster.me().tag, own.ok().flatten())];
        while let Some((node, reply)) = replies.next().await {
            if let Ok(home) = reply {
                homes.push((node.tag, home));
            }
        }
        homes
    }

    async fn record_first_file(self, mut results: watch::Receiver<Option<Tag>>) {
        while results.changed().await.is_ok() {
            let Some(node) = *results.borrow_and_update() else { continue };
            if Box::pin(self.identify_at(node)).await.is_some() {
                let used = MemoryUse {
                    node: Some(node),
                    loss: Some(MemoryLoss::Everything),
                    ..MemoryUse::default()
                };
                return self.hubs.caller_memory.record(self.key(), Duration::MAX).store(used).await;
            }
            tokio::time::sleep(HOME_SEARCH_PAUSE).await;
        }
    }

    async fn identify_at(&self, node: Tag) -> Option<HomeId> {
        let launcher = &self.hubs.launcher;
        let cluster = launcher.nodes.cluster();
        if node == cluster.me().tag {
            return identify_used(launcher, self.route, self.caller).await;
        }
        let peer = cluster.topology().view.by_tag(node)?.node;
        launcher
            .nodes
            .ask(peer, &FindHome(self.route, self.caller), Wait::AtMost(REPLY_TIMEOUT))
            .await
            .ok()?
    }
}

/// Identifies a caller's unsaved home at this node, if the home has files.
async fn identify_used(launcher: &Launcher, route: RouteId, caller: Principal) -> Option<HomeId> {
    let route = launcher.route_path(route)?;
    let home = unsaved_home(&*launcher.command(&route)?, &route, caller)?;
    let identify = move || {
        let metadata = home.symlink_metadata().ok()?;
        has_own_files(&home).then(|| (metadata.ino(), metadata.created().ok()))
    };
    tokio::task::spawn_blocking(identify).await.ok()?
}

fn unsaved_home(command: &ChildCommand, route: &str, caller: Principal) -> Option<PathBuf> {
    if command.state.scope.is_some() {
        return None;
    }
    command.home_plan(route, Some(caller), None)?.path
}
