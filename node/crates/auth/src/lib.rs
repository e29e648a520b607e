//! Decides what a caller may access.
//!
//! Authenticates callers by a token ([`jwt`]), an API key ([`api_keys`]) or the header of a trusted proxy ([`header`]).
//! `front` checks each request before it reads the body.
//!
//! The result is a `Principal`: a digest that identifies the caller, to which sessions are bound. Only the audit trail
//! and tool rules see the caller's name. The principal derives from issuer and subject, so it is the same for all
//! tokens of a caller.

pub mod api_keys;
pub mod bearer;
pub mod caller;
pub mod caller_names;
pub mod claims;
mod client_secret;
mod discovery;
mod fetch;
pub mod header;
pub mod jwt;
mod key_files;
mod key_set;
mod keys;
pub mod login;
pub mod metadata;
pub mod named;
mod saved_keys;
pub mod scopes;
pub mod signatures;
mod timers;
pub mod tool_access;

pub use client_secret::{ClientSecret, ClientSecretError};
pub use fetch::IssuerError;
pub use key_files::{KEY_FILE_CHECKS, NODE_KEY_FILE_CHECKS};
pub use key_set::{KeySet, KeySetError};
