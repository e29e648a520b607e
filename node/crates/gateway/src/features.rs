//! What a peer's gateway does from a certain version on.

use ringway_cluster::version::Feature;

/// Stores the lists of merged routes' members that other nodes send.
pub(crate) const KNOWN_LISTS: Feature = Feature::since(0, 4);
/// Stores members' lists by caller, and so prefetches them under the keys that this node reads.
pub(crate) const LISTS_BY_CALLER: Feature = Feature::since(0, 6);
/// Resumes a call to a merged route from its ticket.
pub(crate) const CALL_TICKETS: Feature = Feature::since(0, 4);
/// Maps an affinity key to a replica by rendezvous hashing instead of modulo.
pub(crate) const RENDEZVOUS_HASHING: Feature = Feature::since(0, 4);
/// Serves sessionless requests to merged routes.
pub(crate) const SESSIONLESS_MERGE: Feature = Feature::since(0, 4);
/// Reports a command as `Up` only after starting it.
pub const COMMAND_CHECK: Feature = Feature::since(0, 5);
/// Joins whether or not its commands start.
pub const JOINS_WITHOUT_COMMANDS: Feature = Feature::since(0, 6);
/// Answers [`proto::wire::FindUnusedRoutes`].
pub const FIND_UNUSED_ROUTES: Feature = Feature::since(0, 5);
/// Keeps the snapshots of an abridged catalog, and of a state that was deleted with `--keep-backup`.
pub const KEPT_SNAPSHOTS: Feature = Feature::since(0, 5);
/// Reads [`proto::wire::PlainClient`] and framed bodies.
pub(crate) const PLAIN_CLIENTS: Feature = Feature::since(0, 8);
/// Lets other nodes use its replicas.
pub(crate) const REMOTE_REPLICAS: Feature = Feature::since(0, 7);
/// Stores the bindings of affinity keys.
pub(crate) const BINDINGS: Feature = Feature::since(0, 7);
/// Probes its replicas for a peer, and sends a plain HTTP request to the replica that the peer names.
pub(crate) const REPLICA_SURVEYS: Feature = Feature::since(0, 8);
