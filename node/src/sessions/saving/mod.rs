//! Saves the state of MCP servers over stdio, so that a session's next server goes on with it, at this node or at another.
//!
//! After a session's calls ([`after_calls`]) its server is asked for its state ([`server_state`]), and the folder in which it
//! keeps files is copied ([`folders`], [`fetches`]). The nodes that have copies of the session's record get both. When a node drains, servers are ended
//! before their sessions are given away, so that nothing is missing ([`leaving`]). No call of a client is repeated by this.

mod after_calls;
mod fetches;
mod folders;
mod leaving;
mod notice;
pub(super) mod progress;
mod saver;
mod server_state;

pub(super) use folders::Restored;
pub(super) use notice::notice;
pub(super) use saver::StateSaver;
