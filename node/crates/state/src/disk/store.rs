//! A node's directory in `state_dir`. Several nodes may share a `state_dir`; each locks its own store.

use super::device::{Access, Disk, DiskFile, FileSystem, sync_parent};
use super::health::{DiskCondition, DiskHealth};
use super::history_files::HistoryFiles;
use super::open_packs::OpenPacks;
use super::pack::PackPath;
use super::reclaim::Reclaiming;
use crate::clock::{Clock, SystemClock};
use crate::decide::standing::Roster;
use crate::error::{Result, StateError};
use crate::projects::{Project, ProjectRecord};
use crate::timers::{LOCK_POLL, LOCK_TIMEOUT};
use nix::fcntl::{Flock, FlockArg};
use proto::id::{ClusterSecret, NodeName, Tag};
use proto::wire::{ClusterIdentity, StateId};
use ringway_os::random;
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

const FORMAT: u32 = 1;
const IDENTITY_FILE: &str = "node.json";

/// The content of `node.json`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoreIdentity {
    format: u32,
    /// See [`Store::id`]. Zero for a store that 0.3.0 has written.
    #[serde(default)]
    id: u64,
    cluster: String,
    name: NodeName,
    former_names: Vec<NodeName>,
    /// A generated cluster secret, if none is configured, so that session ids survive a restart.
    secret: Option<String>,
    roster: Roster,
    /// Whether the store began empty, and is still getting its copies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_restoring: bool,
    /// The cluster's name in the backup, and a Unix time at which the cluster ran but could not reach the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cut_off: Option<(ClusterIdentity, u64)>,
    #[serde(default, skip_serializing_if = "ProjectRecord::is_empty")]
    projects: ProjectRecord,
}

impl StoreIdentity {
    fn renamed(mut self, name: &NodeName) -> Self {
        if self.name != *name {
            self.former_names.push(std::mem::replace(&mut self.name, name.clone()));
        }
        self
    }
}

pub struct Store {
    /// The creation time in milliseconds, which distinguishes this store from an earlier store of the same node.
    pub(crate) id: u64,
    root: PathBuf,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) open_packs: OpenPacks,
    pub(crate) histories: Arc<HistoryFiles>,
    health: DiskHealth,
    /// Whether `state_dir` is not writable, so that text states live in memory and folder states are rejected.
    pub is_volatile: bool,
    pub(crate) former_names: Vec<NodeName>,
    /// The roster that the previous process saved.
    pub(crate) former_roster: Roster,
    identity: Mutex<StoreIdentity>,
    /// The drained nodes in the saved roster. A separate copy, because `identity` stays locked during disk writes.
    saved_drained: Mutex<Vec<NodeName>>,
    /// Each recorded route's project. Separate from `identity` for the same reason.
    pub(crate) projects: Mutex<BTreeMap<String, Project>>,
    /// Created when the first state is saved.
    dir: OnceLock<StoreDir>,
}

struct StoreDir {
    path: PathBuf,
    /// `None` on a simulated disk.
    _lock: Option<Flock<File>>,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Store").field(&self.root).finish()
    }
}

impl Store {
    /// Opens the store of node `name`. If the cluster has only one store here, it is adopted under any name, since a
    /// new container has a new host name. Fails with [`io::ErrorKind::WouldBlock`] if a running node has the store.
    pub fn open(root: &Path, cluster: &str, name: &NodeName) -> io::Result<Self> {
        let mut store = Self::in_memory(&std::path::absolute(root)?, cluster, name);
        if ringway_config::check_dir(root).is_err() {
            return Ok(store);
        }

        store.is_volatile = false;
        let mut stores = list_stores(&store.root)?;
        for (path, other) in stores.extract_if(.., |(_, identity)| identity.cluster != cluster) {
            if other.name == *name && has_states(&path) {
                tracing::warn!(store = %path.display(), cluster = other.cluster, "state saved under another cluster name is not used; to use it, change the name in its node.json and remove the new store");
            }
        }

        if let Some((path, identity)) = stores.iter().find(|(_, identity)| identity.name == *name) {
            let dir = path.display();
            let in_use = |error: io::Error| {
                let text = format!("can't lock {dir}: {error}; is another node named {name} running?");
                io::Error::new(error.kind(), text)
            };
            let lock = lock_with_timeout(path, LOCK_TIMEOUT).map_err(in_use)?;
            return Ok(store.adopt(path, Some(lock), identity.clone()));
        }

        if let [(path, former)] = &stores[..]
            && let Ok(lock) = lock(path)
        {
            tracing::info!(former = %former.name, "using the only store in state_dir, which was saved under another node name");
            let identity = former.clone().renamed(name);
            write_identity(&*store.disk, path, &identity)?;
            return Ok(store.adopt(path, Some(lock), identity));
        }

        // Stopped nodes have state here, so no state may start empty before they return.
        for (_, other) in stores.into_iter().filter(|(path, _)| has_states(path) && lock(path).is_ok()) {
            let tag = Tag::from_name(cluster, &other.name);
            let last = other.roster.ended.into_iter().filter(|node| node.tag == tag).max();
            store.former_roster.peers.extend(last.map(|node| (other.name, node)));
        }
        Ok(store)
    }

