//! Decides which routes a node can serve without a quorum.

use super::{Route, Upstream};

/// When a route needs its node's lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NeedsQuorum {
    /// Every node reaches the route's servers, and the servers hold all state.
    Never,
    /// A server is a sidecar, which only the nodes on its host reach.
    AcrossHosts,
    Always,
}

impl NeedsQuorum {
    pub(super) fn of(route: &Route) -> Self {
        // An account is saved state.
        if route.account().is_some() {
            return Self::Always;
        }
        let needs = route.upstreams.iter().map(|upstream| match upstream {
            Upstream::Http(server) if server.url.server().is_local() => Self::AcrossHosts,
            Upstream::Http(_) => Self::Never,
            Upstream::HttpSse(_) | Upstream::Stdio(_) | Upstream::Merged => Self::Always,
        });
        needs.max().unwrap_or(Self::Always)
    }
}
