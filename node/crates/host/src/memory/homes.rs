//! Tells a user whose server runs at one node that the user's files are in a home at another node.

use crate::remote::{self, RemoteRequest};
use crate::timers::HOME_SEARCH_WAIT;
use crate::{LaunchSpec, Launcher};
use proto::id::{Principal, RouteId, Tag};
use ringway_config::ChildCommand;
use ringway_mcp::{Message, loss};
use ringway_runtime::awake::timeout;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use tokio_util::task::AbortOnDropHandle;
use walkdir::{DirEntry, WalkDir};

/// The entries of a home that hold nothing of its user's.
const IMPERSONAL: [&str; 3] = [".cache", ".npm", ".ringway-links"];

const NOTICE: &str = "Your home directory for this server is not copied between nodes, and you have files at another node \
    than the one that serves you now. Ask the operator to set state = \"caller\" on this route.";

/// The inode and the time of creation, which are equal for nodes that share a directory.
type HomeId = (u64, Option<SystemTime>);

/// Finds the nodes at which a caller's home has files, while the caller's server starts.
pub(crate) struct HomeSearch(AbortOnDropHandle<Vec<(Tag, HomeId)>>);

impl HomeSearch {
    /// Returns `None` unless the server gets a lasting home that stays at its node.
    pub(crate) fn start(launcher: &Arc<Launcher>, launch: &LaunchSpec) -> Option<Self> {
        let caller = launch.caller?;
        unsaved_home(&launch.command, &launch.route, caller)?;
        let (launcher, route) = (launcher.clone(), RouteId::from_path(&launch.route));
        let search = async move {
            let states = &launcher.states;
            let (mut answers, own) = tokio::join!(
                remote::ask_all(states, RemoteRequest::Home(route, caller), HOME_SEARCH_WAIT),
                timeout(HOME_SEARCH_WAIT, identify_used(&launcher, route, caller)),
            );
            answers.push((states.network().me(), own.ok().flatten()));
            answers.into_iter().filter_map(|(peer, home)| Some((peer.node.tag, home?))).collect()
        };
        Some(Self(AbortOnDropHandle::new(ringway_runtime::spawn(search))))
    }

    /// Returns a notice if the caller has files that a server at `node` can't see.
    pub(super) async fn notice(self, node: Option<Tag>) -> Option<Message> {
        let node = node?;
        let homes = self.0.await.ok()?;
        let present = homes.iter().find(|(tag, _)| *tag == node).map(|(_, home)| home);
        homes.iter().any(|(_, home)| Some(home) != present).then(|| loss::warning(NOTICE))
    }
}

/// Identifies a caller's unsaved home at this node, if the home has files.
pub(crate) async fn identify_used(launcher: &Launcher, route: RouteId, caller: Principal) -> Option<HomeId> {
    let route = launcher.route_path(route)?;
    let home = unsaved_home(&*launcher.command(&route)?, &route, caller)?;
    let identify = move || {
        let metadata = home.symlink_metadata().ok()?;
        has_files(&home).then(|| (metadata.ino(), metadata.created().ok()))
    };
    tokio::task::spawn_blocking(identify).await.ok()?
}

fn unsaved_home(command: &ChildCommand, route: &str, caller: Principal) -> Option<PathBuf> {
    if command.state.scope.is_some() {
        return None;
    }
    command.home_plan(route, Some(caller), None)?.path
}

fn has_files(home: &Path) -> bool {
    let is_personal =
        |entry: &DirEntry| entry.depth() > 1 || IMPERSONAL.iter().all(|name| entry.file_name() != *name);
    let entries = WalkDir::new(home).follow_root_links(false).into_iter().filter_entry(is_personal);
    entries.flatten().any(|entry| entry.file_type().is_file())
}
