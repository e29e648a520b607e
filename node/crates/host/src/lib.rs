//! Runs stdio servers whose state is durable (docs/state.md).
//!
//! ```text
//! state per session   bridge ──────────────────────── gate ── child
//! state per caller    bridge ── relay ══ QUIC ══ hub ─ gate ── child
//!                     bridge ── relay ───────────┘
//! ```
//!
//! The [`gate`] holds each result until the changes before it are saved. A caller's server runs at the owner of the
//! caller's state, where a [`hub`] shares it; each of the caller's sessions reaches it through a
//! [`relay`](mod@relay). A shared state works like the state of one caller, but its hub also keeps the real callers
//! apart. While a node's disk is down, the gates and children of its sessions run at a [`remote`] node.

mod gate;
mod host;
mod hub;
mod hubs;
mod join;
mod launcher;
mod permits;
mod process;
mod profile;
mod relay;
mod remote;
#[cfg(test)]
mod sim;
mod spares;
pub mod stdio;

pub use host::{Host, ServerPlan};
pub use hubs::Hubs;
pub use launcher::{AddGate, Launcher, Server, ServerState};
pub use permits::{Cpu, IdleServers, Permit, Permits, Priority, QUEUE_TIME_MAX};
pub use process::{ChildControl, LaunchSpec, Spawner, StartError};
pub use relay::{Translate, relay};
pub use remote::delete_session;

fn typed(json: impl Into<bytes::Bytes>) -> ringway_mcp::Message {
    ringway_mcp::Message::parse(json.into())
        .unwrap_or_else(|_| ringway_mcp::Message::signal(ringway_mcp::Method::Other))
}
