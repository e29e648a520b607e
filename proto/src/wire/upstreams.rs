//! Messages for collecting the status of each node's upstream replicas, for operators.

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;

/// Whether a replica gets new sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    Up,
    /// The replica recently failed to open a session, or fails its health check. It gets new sessions only if no other
    /// replica can take them.
    Failing,
    /// Connections to the replica fail.
    Unreachable,
    /// An operator has taken the replica out of service, or the configuration or DNS no longer lists it. It gets no new
    /// sessions, and keeps those that it has.
    Retired,
}

impl ReplicaState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Failing => "failing",
            Self::Unreachable => "unreachable",
            Self::Retired => "retired",
        }
    }

    /// Ranks the states for merging: the worst wins, and `Retired` applies only if all nodes agree.
    fn severity(self) -> u8 {
        match self {
            Self::Retired => 0,
            Self::Up => 1,
            Self::Failing => 2,
            Self::Unreachable => 3,
        }
    }
}

/// Requests the replicas of all a node's routes, skipping the first `skip`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListUpstreams {
    pub skip: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamsListed {
    pub replicas: Vec<ReplicaReport>,
    /// Whether more replicas follow this page.
    pub more: bool,
}

/// A replica of a route, as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The path of the route.
    pub route: Arc<str>,
    /// The URL, or the program of a child process.
    pub upstream: Arc<str>,
    /// The replica's address, if the upstream's name resolves to several.
    pub address: Option<SocketAddr>,
    pub state: ReplicaState,
    /// The number of the node's sessions at this replica.
    pub sessions: u32,
    pub last_error: Option<ReplicaError>,
}

/// Identifies a replica across the cluster: route, upstream and address.
pub type ReplicaKey = (Arc<str>, Arc<str>, Option<SocketAddr>);

/// The most recent error of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaError {
    pub what: Arc<str>,
    /// The error's age, which unlike a timestamp is independent of clock skew.
    pub age_s: u32,
}

impl ReplicaReport {
    pub fn key(&self) -> ReplicaKey {
        (self.route.clone(), self.upstream.clone(), self.address)
    }

    /// Merges in another node's status of the same replica.
    pub fn merge(&mut self, other: &Self) {
        if other.state.severity() > self.state.severity() {
            self.state = other.state;
        }
        self.sessions = self.sessions.saturating_add(other.sessions);
        let errors = [self.last_error.take(), other.last_error.clone()];
        self.last_error = errors.into_iter().flatten().min_by_key(|error| error.age_s);
    }

    /// Returns an upper bound on the encoded size.
    pub fn wire_len(&self) -> usize {
        let error = self.last_error.as_ref().map_or(0, |error| error.what.len());
        64 + self.route.len() + self.upstream.len() + error
    }
}

wire_messages!(ListUpstreams, UpstreamsListed);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::LISTED_LEN_MAX;
    use crate::wire::codec::tests::assert_golden;
    use crate::wire::codec::{self, PAYLOAD_LEN_MAX};

    fn report() -> ReplicaReport {
        ReplicaReport {
            route: "/m".into(),
            upstream: "http://u/".into(),
            address: Some(([10, 0, 0, 7], 80).into()),
            state: ReplicaState::Unreachable,
            sessions: 300,
            last_error: Some(ReplicaError { what: "refused".into(), age_s: 5 }),
        }
    }

    #[test]
    fn upstream_lists_match_golden_bytes() {
        assert_golden(&ListUpstreams { skip: 2 }, "011a0000000102");
        let listed = UpstreamsListed { replicas: vec![report()], more: true };
        assert_golden(&listed, GOLDEN);
    }
    const GOLDEN: &str =
        "011b0000002401022f6d09687474703a2f2f752f01000a0000075002fb2c010107726566757365640501";

    #[test]
    fn merged_replica_has_worst_reported_state() {
        let report = |state, sessions, age_s| {
            let last_error = Some(ReplicaError { what: format!("{age_s} s ago").into(), age_s });
            ReplicaReport { state, sessions, last_error, ..report() }
        };
        let mut merged = report(ReplicaState::Retired, 1, 9);
        merged.merge(&ReplicaReport { last_error: None, ..report(ReplicaState::Retired, 2, 0) });
        assert_eq!(merged, report(ReplicaState::Retired, 3, 9));

        for (state, worst) in [
            (ReplicaState::Up, ReplicaState::Up),
            (ReplicaState::Unreachable, ReplicaState::Unreachable),
            (ReplicaState::Failing, ReplicaState::Unreachable),
        ] {
            merged.merge(&report(state, 0, 4));
            assert_eq!(merged, report(worst, 3, 4));
        }
    }

    #[test]
    fn largest_replica_page_fits_frame() {
        let one =
            ReplicaReport { address: Some(([u16::MAX; 8], u16::MAX).into()), sessions: u32::MAX, ..report() };
        let count = LISTED_LEN_MAX / one.wire_len() + 1;
        let listed = UpstreamsListed { replicas: vec![one.clone(); count], more: true };
        let len = codec::encode_frame(&listed).expect("short enough").len();
        assert!(len < PAYLOAD_LEN_MAX && len <= count * one.wire_len() + 32, "{len} bytes");
    }
}
