//! Keeps earlier versions of states (docs/state-history.md).
//!
//! With each change, the owner's [`recorder`] names the previous version in the head, and each holder's store keeps it
//! pending. The [`archiver`] then copies it to a [history file](crate::disk::history_file), in the background.
//! [`sharing`] sends the history to new holders.

pub(crate) mod archiver;
pub(crate) mod recorder;
pub(crate) mod sharing;

use crate::client::HolderClient;
use ringway_runtime::boxed;

/// Does the background work. Never returns.
pub(crate) async fn run(client: &HolderClient) {
    tokio::join!(boxed(archiver::run(&client.holder)), boxed(sharing::run(client)));
}
