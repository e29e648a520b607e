//! Keeps the state of stdio servers durable (docs/state.md). Each part imports only those listed before it, with
//! two exceptions: `disk::open_packs` closes the files of a [`copy`], and the [`holder`] has the inbox of [`offsite`].
//! The [`client`] sends [`requests`] to this node as it does to any other.
//!
//! | part | job |
//! |---|---|
//! | [`decide`], [`network`], [`clock`] | the decisions, as pure functions; the interfaces that the simulator replaces |
//! | [`disk`], [`folder`] | the disk format; turns files into chunks, and back |
//! | [`copy`], [`transfer`], [`holder`], [`batch`], [`client`] | store versions for any owner, and fence former owners; call other holders |
//! | [`history`] | keeps earlier versions |
//! | [`census`], [`comparison`], [`requests`] | count and compare the copies; answer other nodes |
//! | [`replication`], [`volume`] | save versions as the owner |
//! | [`states`], [`renewal`], [`names`], [`operations`], [`offsite`], [`recovery`] | make this node the owner, also again after a repair; name a state's caller; operators' commands; read and restore versions for the backup; ask it for what the cluster lacks |
//! | [`checkout`], [`accounts`] | lend a state to one server; keep a user's account in a state |
//! | [`projects`] | tell which configuration file a state belongs to |
//! | [`listing`], [`versions`], [`orphans`], [`moving`] | list states; read earlier versions; give a state another route or caller |
//! | [`relocation`], [`repair`], [`roster`], [`scrub`], [`disk_watch`], [`handover`], [`restoration`], [`maintenance`] | keep the copies in the background, through a drain, and after a return with an empty disk |
//! | [`timers`] | the durations, with their reasons |
//!
//! The code uses these terms, besides those of ARCHITECTURE.md:
//!
//! | term | meaning |
//! |---|---|
//! | head | a version's metadata: its number, its holders and the hash of its content |
//! | pointer | a head without the content; it tells a node that the state exists, and where |
//! | tombstone | the head of a deleted state |
//! | timeline | the versions between a state's creation and its deletion |
//! | stray | an old copy on a node that is no longer a holder |
//! | claim, term | a node's bid to own a state, and its number; a higher term fences the former owner |
//! | survey | the reports of all live nodes about one state |
//! | tenure | a period in which a node can't have missed a notification; see [`decide::standing`] |
//! | current | a holder in the present tenure, whose copy therefore has every acknowledged change |
//! | informed | said of a node that knows which callers have a state |
//! | blank | started with an empty disk, and not in contact with its cluster yet |

pub mod accounts;
mod batch;
mod census;
mod checkout;
mod client;
mod clock;
pub mod cluster_network;
mod comparison;
mod copy;
pub mod decide;
mod disk;
mod disk_watch;
mod error;
mod feed;
mod folder;
pub mod handover;
mod history;
mod holder;
pub mod listing;
pub mod maintenance;
pub mod moving;
pub mod names;
mod network;
pub mod offsite;
pub mod operations;
pub mod orphans;
pub mod projects;
pub mod recovery;
mod relocation;
pub mod renames;
mod renewal;
mod repair;
mod replication;
mod requests;
pub mod restoration;
#[cfg(any(test, feature = "test-util"))]
pub mod rng;
mod roster;
mod scrub;
#[cfg(test)]
mod sim;
mod standby;
mod states;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
#[cfg(test)]
mod tests;
mod timers;
mod transfer;
pub mod versions;
mod volume;

pub use checkout::{Checkout, PendingSave, Processes};
pub use disk::device::DiskSpace;
pub use disk::manifest::Manifest;
pub use disk::store::Store;
pub use error::{Result, StateError, forget_command, run_blocking};
pub use folder::working::{WorkingFolder, remove as remove_tree};
pub use network::{FrameLink, Network, Seeds, StatePeer};
pub use roster::FormerCluster;
pub use states::{OpenMode, SHARED_CALLER, StateLimits, States, caller_state_id, random_state_id};
pub use volume::Volume;
