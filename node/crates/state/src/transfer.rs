//! Messages between stores, and version transfer, in which the receiver requests the chunks that it lacks.

use super::copy::LocalCopy;
use super::disk::chunks::{self, CompleteVersion, VersionLookup};
use super::disk::health::DiskCondition;
use super::disk::pack::Pack;
use super::error::{Result, StateError};
use super::network::FrameLink;
use crate::decide::survey::{HolderReport, OwnershipClaim};
use bytes::Bytes;
use proto::id::{NodeName, NodeRef, Nonce};
use proto::wire::{ChunkHash, ClusterIdentity, StateHead, StateId, StateVersion, TimelineId};
use serde::{Deserialize, Serialize, Serializer};
use std::io;
use std::sync::Arc;

/// Chunks read or written per blocking task.
pub(super) const CHUNKS_PER_BATCH: usize = 64;
const SMALL_LEN_MAX: u64 = 64 * 1024;
/// Limit on fetch rounds. Root, manifest and files take one each, and a concurrent compaction can force more.
pub(super) const ROUNDS_MAX: usize = 8;

/// The first frame on a link.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum StoreRequest {
    /// Requests a report on one state.
    Look(StateId),
    /// Requests reports on the states of a session.
    Find(Nonce),
    /// Requests one page of reports on all states.
    List { after: Option<StateId> },
    /// Requests one page of the ids of all states with data.
    Census { after: Option<StateId> },
    /// Claims a state, and requests a report on it.
    Claim {
        id: StateId,
        claim: OwnershipClaim,
        /// The highest term in the claimant's survey. The claim fails if the receiver knows a higher one.
        #[serde(rename = "seen")]
        seen_term: u64,
    },
    /// Stores a version. `chunks` frames of chunk data follow immediately.
    Put {
        id: StateId,
        head: StateHead,
        is_holder: bool,
        /// The incarnations of the head's holders. If empty, the receiver looks them up by name.
        holder_nodes: Vec<NodeRef>,
        /// The receiver becomes current only with [`Self::Confirm`].
        is_provisional: bool,
        chunks: usize,
    },
    /// All holders have stored this version, and so know that the receiver is one of them.
    Confirm { id: StateId, version: StateVersion },
    /// Compares a part of the sender's list of states with the receiver's.
    Compare(ListPage),
    /// Applies one step to each of many states. The chunks of all [`Step::Fill`]s follow.
    Batch(Vec<BatchItem>),
    /// Starts a download, which the requester drives with [`Reply::Need`].
    Fetch(StateId),
    /// The receiver is not a holder after this version.
    Release { id: StateId, last: StateVersion },
    /// Notifies a node without a copy that the state exists.
    Announce { id: StateId, head: StateHead },
    /// Stops the state's server, on behalf of an operator.
    Evict(StateId),
    /// Notifies the owner that changes from an earlier history are lost.
    Lost(StateId),
    /// Asks the owner to save again, because the sender's copy is no longer current.
    Refresh(StateId),
    /// Remaining nodes have confirmed all states of this draining node.
    HandedOver(NodeRef),
    /// Concerns the earlier versions of a state.
    History { id: StateId, timeline: TimelineId, request: HistoryRequest },
    /// Incarnations that ended before the sender started.
    Ended(Vec<NodeRef>),
    /// Requests the name under which the receiver's cluster claims the backup.
    BackupIdentity,
    /// The backup of this state is damaged or incomplete.
    CheckBackup(StateId),
    /// Requests the momentary condition of the receiver's disk, without waiting for that disk.
    CheckDisk,
    /// Requests the condition of the receiver's disk after a sync.
    SyncDisk,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    Reports(Vec<(StateId, HolderReport)>),
    /// Requests chunks: a frame of hashes follows. The peer sends one frame per hash, empty if it lacks the chunk.
    Need,
    Differences(Differences),
    Census(CensusPage),
    Disk(DiskCondition),
    BackupIdentity(Option<ClusterIdentity>),
    /// Whether each step of a batch has succeeded.
    Outcomes(Vec<bool>),
    Done,
    Fenced,
    Failed(String),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum HistoryRequest {
    /// The receiver lists its versions, and then tells whether damage may hide others.
    List,
    /// Like [`StoreRequest::Fetch`].
    Fetch,
    /// Unless it has the same digest, the receiver requests the list with [`Reply::Need`], and then the chunks.
    Offer { digest: u64 },
}

/// Some of the states whose data a node has.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct CensusPage {
    /// The states, each with whether the node's copy is current.
    pub(super) copies: Vec<(StateId, bool)>,
    /// Whether another holder has yet to get the history of any state.
    pub(super) is_sharing_history: bool,
    /// Where the next page begins, if there is one.
    pub(super) next_after: Option<StateId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BatchItem {
    pub(super) id: StateId,
    /// The version that the step applies to.
    pub(super) version: StateVersion,
    pub(super) step: Step,
    #[serde(skip)]
    pub(super) chunks: Vec<Bytes>,
}

/// A step of a [relocation](super::relocation).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Step {
    /// Stores the version without becoming a holder.
    Fill {
        head: Arc<StateHead>,
        chunks: usize,
    },
    Claim {
        claim: OwnershipClaim,
        is_released: bool,
    },
    /// Stores the same content as a new version.
    Store {
        head: Arc<StateHead>,
        holder_nodes: Vec<NodeRef>,
    },
    /// See [`StoreRequest::Confirm`].
    Confirm,
    Announce(Arc<StateHead>),
    /// Succeeds if the receiver stays in the cluster, and has this version or a later one: as a tombstone, or as a
    /// current copy that the remaining nodes can open.
    Check,
}

