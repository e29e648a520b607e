//! A node's life in its cluster: [joining](membership), secret rotation, configuration reload, replacement and drain.

#![recursion_limit = "256"]

pub mod crashes;
pub mod drain;
pub mod membership;
pub mod offsite;
pub mod recipes;
pub mod reload;
mod removed_routes;
pub mod replacement;
pub mod secret_rotation;
pub mod timers;
