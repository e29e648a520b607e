//! Moves the homes that a node has kept for itself into their callers' saved homes.
//!
//! The first home with files becomes the saved one. A further home is removed only if the saved one has all its files, with
//! the same content. Any other stays where it is, and the operator is told.

use crate::memory::homes::FindHome;
use crate::saver::AllProcesses;
use crate::stdio::is_home_in_use;
use crate::timers::{CARRY_RETRY, HOME_SEARCH_WAIT};
use crate::{Host, LaunchSpec, Launcher, Priority, server_files};
use proto::id::{Principal, RouteId};
use ringway_cluster::queries::Wait;
use ringway_config::{SAVED_HOME, has_own_files, own_files};
use ringway_runtime::MutexExt;
use ringway_state::{Checkout, Result, StateError, remove_tree, run_blocking};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A caller's home at this node whose files are not in the saved home.
#[derive(Clone, Debug)]
pub struct LeftHome {
    pub route: String,
    pub caller: Principal,
    pub path: PathBuf,
    /// `false` while the two could not be compared.
    pub differs: bool,
}

fn unsaved_home(launch: &LaunchSpec, caller: Principal) -> Option<PathBuf> {
    launch.command.home_plan(&launch.route, Some(caller), None)?.path
}

/// Fails with the node at which a caller without a saved home has files, so that the caller does not start empty here.
pub(super) async fn refer_to_unsaved_home(
    launcher: &Launcher,
    launch: &LaunchSpec,
    caller: Principal,
) -> Result<()> {
    let own = unsaved_home(launch, caller);
    if run_blocking(move || Ok(own.is_some_and(|home| has_own_files(&home)))).await? {
        return Ok(());
    }

    let mut peers = launcher.states.network().others();
    peers.retain(|peer| peer.is_active);
    let query = FindHome(RouteId::from_path(&launch.route), caller);
    let nodes = Vec::from_iter(peers.iter().map(|peer| peer.node));
    let mut replies = launcher.nodes.ask_each(nodes, query, Wait::AtMost(HOME_SEARCH_WAIT));
    while let Some((node, reply)) = replies.next().await {
        if let (Ok(Some(_)), Some(peer)) = (reply, peers.iter().find(|peer| peer.node == node)) {
            return Err(StateError::OwnedBy(peer.name.clone()));
        }
    }
    Ok(())
}

/// No server uses `checkout` yet.
pub(super) async fn carry_over(
    launcher: &Launcher,
    launch: &LaunchSpec,
    caller: Principal,
    checkout: &Checkout,
) -> Result<()> {
    let Some((unsaved, folder)) = unsaved_home(launch, caller).zip(checkout.path()) else { return Ok(()) };
    let homes = Arc::new((unsaved.clone(), Path::new(folder).join(SAVED_HOME)));
    let (state_dir, inspected) = (launch.command.private.state_dir(), homes.clone());
    let copying = run_blocking(move || {
        let (unsaved, saved) = &*inspected;
        if !has_own_files(unsaved) || is_home_in_use(unsaved, &state_dir) {
            return Ok(false);
        }
        if !has_own_files(saved) {
            remove_tree(saved);
            copy_tree(unsaved, saved)?;
        }
        Ok(true)
    });
    if !copying.await? {
        return Ok(());
    }

    let mut save = checkout.begin_save().await;
    save.scan(Arc::new(AllProcesses::default()), false).await?;
    save.commit(None, checkout.is_incomplete).await?;

    let removing = run_blocking(move || {
        let (unsaved, saved) = &*homes;
        let is_saved = contains_files_of(saved, unsaved);
        if is_saved {
            remove_tree(unsaved);
        }
        Ok(is_saved)
    });
    if removing.await? {
        tracing::info!(route = launch.route, %caller, "a caller's home is now saved");
        launcher.homes.left.locked().remove(&unsaved);
    } else {
        let left = LeftHome { route: launch.route.clone(), caller, path: unsaved.clone(), differs: true };
        launcher.homes.left.locked().insert(unsaved, left);
    }
    Ok(())
}

/// Leaves out sockets and pipes, as a save does.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    let mut directories = Vec::new();
    for entry in server_files::walk(from) {
        let entry = entry?;
        let copy = to
            .join(entry.path().strip_prefix(from).map_err(io::Error::other)?)
            .components()
            .as_path()
            .to_owned();
        let metadata = entry.path().symlink_metadata()?;
        if metadata.is_dir() {
            fs::create_dir(&copy)?;
            directories.push((copy, metadata.permissions()));
        } else if metadata.is_symlink() {
            symlink(fs::read_link(entry.path())?, copy)?;
        } else if metadata.is_file() {
            fs::copy(entry.path(), &copy)?;
            File::open(copy)?.set_modified(metadata.modified()?)?;
        }
    }
    // A directory may be read-only.
    directories.into_iter().rev().try_for_each(|(dir, permissions)| fs::set_permissions(dir, permissions))
}