/// One page of the requester's list of states. It covers the ids from `after` (exclusive) to the last entry, or to the
/// end if `is_last`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ListPage {
    pub(super) by: NodeRef,
    pub(super) after: Option<StateId>,
    pub(super) is_last: bool,
    pub(super) entries: Vec<ListEntry>,
}

/// One state in a [`ListPage`]. It is sent as an array, which keeps pages small.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct ListEntry {
    pub(super) id: StateId,
    pub(super) version: StateVersion,
    /// Whether the requester asks to be counted as a current holder of this version.
    pub(super) is_wanted: bool,
}

impl Serialize for ListEntry {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        (self.id, self.version, self.is_wanted).serialize(serializer)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Differences {
    /// The states for which the responder has the same version, and now counts the requester as a holder.
    pub(super) same: Vec<StateId>,
    /// The callers' states of which the requester has an older version, or none.
    pub(super) newer: Vec<(StateId, StateHead)>,
    /// Where the next page begins, unless the list has ended.
    pub(super) next: Option<StateId>,
    /// The nodes that may know states that the responder does not. `None` if it knows of every caller's state.
    pub(super) awaited: Option<Vec<(NodeName, NodeRef)>>,
    pub(super) now_s: u64,
}

impl Reply {
    pub(super) fn into_reports(self) -> Result<Vec<(StateId, HolderReport)>> {
        match self {
            Self::Reports(reports) => Ok(reports),
            Self::Done => Ok(Vec::new()),
            Self::Fenced => Err(StateError::Fenced),
            Self::Failed(reason) => Err(io::Error::other(reason).into()),
            Self::Need
            | Self::Differences(_)
            | Self::Census(_)
            | Self::Disk(_)
            | Self::Outcomes(_)
            | Self::BackupIdentity(_) => Err(io::Error::other("unexpected reply").into()),
        }
    }
}

/// A file that chunks are sent from or received into.
pub(super) trait ChunkFile: Send + Sync {
    /// Runs blocking `work` on the file's pack.
    fn run_on_pack<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Pack) -> Result<T> + Send + 'static,
    ) -> impl Future<Output = Result<T>> + Send;
}

impl ChunkFile for LocalCopy {
    async fn run_on_pack<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Pack) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.run(|copy| copy.with_pack(work)).await
    }
}

/// Sends the chunks that the peer requests, until it is done.
pub(super) async fn serve_chunks(link: &mut FrameLink, copy: &Arc<impl ChunkFile>) -> Result<()> {
    loop {
        let reply = link.receive_json().await?;
        let Reply::Need = reply else { return reply.into_reports().map(drop) };
        let wanted = link.receive().await?;
        for batch in chunks::parse_hashes(&wanted).chunks(CHUNKS_PER_BATCH) {
            let batch = batch.to_vec();
            if !send_all(link, copy.run_on_pack(move |pack| Ok(read_or_empty(pack, &batch))).await?).await {
                break; // the next reply carries the reason
            }
        }
    }
}

pub(super) fn read_chunks(copy: &LocalCopy, hashes: &[ChunkHash]) -> Result<Vec<Bytes>> {
    copy.with_pack(|pack| Ok(read_or_empty(pack, hashes)))
}

fn read_or_empty(pack: &mut Pack, hashes: &[ChunkHash]) -> Vec<Bytes> {
    hashes.iter().map(|hash| pack.read(hash).unwrap_or_default().into()).collect()
}

/// Returns whether a state is so small that round trips and syncs cost more than its bytes.
pub(super) fn is_small(head: &StateHead) -> bool {
    head.len <= SMALL_LEN_MAX
}

/// Reads all intact chunks of the version `root`.
pub(super) fn read_version(copy: &LocalCopy, root: ChunkHash) -> Result<Vec<Bytes>> {
    let VersionLookup::Complete(version) = copy.with_pack(|pack| chunks::load_version(pack, root))? else {
        return Ok(Vec::new());
    };
    let mut chunks = read_chunks(copy, &version.chunks)?;
    chunks.retain(|chunk| !chunk.is_empty());
    Ok(chunks)
}

pub(super) async fn send_all(link: &FrameLink, chunks: Vec<Bytes>) -> bool {
    for chunk in chunks {
        if link.send(chunk).await.is_err() {
            return false;
        }
    }
    true
}

/// Stores the next `count` frames as chunks, then fails if the sender lacked any.
pub(super) async fn receive(
    link: &mut FrameLink,
    copy: &Arc<impl ChunkFile>,
    mut count: usize,
) -> Result<()> {
    let mut is_complete = true;
    while count > 0 {
        let mut batch = Vec::new();
        for _ in 0..count.min(CHUNKS_PER_BATCH) {
            batch.push(link.receive().await?);
        }
        count -= batch.len();
        is_complete &= !batch.iter().any(Bytes::is_empty);
        batch.retain(|chunk| !chunk.is_empty());
        copy.run_on_pack(move |pack| pack.add_all(&batch)).await?;
    }
    if is_complete { Ok(()) } else { Err(StateError::Damaged) }
}

pub(super) async fn look_up(copy: &Arc<impl ChunkFile>, root: ChunkHash) -> Result<VersionLookup> {
    copy.run_on_pack(move |pack| chunks::load_version(pack, root)).await
}

/// Requests chunks until the copy has the whole version.
pub(super) async fn pull(
    link: &mut FrameLink,
    copy: &Arc<impl ChunkFile>,
    root: ChunkHash,
) -> Result<CompleteVersion> {
    for _ in 0..ROUNDS_MAX {
        let missing = match look_up(copy, root).await? {
            VersionLookup::Complete(complete) => return Ok(complete),
            VersionLookup::Missing(missing) => missing,
        };
        link.send_json(&Reply::Need).await?;
        link.send(missing.concat()).await?;
        receive(link, copy, missing.len()).await?;
    }
    Err(StateError::Damaged)
}
