//! Errors of a repository. Operators see their messages.

use std::io;
use std::sync::Arc;

pub type Result<T> = std::result::Result<T, BackupError>;

#[derive(Clone, Debug, thiserror::Error)]
pub enum BackupError {
    #[error("invalid backup options: {0}")]
    Options(String),
    /// A write may have taken effect, or may still do so.
    #[error("the backup's store fails: {0}")]
    Store(String),
    #[error("the backup's store rejects the credentials: {0}")]
    Denied(String),
    #[error("the backup's bucket, container or folder does not exist: create it, or correct the url")]
    NoBucket,
    #[error("there is no backup at this url")]
    NoRepository,
    #[error("the backup at this url was made with another key")]
    WrongKey,
    #[error("the backup at this url has the format of a later version of Ringway")]
    LaterFormat,
    #[error("the backup's store ignores If-None-Match, so nodes could overwrite each other's uploads")]
    NoConditionalWrites,
    /// The store can never serve with these settings. Holds the store's explanation.
    #[error("the backup's store is not supported: {0}")]
    Unsupported(String),
    #[error("the backup is read_only")]
    ReadOnly,
    #[error(
        "another cluster writes this backup, so this cluster's states are not backed up; give this cluster its own url, set read_only, or run `ringway backup take-over`"
    )]
    NotWriter,
    #[error("another node is writing this state's backup")]
    Conflict,
    #[error("object {0} is missing")]
    Missing(String),
    #[error("object {0} is damaged")]
    Damaged(String),
    #[error("object {0} is in an archive storage class, and can't be read until the store has restored it")]
    Archived(String),
    #[error("the backup has no such state or generation")]
    NoSuchState,
    #[error("the backup has no snapshot of this state that is so old")]
    NoSnapshot,
    #[error(
        "this cluster uses that generation: `ringway state delete` deletes a state together with its backup"
    )]
    InUse,
    /// This node can't read or write its own copy.
    #[error(transparent)]
    Local(Arc<io::Error>),
}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> Self {
        Self::Local(error.into())
    }
}

impl BackupError {
    /// Returns whether one object is unreadable, although the store works.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Missing(_) | Self::Damaged(_) | Self::Archived(_))
    }
}