    pub fn in_memory(root: &Path, cluster: &str, name: &NodeName) -> Self {
        Self::with_clock(root, cluster, name, Arc::new(SystemClock))
    }

    fn with_clock(root: &Path, cluster: &str, name: &NodeName, clock: Arc<dyn Clock>) -> Self {
        let identity = StoreIdentity {
            format: FORMAT,
            id: clock.now().as_millis() as u64,
            cluster: cluster.to_owned(),
            name: name.clone(),
            former_names: Vec::new(),
            secret: None,
            roster: Roster::default(),
            is_restoring: false,
            cut_off: None,
            projects: ProjectRecord::default(),
        };
        Self {
            id: identity.id,
            root: root.to_owned(),
            disk: Arc::new(FileSystem::default()),
            clock,
            open_packs: OpenPacks::default(),
            histories: Arc::default(),
            health: DiskHealth::default(),
            is_volatile: true,
            former_names: Vec::new(),
            former_roster: Roster::default(),
            identity: Mutex::new(identity),
            saved_drained: Mutex::default(),
            projects: Mutex::default(),
            dir: OnceLock::new(),
        }
    }

    /// Opens the only store on a simulated disk, which holds the `stored` identity file unless it is new.
    #[cfg(test)]
    pub(crate) fn simulated(
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        name: &NodeName,
        stored: Option<&[u8]>,
    ) -> io::Result<Self> {
        let path = Path::new(crate::sim::STORE_DIR);
        let store = Self { disk, is_volatile: false, ..Self::with_clock(path, "test", name, clock) };
        let former = stored.map(serde_json::from_slice).transpose()?;
        let identity = former.unwrap_or_else(|| store.identity.locked().clone()).renamed(name);
        write_identity(&*store.disk, path, &identity)?;
        Ok(store.adopt(path, None, identity))
    }

    fn adopt(self, path: &Path, lock: Option<Flock<File>>, identity: StoreIdentity) -> Self {
        Self {
            id: identity.id,
            former_names: identity.former_names.clone(),
            former_roster: identity.roster.clone(),
            saved_drained: Mutex::new(identity.roster.drained.clone()),
            identity: Mutex::new(identity),
            dir: OnceLock::from(StoreDir { path: path.to_owned(), _lock: lock }),
            ..self
        }
    }

    /// Checks that this version can read the stores in `root`.
    pub fn check(root: &Path) -> io::Result<()> {
        list_stores(root).map(drop)
    }

    /// Returns the directories of a cluster's stores in `root`, if they are readable.
    pub(crate) fn dirs_of(root: &Path, cluster: &str) -> Vec<PathBuf> {
        let stores = list_stores(root).into_iter().flatten();
        stores.filter(|(_, identity)| identity.cluster == cluster).map(|(path, _)| path).collect()
    }

    /// Returns the project records of a cluster's stores in `root`, if they are readable.
    pub(crate) fn project_records_of(root: &Path, cluster: &str) -> Vec<ProjectRecord> {
        let identities = list_stores(root).into_iter().flatten().map(|(_, identity)| identity);
        identities.filter(|identity| identity.cluster == cluster).map(|identity| identity.projects).collect()
    }

    /// Returns the persisted secret for a node that has none configured, generating it if needed.
    pub fn fallback_secret(&self) -> anyhow::Result<ClusterSecret> {
        let new = ClusterSecret::from_entropy(random()?).to_text();
        let mut secret = String::new();
        self.update(|identity| secret.clone_from(identity.secret.get_or_insert(new)))?;
        Ok(secret.parse()?)
    }

    /// Returns whether `roster` is known to be saved. Does not block.
    pub(crate) fn has_roster(&self, roster: &Roster) -> bool {
        self.identity.try_lock().is_ok_and(|identity| identity.roster == *roster)
    }

    pub(crate) fn save_roster(&self, roster: Roster) -> io::Result<()> {
        self.update(|identity| identity.roster = roster)
    }

    /// Returns the nodes that a restart would consider drained. Does not block.
    pub(crate) fn persisted_drained_nodes(&self) -> Vec<NodeName> {
        self.saved_drained.locked().clone()
    }

