//! Cluster membership: finding this node's address ([`own_address`]), joining ([`joining`], [`seed_check`],
//! [`command_check`], [`past_verdicts`]) under a unique name ([`name_check`]), sharing operators' decisions
//! ([`forgotten_machines`], [`retired_upstreams`]), and reacting when nodes join, leave or die ([`effects`]).

pub(crate) mod command_check;
pub(crate) mod departures;
pub(crate) mod effects;
pub(crate) mod forgotten_machines;
pub(crate) mod joining;
mod missed_changes;
pub(crate) mod name_check;
pub(crate) mod own_address;
pub(crate) mod past_verdicts;
pub(crate) mod retired_upstreams;
pub(crate) mod seed_check;
