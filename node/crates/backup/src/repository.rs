//! An encrypted bucket: checks access to it, and reads and writes commits.

use crate::bucket::{Bucket, RemoteBucket};
use crate::catalog::Catalog;
use crate::error::{BackupError, Result};
use crate::format::{Keys, ObjectId, STATES_FOLDER};
use bytes::Bytes;
use proto::id::ClusterSecret;
use proto::wire::StateId;
use ringway_config::BackupSettings;
use ringway_runtime::MutexExt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

const META_FOLDER: &str = "meta";
/// Holds [`MAGIC`], and an empty block that proves the key.
const FORMAT_OBJECT: &str = "meta/format";
/// An object that is rewritten so that its timestamp shows the store's clock.
const CLOCK_OBJECT: &str = "meta/clock";
const MAGIC: &[u8] = b"ringway backup 1\n";

/// The minimum time before a commit is deleted. If a writer has seen the tip within this time, a successful write
/// proves that its commit is the new tip, and the writer needs no list request.
pub(crate) const COMMIT_LIFETIME_MIN: Duration = Duration::from_secs(30);

pub struct Repository {
    pub(crate) bucket: Arc<dyn Bucket>,
    pub(crate) keys: Keys,
    is_read_only: bool,
    /// A Unix time that the store's clock had reached at an instant.
    clock: Mutex<(u64, Instant)>,
    /// The [`FORMAT_OBJECT`] as first seen. Its random salt identifies the repository.
    identity: Mutex<Option<Bytes>>,
}

/// A state's latest commit, as of the time when it was read or written.
pub(crate) struct Tip {
    pub(crate) folder: String,
    /// Zero if the state has no commit.
    pub(crate) commit: u64,
    pub(crate) catalog: Catalog,
    /// Objects that the catalog needs, and that something other than Ringway has removed.
    pub(crate) missing: BTreeSet<ObjectId>,
    /// Objects that no later tip can need.
    pub(crate) garbage: Vec<ObjectId>,
    /// No later commit existed at this time.
    known_at: Instant,
}

impl Repository {
    /// Validates the settings, without any request.
    pub fn new(settings: &BackupSettings) -> Result<Self> {
        let bucket = Arc::new(RemoteBucket::new(settings)?);
        Ok(Self { is_read_only: settings.is_read_only, ..Self::with_bucket(bucket, &settings.key) })
    }

    pub(crate) fn with_bucket(bucket: Arc<dyn Bucket>, key: &ClusterSecret) -> Self {
        Self {
            bucket,
            keys: Keys::new(key),
            is_read_only: false,
            clock: Mutex::new((0, Instant::now())),
            identity: Mutex::default(),
        }
    }

    /// Checks the bucket, the credentials, the format and the key.
    pub async fn check(&self) -> Result<()> {
        let object = match self.bucket.get(FORMAT_OBJECT, None).await {
            // Send a list request, because only that distinguishes a missing object from a missing bucket.
            Err(BackupError::Missing(_)) => {
                return self.list_folder(META_FOLDER).await.and(Err(BackupError::NoRepository));
            }
            object => object?,
        };
        let block = object.strip_prefix(MAGIC).ok_or(BackupError::LaterFormat)?;
        self.keys.open(MAGIC, block).ok_or(BackupError::WrongKey)?;
        self.identity.locked().get_or_insert(object);
        Ok(())
    }

    /// Returns whether the repository has been removed or created anew since it was first checked. Reports this once.
    pub(crate) async fn detect_replacement(&self) -> bool {
        let Some(known) = self.identity.locked().clone() else { return false };
        let is_replaced = match self.bucket.get(FORMAT_OBJECT, None).await {
            Ok(object) => object != known,
            Err(error) => matches!(error, BackupError::Missing(_) | BackupError::NoBucket),
        };
        if is_replaced {
            *self.identity.locked() = None;
        }
        is_replaced
    }

    /// Creates the repository if necessary, checks that writing is safe, and reads the store's clock.
    pub(crate) async fn prepare_for_writing(&self) -> Result<()> {
        match self.check().await {
            Err(BackupError::NoRepository) => {
                self.check_key_of_commits().await?;
                let mut object = MAGIC.to_vec();
                self.keys.seal(MAGIC, &[], &mut object);
                match self.bucket.create(FORMAT_OBJECT, object.into()).await {
                    Ok(()) | Err(BackupError::Conflict) => self.check().await,
                    failed => failed,
                }
            }
            checked => checked,
        }?;

        self.bucket.put(CLOCK_OBJECT, Bytes::from_static(MAGIC)).await?;
        match self.bucket.create(CLOCK_OBJECT, Bytes::from_static(MAGIC)).await {
            Err(BackupError::Conflict) => self.list_folder(META_FOLDER).await.map(drop),
            created => created.and(Err(BackupError::NoConditionalWrites)),
        }
    }

