//! Cluster membership: finding this node's address ([`own_address`]), joining ([`joining`], [`seed_check`],
//! [`former_peers`], [`command_check`], [`past_verdicts`]) under a unique name ([`name_check`]), sharing operators' decisions
//! ([`forgotten_machines`], [`retired_upstreams`]), refusing [`outdated_nodes`], and reacting when nodes join, leave or die ([`effects`]).

pub mod command_check;
pub mod effects;
mod exits;
pub mod forgotten_machines;
pub mod former_peers;
pub mod joining;
pub mod lease_driver;
mod missed_changes;
pub mod name_check;
pub mod outdated_nodes;
pub mod own_address;
pub(crate) mod past_verdicts;
pub mod retired_upstreams;
pub mod retirements;
pub mod seed_check;
