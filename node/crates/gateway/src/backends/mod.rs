//! The upstreams of this node's routes, independent of session ownership.
//!
//! [`Backends`] chooses a replica ([`choice`]), opens upstream sessions ([`opening`]) and sends requests
//! ([`requests`]). [`Proxy`] serves requests without a session. A node without a working replica uses a [`remote`] one.

pub(crate) mod check;
pub(crate) mod choice;
mod conditions;
pub(crate) mod faults;
mod former;
mod grants;
mod listing;
mod logins;
pub(crate) mod opening;
mod proxy;
pub mod quorum;
mod remote;
mod requests;
pub(crate) mod results;
mod rewrite;
mod routes;
pub(crate) mod sidecar_work;
pub(crate) mod subscriptions;
pub(crate) mod translation;
pub(crate) mod upstream_session;
mod upstreams;
mod wrapped_ids;

pub use conditions::{Obstacle, ServerCondition};
pub use former::ListKnownReplicas;
pub(crate) use logins::is_login_path;
pub(crate) use proxy::{Proxy, TokenIssuer};
pub use remote::RemoteLinks;
pub(crate) use requests::SessionToDelete;
pub use ringway_upstream::RetiredUpstream;
pub use routes::{Backends, BackendsParts};
pub use upstreams::LateGateway;