    pub(crate) fn remove_drained(&self, returned: &[NodeName]) -> io::Result<()> {
        self.update(|identity| identity.roster.drained.retain(|name| !returned.contains(name)))
    }

    /// Returns whether the store has no states yet.
    pub fn is_new(&self) -> bool {
        self.dir.get().is_none_or(|dir| !has_states(&dir.path))
    }

    pub(crate) fn is_restoring(&self) -> bool {
        self.identity.locked().is_restoring
    }

    pub(crate) fn set_restoring(&self, is_restoring: bool) -> io::Result<()> {
        self.update(|identity| identity.is_restoring = is_restoring)
    }

    pub(crate) fn cut_off(&self) -> Option<(ClusterIdentity, u64)> {
        self.identity.locked().cut_off
    }

    pub(crate) fn save_cut_off(&self, cut_off: Option<(ClusterIdentity, u64)>) -> io::Result<()> {
        self.update(|identity| identity.cut_off = cut_off)
    }

    pub(crate) fn project_record(&self) -> ProjectRecord {
        self.identity.locked().projects.clone()
    }

    pub(crate) fn save_project_record(&self, record: ProjectRecord) -> io::Result<()> {
        self.update(|identity| identity.projects = record)
    }

    fn update(&self, change: impl FnOnce(&mut StoreIdentity)) -> io::Result<()> {
        let mut identity = self.identity.locked();
        let mut changed = identity.clone();
        change(&mut changed);
        if let Some(dir) = self.dir.get().filter(|_| changed != *identity) {
            write_identity(&self.reclaiming_disk(), &dir.path, &changed)?;
        }
        self.saved_drained.locked().clone_from(&changed.roster.drained);
        *identity = changed;
        Ok(())
    }

    pub(crate) fn exists(&self) -> bool {
        self.dir.get().is_some()
    }

    /// Returns `state_dir`, which may not exist.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the store's directory, creating it if needed.
    pub fn dir(&self) -> io::Result<&Path> {
        if self.is_volatile {
            let root = self.root.display();
            return Err(io::Error::other(format!("state_dir {root} was not usable when this node started")));
        }
        if let Some(dir) = self.dir.get() {
            return Ok(&dir.path);
        }

        let identity = self.identity.locked();
        if self.dir.get().is_none() {
            let with_context = |error: io::Error| {
                io::Error::new(error.kind(), format!("state_dir {}: {error}", self.root.display()))
            };
            let _ = self.dir.set(self.create(&identity).map_err(with_context)?);
        }
        Ok(&self.dir.get().expect("set above").path)
    }

    fn create(&self, identity: &StoreIdentity) -> io::Result<StoreDir> {
        private_dir_builder().recursive(true).create(&self.root)?;
        let mut number = 1;
        let path = loop {
            let path = self.root.join(format!("store-{number}"));
            match private_dir_builder().create(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
                created => break created.map(|()| path)?,
            }
        };

        let lock = lock(&path)?;
        write_identity(&*self.disk, &path, identity).inspect_err(|_| drop(fs::remove_dir_all(&path)))?;
        sync_parent(&path)?;
        let _ = sync_parent(&self.root); // an unreadable parent means that this node did not create the root
        Ok(StoreDir { path, _lock: Some(lock) })
    }

    pub(crate) fn files(&self) -> io::Result<Vec<PathBuf>> {
        let Some(dir) = self.dir.get() else { return Ok(Vec::new()) };
        self.disk.list(&dir.path)
    }

    /// Returns a handle to the disk that deletes earlier versions if a write needs their space.
    pub(crate) fn reclaiming_disk(&self) -> Reclaiming<Arc<dyn Disk>> {
        Reclaiming { inner: self.disk.clone(), histories: self.histories.clone() }
    }

    /// Returns the path of a state's pack, or `None` if the store is in memory.
    pub(crate) fn pack_path(&self, id: StateId) -> io::Result<Option<PackPath>> {
        let path_in = |dir: &Path| PackPath {
            disk: Arc::new(self.reclaiming_disk()),
            path: dir.join(format!("{id}.state")),
        };
        (!self.is_volatile).then(|| self.dir().map(path_in)).transpose()
    }

    /// Returns whether the disk hangs or refuses all writes.
    pub fn is_down(&self) -> bool {
        self.condition().is_down()
    }

    pub fn is_hanging(&self) -> bool {
        self.condition() == DiskCondition::Hanging
    }

    /// Returns whether the disk is slow or down.
    pub fn is_slow(&self) -> bool {
        self.condition() != DiskCondition::Healthy
    }

    pub(crate) fn condition(&self) -> DiskCondition {
        self.health.condition(&*self.disk)
    }

    /// See [`DiskHealth::momentary_condition`].
    pub(crate) fn momentary_condition(&self) -> DiskCondition {
        self.health.momentary_condition(&*self.disk)
    }

