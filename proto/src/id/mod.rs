//! Layer 0: names and ids, and the keys that seal them.

mod call_receipt;
mod cluster_name;
mod fingerprint;
mod node;
mod replica_cookie;
mod secret;
mod session;
mod upstream_place;
mod wrapped;
mod zone;

pub use call_receipt::{CallReceipt, ReceiptScope};
pub use cluster_name::{BadClusterName, ClusterName};
pub use fingerprint::Fingerprint;
pub use node::{BadNodeName, Incarnation, NodeName, NodeRef, Tag};
pub use replica_cookie::{ReplicaCookie, ReplicaPlace};
pub use secret::{BadSecret, ClusterSecret, DEVELOPMENT_SECRET};
pub use session::{
    Birth, Nonce, OpenError, Principal, RouteId, SEALED_TEXT_LEN_MAX, SealError, SealKeys, SessionId,
    UpstreamBirth, short_id,
};
pub use upstream_place::{COOKIES_IN_ID_LEN_MAX, UpstreamPlace};
pub use wrapped::{UpstreamTag, WrapKind, WrappedValue};
pub use zone::{BadZone, Zone};
