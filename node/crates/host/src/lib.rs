//! Runs the processes of stdio servers. ARCHITECTURE.md describes the life of a process.
//!
//! ```text
//! one session            bridge ──────────────────────── actor ── child
//! one caller, or all     bridge ── stub ════ link ══════ actor ── child
//!                        bridge ── stub ─────────────────┘
//! ```
//!
//! The [`launcher`] starts each child with one of the [`permits`]. An [`actor`] drives the child's [`machine`] and
//! [`saver`]. A process with several sessions runs at the owner of its state, where [`hubs`] finds it; each session
//! reaches it through a [`stub`](mod@stub). [`placement`] chooses the node of each process, so a session's own
//! process may run at a [`remote`] node too.

mod actor;
mod disk_wait;
mod homes;
mod host;
mod hubs;
mod launcher;
mod link;
mod link_calls;
mod machine;
mod memory;
mod package_upkeep;
mod permits;
mod placement;
mod process;
mod profile;
mod records;
mod remote;
mod restart_pace;
pub mod rollbacks;
mod saver;
mod server_files;
#[cfg(test)]
mod sim;
mod spares;
pub mod stdio;
mod stub;
mod timers;

pub use disk_wait::outlast_hang;
pub use homes::LeftHome;
pub use host::{Host, ServerPlan};
pub use hubs::Hubs;
pub use launcher::{Launcher, Server, ServerState, StateOffer};
pub use link_calls::{KeepResponse, LinkCall, LinkResults};
pub use memory::CallerMemoryRequest;
pub use memory::homes::FindHome;
pub use memory::key_nodes::KeyNode;
pub use permits::{
    Clients, Counters, Cpu, Durability, IdleServers, Idleness, Memory, Meter, Need, Permit, Permits,
    Priority, QUEUE_TIME_MAX, ServerFacts,
};
pub use placement::{GetServerLoad, Neighbors, Placement, colocated_members};
pub use process::{ChildControl, LaunchSpec, Overrun, Spawner, StartError};
pub use records::{delete_session, store_record};
pub use restart_pace::RestartPace;
pub use stub::{Translate, stub};