    /// Returns whether the disk's condition is bad or in doubt.
    pub(crate) fn needs_probe(&self) -> bool {
        self.health.needs_probe(&*self.disk)
    }

    /// Runs blocking work on the disk. Fails if the disk is down; the work may then still finish later.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.health.run(&*self.disk, work).await
    }

    /// See [`DiskHealth::probe`].
    pub(crate) async fn probe(&self) {
        if let Some(dir) = self.dir.get() {
            self.health.probe(&self.disk, &dir.path).await;
        }
    }

    /// Has the disk probed after an error that its caller does not return.
    pub(crate) fn record_failure(&self, error: &StateError) {
        self.health.record_failure(error);
    }

    /// Returns the last incarnation of node `tag` that this store knows to have ended.
    pub fn last_incarnation(&self, tag: proto::id::Tag) -> Option<proto::id::Incarnation> {
        self.former_roster.ended.iter().filter(|node| node.tag == tag).map(|node| node.inc).max()
    }

    /// Returns this node's wall clock in seconds since the Unix epoch.
    pub fn now_s(&self) -> u64 {
        self.clock.now().as_secs()
    }

    /// Returns the parent of the working folders, shared by all nodes with this `state_dir`.
    pub(crate) fn folders_dir(&self) -> PathBuf {
        self.root.join("folders")
    }

    /// Returns a fresh temporary path. Leftovers are deleted at the next start.
    pub(crate) fn scratch_path(&self) -> io::Result<PathBuf> {
        let name = u64::from_ne_bytes(random().map_err(io::Error::other)?);
        Ok(self.dir()?.join(format!("{name:016x}.tmp")))
    }

    /// Creates an unlinked file for a temporary pack.
    pub(crate) fn scratch_pack(&self) -> io::Result<Box<dyn DiskFile>> {
        let path = self.scratch_path()?;
        let file = self.disk.open(&path, Access::Create)?;
        self.disk.remove(&path).map(|()| file)
    }
}

/// Returns a builder for directories that only this user can access.
pub(crate) fn private_dir_builder() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o700);
    builder
}

/// Locks a directory exclusively. Fails if another process holds a lock on it.
pub(crate) fn lock(dir: &Path) -> io::Result<Flock<File>> {
    Ok(Flock::lock(File::open(dir)?, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| errno)?)
}

pub(crate) fn lock_with_timeout(dir: &Path, timeout: Duration) -> io::Result<Flock<File>> {
    let began = Instant::now();
    loop {
        match lock(dir) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && began.elapsed() < timeout => {
                std::thread::sleep(LOCK_POLL)
            }
            locked => return locked,
        }
    }
}

fn list_stores(root: &Path) -> io::Result<Vec<(PathBuf, StoreIdentity)>> {
    let entries = match fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    // The fallback directory's name is predictable, so another user may have created it.
    if root == ringway_config::temporary_dir()
        && root.symlink_metadata()?.uid() != nix::unistd::geteuid().as_raw()
    {
        return Err(io::Error::other(format!("{} belongs to another user: set state_dir", root.display())));
    }

    let mut stores = Vec::new();
    for entry in entries {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().starts_with(b"store-") {
            continue;
        }
        let file = entry.path().join(IDENTITY_FILE);
        match read_identity(&file) {
            Ok(identity) => stores.push((entry.path(), identity)),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !has_states(&entry.path()) => {} // being created
            Err(error) => {
                let remedy = "restore it, or move its directory out of state_dir";
                return Err(io::Error::new(error.kind(), format!("{}: {error}; {remedy}", file.display())));
            }
        }
    }
    stores.sort_by(|(path, _), (other_path, _)| path.cmp(other_path));
    Ok(stores)
}

fn has_states(dir: &Path) -> bool {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| entry.path().extension().is_some_and(|extension| extension == "state"))
}

fn read_identity(file: &Path) -> io::Result<StoreIdentity> {
    let json: serde_json::Value = serde_json::from_slice(&fs::read(file)?)?;
    if json["format"] != FORMAT {
        let text = format!("it has format {}, and this version of Ringway reads {FORMAT}", json["format"]);
        return Err(io::Error::other(text));
    }
    Ok(serde_json::from_value(json)?)
}

fn write_identity(disk: &dyn Disk, dir: &Path, identity: &StoreIdentity) -> io::Result<()> {
    let path = dir.join(IDENTITY_FILE);
    let temporary = path.with_extension("new");
    let mut file = disk.open(&temporary, Access::Create)?;
    file.write(0, &serde_json::to_vec(identity)?)?;
    file.sync()?;
    disk.replace(&temporary, &path)
}
