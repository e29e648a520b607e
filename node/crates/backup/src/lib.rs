//! Backs up saved states to object storage (docs/backup.md). In other crates, a *backup* is a node with a copy, so the
//! types here are named after the *repository*.
//!
//! | module | job |
//! |---|---|
//! | [`bucket`] | stores named objects in S3, Azure Blob or a folder |
//! | [`mod@format`], [`catalog`] | the content of those objects |
//! | [`repository`], [`selection`], [`download`], [`listing`] | read and verify a repository |
//! | [`claims`], [`register`], [`election`] | decide which cluster writes |
//! | [`bundler`], [`audit`], [`writer`] | add one state's version, repair its snapshots, and remove its garbage |
//! | [`carrier`] | copies the snapshots of a moved state |
//! | [`uploader`] | decides when a node writes which state |
//! | [`timers`] | the durations, with their reasons |
//!
//! | term | meaning |
//! |---|---|
//! | snapshot | one uploaded version of a state |
//! | generation | the snapshots of one [lineage](proto::wire::StateHead::lineage_id), up to a [return of old disks](proto::wire::Resumption) |
//! | default generation | the one that a restore uses; the writing cluster's own, unless that has forked |
//! | catalog | the list of one state's generations |
//! | commit | a numbered object with a catalog, and with the chunks of a small change |
//! | tip | the commit with the highest number; only its catalog counts, with the base of an abridged one |
//! | bundle | an object with chunks, written for one commit number |
//!
//! # Invariants
//!
//! A state's *tip* is its latest commit. The simulator checks these invariants after each change of the bucket. None
//! depends on a clock, or on having only one writer.
//!
//! 1. **Every snapshot in the tip is whole.** Commit N + 1 is derived from commit N, and is created only if its name is
//!    free. It refers only to objects that N refers to, and to its own bundles. So an object that a tip has dropped is
//!    never needed again, however late its deletion arrives. The tip is never deleted, so a late commit that reuses a
//!    freed name never becomes the tip.
//! 2. **A generation's version never decreases.** A former owner finds its commit's name taken, reads the tip, and stops.
//! 3. **Deleted stays deleted.** A deletion drops the snapshots and keeps the version, so 2 applies.
//! 4. **A cluster changes only its own generation.** It erases one that it has superseded only after that generation's
//!    cluster can't object any more, or for an operator.
//! 5. **An old disk supersedes no snapshot.** A version that has skipped a generation's last content begins another one.
//!
//! The simulator of `ringway-offsite` checks the invariants that concern the cluster and the backup together.

mod audit;
mod bucket;
mod bundler;
mod carrier;
mod catalog;
mod claims;
mod download;
mod election;
mod error;
mod format;
mod listing;
mod register;
mod repository;
pub mod rules;
mod selection;
#[cfg(test)]
mod sim;
mod source;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
mod timers;
mod uploader;
mod writer;

pub use catalog::Comparison;
pub use claims::GRACE_S;
pub use download::Verified;
pub use election::{Election, Role};
pub use error::{BackupError, Result};
pub use listing::{Folder, ListedGeneration, ListedSnapshot, Listing, Progress};
pub use repository::Repository;
pub use selection::{Lookup, Selection};
pub use source::{Duty, Peers, Source, SourceVersion};
pub use uploader::Uploader;
