//! Keeps each user's own accounts at the routes' servers (docs/accounts.md).
//!
//! | part | job |
//! |---|---|
//! | [`account`], [`store`] | what is kept of an account, sealed, in a state of its own |
//! | [`vendor`] | the OAuth client: discovery, registration, tokens |
//! | [`cache`], [`accounts`], [`renewal`] | a node's cache; reading and connecting; spends each refresh token once |
//! | [`revocation`], [`setback`] | disconnects, and revokes grants; when a vendor that has failed is asked again |
//! | [`calls`], [`stand_in`] | adds the token to a request; answers in place of a server that can't be used |
//! | [`session_id`] | marks an upstream session with the account that opened it |
//! | [`page`] | the page on which users connect |
//!
//! Requests, sessions and records only name an account's [holder](ringway_config::AccountHolder). A token is looked up
//! where it is used: by the HTTP client, or at a process's start.

mod account;
mod accounts;
mod cache;
mod calls;
pub mod page;
mod renewal;
mod revocation;
pub mod session_id;
mod setback;
mod stand_in;
mod store;
#[cfg(test)]
mod tests;
mod timers;
mod vendor;

pub use account::{AccountKey, Condition, Description, Enrollment};
pub use accounts::{Accounts, Actor, Change, Node};
pub use revocation::AtVendor;
pub use stand_in::Obstacle;
