//! Errors from opening or saving a state. Operators and models see their messages.

use proto::id::NodeName;
use proto::wire::{GoneReason, Reason, Refusal, StateFailure};
use std::{fmt, io};

#[derive(Debug)]
pub enum StateError {
    OwnedBy(NodeName),
    /// These absent nodes may have a newer version.
    AwaitingNodes(Vec<NodeName>),
    /// The live nodes have no saved state, and have not reached all their seeds.
    MissingSeeds,
    /// These holders have not heard of this node's incarnation.
    UnknownTo(Vec<NodeName>),
    NoLease,
    /// Another node has claimed the state.
    Fenced,
    NotFound,
    /// The state's session was deleted by its client.
    SessionDeleted,
    Damaged,
    /// The working folder was removed or replaced.
    FolderGone,
    /// The state exceeds this many bytes.
    TooLarge(u64),
    /// The total size of this node's folders exceeds its limit.
    NodeFull,
    /// No other node has stored the version.
    Unconfirmed(String),
    /// This node's disk hangs or refuses all writes.
    DiskDown,
    /// An export may lack acknowledged changes, for this reason.
    MayBeOld(String),
    /// No version of the requested time or earlier is kept.
    NoVersion,
    /// The requested version is damaged on all holders, or their lists of versions are.
    HistoryDamaged,
    /// The target of a move has data of its own.
    TargetHasData,
    /// A version does not fit in the history's share of the disk.
    NoRoomForHistory,
    Io(io::Error),
}

pub type Result<T> = std::result::Result<T, StateError>;

impl StateError {
    /// Returns whether opening the state may succeed on a retry.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::OwnedBy(_)
                | Self::AwaitingNodes(_)
                | Self::MissingSeeds
                | Self::UnknownTo(_)
                | Self::NoLease
                | Self::Fenced
        )
    }

    /// Returns the refusal of a request that has not run because of this error.
    pub fn to_refusal(&self) -> Refusal {
        if matches!(self, Self::SessionDeleted) {
            return Refusal::Gone(GoneReason::Deleted);
        }
        Refusal::not_run(Reason::StateUnavailable(self.to_failure()))
    }

    /// Returns the cause that is reported to a session's client.
    pub fn to_failure(&self) -> StateFailure {
        match self {
            Self::AwaitingNodes(_) | Self::MissingSeeds => StateFailure::AbsentNodes,
            Self::Damaged => StateFailure::Damaged,
            Self::Unconfirmed(_) => StateFailure::NoSecondCopy,
            Self::DiskDown => StateFailure::Disk,
            Self::Io(_) if self.is_disk_full() => StateFailure::Disk,
            Self::OwnedBy(_)
            | Self::NoLease
            | Self::Fenced
            | Self::UnknownTo(_)
            | Self::NotFound
            | Self::SessionDeleted
            | Self::FolderGone
            | Self::TooLarge(_)
            | Self::NodeFull
            | Self::MayBeOld(_)
            | Self::NoVersion
            | Self::HistoryDamaged
            | Self::TargetHasData
            | Self::NoRoomForHistory
            | Self::Io(_) => StateFailure::Other,
        }
    }

    pub fn is_disk_full(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io(error) if matches!(error.kind(), StorageFull | QuotaExceeded))
    }
}

impl fmt::Display for StateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OwnedBy(node) => write!(f, "node {node} is using the state"),
            Self::AwaitingNodes(nodes) => write!(
                f,
                "absent nodes may have a newer copy: {}; start them, or run `ringway forget NAME` if they are gone for good",
                nodes.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
            ),
            Self::MissingSeeds => f.write_str("the running nodes have no saved state, and their missing seeds may have some; start those nodes, remove the seeds, or run `ringway forget NAME` for each"),
            Self::UnknownTo(nodes) => write!(f, "holders have not heard of this node yet: {}", ringway_text::join_list(nodes)),
            Self::SessionDeleted => f.write_str("the client has deleted the session"),
            Self::NoLease => f.write_str("this node is stopping, or is cut off from the others"),
            Self::Fenced => f.write_str("another node has taken the state over"),
            Self::NotFound => f.write_str("there is no such state"),
            Self::Damaged => f.write_str("no reachable copy is intact; `ringway state import` or `delete` replaces the state"),
            Self::FolderGone => f.write_str("the folder itself was removed, or state_dir was emptied"),
            Self::TooLarge(limit) => write!(f, "the state exceeds {limit} bytes (max_state_bytes)"),
            Self::NodeFull => f.write_str("the folders on this node together exceed its max_state_bytes"),
            Self::Unconfirmed(reason) => write!(f, "no second node has stored it ({reason})"),
            Self::DiskDown => f.write_str("this node's disk hangs or fails"),
            Self::MayBeOld(reason) => write!(f, "the reachable copy may be old ({reason}); --force exports it anyway"),
            Self::NoVersion => f.write_str("no version of that time is kept; see `ringway state history`, and the route's state_history"),
            Self::HistoryDamaged => f.write_str("the history of that time is damaged on all reachable nodes; try another time, or `ringway backup restore`"),
            Self::TargetHasData => f.write_str("the target has data of its own; --replace overwrites it, and keeps it in the history"),
            Self::NoRoomForHistory => f.write_str("this node's state_dir has no room for the state's history"),
            Self::Io(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for StateError {}

impl From<io::Error> for StateError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<nix::Error> for StateError {
    fn from(error: nix::Error) -> Self {
        Self::Io(error.into())
    }
}

/// Runs blocking IO on a working folder. Work on the store uses `Store::run` instead.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}
