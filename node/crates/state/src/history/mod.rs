//! Keeps earlier versions of states (docs/state-history.md).
//!
//! With each change, the owner's [`recorder`] names the previous version in the head. Each holder's [`archiver`] then
//! copies that version from the state's file to a history [`mod@file`], in the background. No commit depends on a history
//! file, so a node can [`reclaim`] the space of its [`files`] at any time. [`sharing`] sends the history to new holders,
//! and [`versions`] reads it for operators.

pub(crate) mod archiver;
pub(crate) mod file;
pub(crate) mod files;
pub(crate) mod reclaim;
pub(crate) mod recorder;
pub(crate) mod sharing;
mod versions;

pub use versions::{Restored, Versions, export_at, restore};

use crate::States;
use ringway_runtime::boxed;

/// Does the background work. Never returns.
pub(crate) async fn run(states: &States) {
    tokio::join!(boxed(archiver::run(states.holder())), boxed(sharing::run(&states.client)));
}
