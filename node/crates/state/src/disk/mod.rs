//! Disk format 1 (docs/state.md): a [`store`] per node and a [`pack`] per state, which holds a version's [`chunks`].
//! No commit depends on the [`history_files`] beside the packs, so a write can [`reclaim`] their space at any time.

pub(super) mod chunks;
pub(super) mod device;
mod group_sync;
pub(crate) mod health;
pub(super) mod history_file;
pub(super) mod history_files;
pub(super) mod manifest;
pub(super) mod open_packs;
pub(super) mod pack;
mod pages;
pub(super) mod presence;
mod reclaim;
pub(super) mod store;
#[cfg(test)]
mod tests;
