//! A server's folder: a [`working`] copy that is [`restore`]d from a version and [`scan`]ned into the next one.

pub(super) mod archive;
pub(super) mod restore;
pub(super) mod scan;
#[cfg(test)]
mod tests;
pub(super) mod working;
