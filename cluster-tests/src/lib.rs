//! Ringway's test tooling: process harness, benchmark, fault injection, simulator and PGO training.

pub mod chaos;
pub mod fixture;
pub mod forge;
pub mod real;
pub mod training;

pub use ringway_chaos::dice;
