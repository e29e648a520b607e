//! Warns if another node runs on this machine, because a sandbox knows only its own node's files and admin port.

use proto::id::NodeRef;
use proto::wire::Phase;
use ringway_config::Route;
use ringway_decisions::view::View;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct SharedMachineWarning {
    is_logged: bool,
}

impl SharedMachineWarning {
    pub(super) fn check(&mut self, routes: &[Arc<Route>], view: &View, me: NodeRef) {
        // The nodes of a trial have no other user than the operator.
        let is_trial = |route: &Route| route.command().is_some_and(|it| it.private.trial_stores().is_some());
        if self.is_logged || !routes.iter().any(|route| route.is_sandboxed() && !is_trial(route)) {
            return;
        }
        let Some(own) = view.get(me) else { return };
        let mut others =
            view.nodes().iter().filter(|node| node.name != own.name && node.phase != Phase::Dead);
        if let Some(other) =
            others.find(|node| node.peer.ip().is_loopback() || node.peer.ip() == own.peer.ip())
        {
            self.is_logged = true;
            tracing::warn!(
                node = %other.name,
                "another node runs on this machine; the sandbox keeps users apart only if such nodes have an admin \
                 token, and use the same state_dir and files"
            );
        }
    }
}
