//! Tests that one command answers each of an operator's questions about users, tools and replicas.

mod blocks;
mod questions;
pub(crate) mod story;