fn contains_files_of(saved: &Path, unsaved: &Path) -> bool {
    own_files(unsaved).all(|file| {
        let copy = file.strip_prefix(unsaved).map(|below| saved.join(below));
        // A server may have left a link or a pipe in place of the copy.
        let is_plain = |copy: &PathBuf| {
            copy.is_file()
                && copy
                    .canonicalize()
                    .ok()
                    .zip(saved.canonicalize().ok())
                    .is_some_and(|(real, home)| real.starts_with(home))
        };
        copy.is_ok_and(|copy| is_plain(&copy) && has_same_content(&file, &copy).unwrap_or(false))
    })
}

fn has_same_content(one: &Path, other: &Path) -> io::Result<bool> {
    let (mut one, mut other) = (BufReader::new(File::open(one)?), BufReader::new(File::open(other)?));
    loop {
        let (first, second) = (one.fill_buf()?, other.fill_buf()?);
        let len = first.len().min(second.len());
        if len == 0 || first[..len] != second[..len] {
            return Ok(first.is_empty() && second.is_empty());
        }
        one.consume(len);
        other.consume(len);
    }
}

impl Host {
    /// Carries over this node's homes without waiting for their callers, who may next come when this node is gone. Never
    /// returns.
    pub async fn carry_homes(self: Arc<Self>) {
        let mut routes = self.routes.subscribe();
        loop {
            let served = routes.borrow_and_update().served.clone();
            let mut is_done = true;
            for route in served.configured().iter().filter(|route| route.saves_homes()) {
                let Some(command) = route.command() else { continue };
                let launch = LaunchSpec::anonymous(&route.path, command.clone(), Priority::Listener);
                is_done &= self.carry_homes_of(&launch).await;
            }
            tokio::select! {
                _ = routes.changed() => {}
                () = tokio::time::sleep(CARRY_RETRY), if !is_done => {}
            }
        }
    }

    /// Returns whether each of the route's homes is carried over, or known to differ.
    async fn carry_homes_of(&self, launch: &LaunchSpec) -> bool {
        let (launcher, listed) = (&self.hubs.launcher, launch.clone());
        let listing = run_blocking(move || {
            let mut homes = listed.command.unsaved_homes(&listed.route);
            homes.retain(|(caller, home)| *caller != Principal::ANYONE && has_own_files(home));
            Ok(homes)
        });
        let Ok(homes) = listing.await else { return false };

        let mut is_done = true;
        for (caller, path) in homes {
            let differs = || launcher.homes.left.locked().get(&path).is_some_and(|left| left.differs);
            if differs() {
                continue;
            }
            if !launcher.states.network().me().is_active {
                return false;
            }
            if let Err(error) = launcher.open_home(launch, caller).await {
                tracing::debug!(route = launch.route, %caller, %error, "can't carry over a caller's home yet");
            }
            if !differs() && path.exists() {
                is_done = false;
                let left =
                    LeftHome { route: launch.route.clone(), caller, path: path.clone(), differs: false };
                launcher.homes.left.locked().insert(path, left);
            }
        }
        is_done
    }

    /// Returns the homes at this node whose files their callers no longer see.
    pub fn left_homes(&self) -> Vec<LeftHome> {
        let served = self.routes.borrow().served.clone();
        let is_saved =
            |left: &LeftHome| served.iter().any(|route| route.path == left.route && route.saves_homes());
        let mut left = self.hubs.launcher.homes.left.locked();
        left.retain(|path, left| is_saved(left) && path.exists());
        left.values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_contains_the_files_until_one_differs() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let [unsaved, saved] = ["unsaved", "saved"].map(|name| dir.path().join(name));
        fs::create_dir_all(unsaved.join(".cache"))?;
        fs::write(unsaved.join("notes"), "ab".repeat(10_000))?;
        symlink("notes", unsaved.join("link"))?;
        copy_tree(&unsaved, &saved)?;
        assert_eq!(fs::read_link(saved.join("link"))?, Path::new("notes"));

        fs::write(unsaved.join(".cache/download"), "")?;
        fs::write(saved.join("later"), "")?;
        assert!(contains_files_of(&saved, &unsaved));

        fs::write(saved.join("notes"), "ab".repeat(9_999))?;
        assert!(!contains_files_of(&saved, &unsaved));
        fs::remove_file(saved.join("notes"))?;
        symlink(unsaved.join("notes"), saved.join("notes"))?;
        assert!(!contains_files_of(&saved, &unsaved), "a link to the original is no copy");
        Ok(())
    }
}