    /// Checks the key without the [`FORMAT_OBJECT`], which a lifecycle rule may have removed.
    async fn check_key_of_commits(&self) -> Result<()> {
        let Some((folder, commit)) = self.list_tips().await?.pop_last() else { return Ok(()) };
        match self.read_catalog(&folder, commit).await {
            Err(BackupError::Damaged(_)) => Err(BackupError::WrongKey),
            read => read.map(drop),
        }
    }

    /// Estimates the store's clock, which all nodes and clusters share. Rounds up.
    pub(crate) fn now_s(&self) -> u64 {
        let (time_s, read_at) = *self.clock.locked();
        time_s + read_at.elapsed().as_secs() + 2 // both terms are rounded down
    }

    pub(crate) async fn read_tip(&self, id: StateId) -> Result<Tip> {
        let folder = self.keys.folder(id);
        let known_at = Instant::now();
        let listed = self.list_folder(&folder).await?;
        let commit = last_commit(&listed);
        let catalog = if commit == 0 { Catalog::new(id) } else { self.read_catalog(&folder, commit).await? };

        let needed = catalog.objects();
        let is_obsolete =
            |object: &ObjectId| object.commit <= commit && *object != ObjectId::of_commit(commit);
        let garbage = listed.difference(&needed).copied().filter(is_obsolete).collect();
        Ok(Tip { folder, commit, catalog, missing: &needed - &listed, garbage, known_at })
    }

    pub(crate) async fn read_catalog(&self, folder: &str, commit: u64) -> Result<Catalog> {
        let name = ObjectId::of_commit(commit).name_in(folder);
        let object = self.bucket.get(&name, None).await?;
        self.keys.open_trailer(&name, &object).ok_or(BackupError::Damaged(name))
    }

    /// Writes the commit that follows `tip`, and returns its size. Updates `tip` only on success.
    pub(crate) async fn commit(&self, tip: &mut Tip, catalog: Catalog, mut blocks: Vec<u8>) -> Result<u64> {
        if self.is_read_only {
            return Err(BackupError::ReadOnly);
        }
        let began = Instant::now();
        let commit = tip.commit + 1;
        let name = ObjectId::of_commit(commit).name_in(&tip.folder);
        self.keys.seal_trailer(&name, &catalog, &mut blocks);
        let len = blocks.len() as u64;
        self.bucket.create(&name, blocks.into()).await?;

        let may_reuse_name = tip.known_at.elapsed() > COMMIT_LIFETIME_MIN / 2;
        if may_reuse_name && self.find_last_commit(&tip.folder).await? != commit {
            return Err(BackupError::Conflict);
        }
        (tip.commit, tip.catalog, tip.known_at) = (commit, catalog, began);
        Ok(len)
    }

    /// Deletes the tip's garbage, except the commits from `first_recent` on. See [`COMMIT_LIFETIME_MIN`].
    pub(crate) async fn sweep(&self, tip: &mut Tip, first_recent: u64) -> Result<()> {
        let is_due = |object: &ObjectId| object.bundle.is_some() || object.commit < first_recent;
        let due = tip.garbage.iter().copied().filter(is_due);
        let names: Vec<_> = due.map(|object| object.name_in(&tip.folder)).collect();
        if !names.is_empty() {
            self.bucket.delete(names).await?;
        }
        tip.garbage.retain(|object| !is_due(object));
        Ok(())
    }

    /// Returns the number of the last commit in each state's folder.
    pub(crate) async fn list_tips(&self) -> Result<BTreeMap<String, u64>> {
        let mut tips = BTreeMap::<String, u64>::new();
        let mut visit = |name: &str, _| {
            if let Some((folder, name)) = name.split_once('/')
                && let Some(ObjectId { commit, bundle: None }) = ObjectId::parse(name)
            {
                let tip = tips.entry(format!("{STATES_FOLDER}/{folder}")).or_default();
                *tip = commit.max(*tip);
            }
        };
        self.bucket.list(STATES_FOLDER, &mut visit).await?;
        Ok(tips)
    }

    pub(crate) async fn find_last_commit(&self, folder: &str) -> Result<u64> {
        Ok(last_commit(&self.list_folder(folder).await?))
    }

    async fn list_folder(&self, folder: &str) -> Result<BTreeSet<ObjectId>> {
        let mut objects = BTreeSet::new();
        let mut visit = |name: &str, time_s| {
            objects.extend(ObjectId::parse(name));
            if time_s + 2 > self.now_s() {
                *self.clock.locked() = (time_s, Instant::now());
            }
        };
        self.bucket.list(folder, &mut visit).await?;
        Ok(objects)
    }
}

fn last_commit(objects: &BTreeSet<ObjectId>) -> u64 {
    objects.iter().rfind(|object| object.bundle.is_none()).map_or(0, |object| object.commit)
}
