//! Errors from opening or saving a state. Operators and models see their messages.

use proto::id::NodeName;
use proto::wire::{GoneReason, Reason, Refusal, StateFailure};
use ringway_text::join_list;
use std::io;

#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("node {0} is using the state")]
    OwnedBy(NodeName),
    #[error("absent nodes may have a newer copy: {}; start them, or run {} if they are gone for good", join_list(.0), forget_command(.0))]
    AwaitingNodes(Vec<NodeName>),
    #[error(
        "the running nodes have no saved state, and their missing seeds may have some; start those nodes, remove the seeds, or run `ringway forget NAME` for each"
    )]
    MissingSeeds,
    /// These holders have not heard of this node's incarnation.
    #[error("holders have not heard of this node yet: {}", join_list(.0))]
    UnknownTo(Vec<NodeName>),
    #[error("this node is stopping, or is cut off from the others")]
    NoLease,
    #[error("another node has taken the state over")]
    Fenced,
    #[error("there is no such state")]
    NotFound,
    #[error("the client has deleted the session")]
    SessionDeleted,
    #[error(
        "no reachable copy is intact; `ringway backup restore` or `ringway state import` replaces the state"
    )]
    Damaged,
    /// The cluster lacks the state, or may lack its last changes.
    #[error("the backup may have this state or a later version of it, but {0}")]
    Backup(Box<dyn std::error::Error + Send + Sync>),
    /// The working folder was removed or replaced.
    #[error("the folder itself was removed, or state_dir was emptied")]
    FolderGone,
    #[error("the state exceeds {0} bytes (max_state_bytes)")]
    TooLarge(u64),
    #[error("the folders on this node together exceed its max_state_bytes")]
    NodeFull,
    #[error("no second node has stored it ({0})")]
    Unconfirmed(String),
    /// A live peer or its disk has not responded in time.
    #[error("another node does not respond ({0})")]
    Stalled(String),
    #[error("this node's disk hangs or fails")]
    DiskDown,
    /// An export may lack acknowledged changes, for this reason.
    #[error("the reachable copy may be old ({0}); --force exports it anyway")]
    MayBeOld(String),
    /// No version of the requested time or earlier is kept.
    #[error("no version of that time is kept; see `ringway state history`, and the route's state_history")]
    NoVersion,
    #[error(
        "that version has no such file, or a folder above it is now a file; `ringway state export` shows its files"
    )]
    NoSuchFile,
    /// The requested version is damaged on all holders, or their lists of versions are.
    #[error(
        "the history of that time is damaged on all reachable nodes; try another time, or `ringway backup restore`"
    )]
    HistoryDamaged,
    #[error("the target has data of its own; --replace overwrites it, and keeps it in the history")]
    TargetHasData,
    /// A version does not fit in the history's share of the disk.
    #[error("this node's state_dir has no room for the state's history")]
    NoRoomForHistory,
    #[error("{0}")]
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

    /// Returns whether a save has failed only for lack of a response, so that waiting may help.
    pub fn is_silence(&self) -> bool {
        matches!(self, Self::Stalled(_) | Self::NoLease | Self::AwaitingNodes(_) | Self::DiskDown)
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
            Self::Backup(_) => StateFailure::Backup,
            Self::Unconfirmed(_) | Self::Stalled(_) => StateFailure::NoSecondCopy,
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
            | Self::NoSuchFile
            | Self::HistoryDamaged
            | Self::TargetHasData
            | Self::NoRoomForHistory
            | Self::Io(_) => StateFailure::Other,
        }
    }

    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io(error) if is_disk_full(error))
    }
}

/// Returns the command that forgets these nodes.
pub fn forget_command(names: &[impl std::fmt::Display]) -> String {
    format!("`ringway forget {}`", Vec::from_iter(names.iter().map(ToString::to_string)).join(" "))
}

pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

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

#[test]
fn remedy_names_the_absent_nodes() {
    let names = ["a", "b"].map(|name| name.parse().expect("a name"));
    let text = StateError::AwaitingNodes(names.into()).to_string();
    assert!(text.contains("`ringway forget a b`"), "{text}");
}
