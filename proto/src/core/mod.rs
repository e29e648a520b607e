//! Floor 2: decisions, as pure functions over immutable values.

pub mod lease;
pub mod link;
pub mod placement;
pub mod protocol;
pub mod records;
pub mod recovery;
pub mod ring;
pub mod routing;
pub mod seeds;
pub mod state;
pub mod succession;
pub mod view;
pub mod witness;
