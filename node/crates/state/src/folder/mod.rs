//! A server's folder: a [`working`] copy that is [`restore`]d from a version and [`scan`]ned into the next one. A large
//! folder is [`watch`]ed, so that a scan can skip most of it.

pub(super) mod archive;
mod content;
pub(crate) mod graft;
mod maps;
mod open;
pub(super) mod restore;
pub(super) mod scan;
mod stamp;
#[cfg(test)]
mod tests;
mod walk;
pub(super) mod watch;
pub(super) mod working;
