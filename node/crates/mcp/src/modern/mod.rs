//! The parts of revision 2026-07-28 that a gateway must understand. Task ids and request states are known to only one
//! replica, so they are replaced in messages, leaving all other bytes unchanged. For stdio upstreams, Ringway also
//! takes over an HTTP server's duties: validating headers and isolating clients.

mod events;
mod header;
mod id_spans;
mod meta;
mod mirror;
pub mod resubscribe;
mod subscription;

pub use crate::message::OriginalIds;
pub use events::EventRewriter;
pub use header::{decode_header, encode_value};
pub use id_spans::{ExpectedIds, IdSpan, RequestIds, splice, with_rewritten_ids};
pub use meta::{MISSING_META, has_required_meta};
pub use mirror::{MirroredParams, header_mismatch};
pub use subscription::{AcknowledgedFilter, SubscriptionMessage};

use hyper::header::HeaderName;

/// Header with the tool, resource, prompt or task of a request (SEP-2243, SEP-2663).
pub const NAME: HeaderName = HeaderName::from_static("mcp-name");
/// Header that mirrors the method of a request (SEP-2243).
pub const METHOD: HeaderName = HeaderName::from_static("mcp-method");

/// A key in the `data` of a refused `server/discover`. It says that the server is still starting, so that its revisions
/// are unknown.
pub const STARTING: &str = "ringway/starting";
