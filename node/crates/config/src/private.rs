//! Variables, files and ports that a node hides from its child processes.

use crate::TrialStores;
use ringway_runtime::MutexExt;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

/// The items hidden from child processes. Shared by all configurations that a node loads, and only grows: a token stays
/// secret after its route is removed, and a changed `state_dir` stays in use until a restart.
#[derive(Clone, Debug, Default)]
pub struct HiddenResources(Arc<Mutex<HiddenItems>>);

#[derive(Clone, Debug, Default)]
pub(super) struct HiddenItems {
    pub(super) variables: BTreeSet<String>,
    pub(super) files: BTreeSet<PathBuf>,
    /// The real paths of the directories that hold callers' [private folders](super::private_folders).
    folder_parents: BTreeSet<PathBuf>,
    pub(super) state_dir: Option<PathBuf>,
    /// Starts the names of callers' homes in `state_dir`, which other clusters may use too.
    pub(super) home_prefix: Option<String>,
    pub(super) install_dir: Option<PathBuf>,
    /// Set in a temporary cluster.
    trial_stores: Option<TrialStores>,
    /// The paths that any route of the latest configuration may write.
    pub(super) writable: BTreeSet<PathBuf>,
    /// See [`LocalPorts::unguarded`](ringway_os::sys::LocalPorts::unguarded).
    pub(super) unguarded_ports: BTreeSet<u16>,
}

impl HiddenResources {
    /// A node's own port may be known only after binding.
    pub fn set_unguarded_ports(&self, ports: BTreeSet<u16>) {
        self.0.locked().unguarded_ports = ports;
    }

    pub(super) fn set_writable(&self, paths: BTreeSet<PathBuf>) {
        self.0.locked().writable = paths;
    }

    /// Hides the files to which this process's output is redirected, since its log has every server's stderr.
    pub fn hide_own_output(&self) {
        let targets = ["/proc/self/fd/1", "/proc/self/fd/2"].into_iter().flat_map(std::fs::canonicalize);
        self.0.locked().files.extend(targets.filter(|target| target.is_file()));
    }

    /// Only the first call has an effect.
    pub(super) fn set_places(&self, home_prefix: String, install_dir: Option<PathBuf>) {
        let mut items = self.0.locked();
        if items.home_prefix.is_none() {
            (items.home_prefix, items.install_dir) = (Some(home_prefix), install_dir);
        }
    }

    pub(super) fn set_trial_stores(&self, stores: TrialStores) {
        self.0.locked().trial_stores = Some(stores);
    }

    pub fn trial_stores(&self) -> Option<TrialStores> {
        self.0.locked().trial_stores.clone()
    }

    pub fn state_dir(&self) -> PathBuf {
        self.0.locked().state_dir.clone().unwrap_or_default()
    }

    pub fn install_dir(&self) -> Option<PathBuf> {
        self.0.locked().install_dir.clone()
    }

    pub(super) fn add(&self, variables: Vec<String>, files: Vec<PathBuf>, state_dir: PathBuf) {
        let mut items = self.0.locked();
        items.variables.extend(variables);
        items.files.extend(files);
        items.state_dir.get_or_insert(state_dir);
    }

    pub(super) fn add_folder_parents(&self, parents: BTreeSet<PathBuf>) {
        self.0.locked().folder_parents.extend(parents);
    }

    /// Returns the directories with callers' private folders, including those of removed routes.
    pub fn folder_parents(&self) -> BTreeSet<PathBuf> {
        self.0.locked().folder_parents.clone()
    }

    pub(super) fn files_except(&self, known: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
        self.0.locked().files.difference(known).cloned().collect()
    }

    pub(super) fn snapshot(&self) -> HiddenItems {
        self.0.locked().clone()
    }
}

/// All values are equal: a node has a single instance, which must not affect the comparison of commands.
impl PartialEq for HiddenResources {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for HiddenResources {}
