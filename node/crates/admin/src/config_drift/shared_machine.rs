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
        let mut commands = routes.iter().filter_map(|route| route.command());
        if self.is_logged
            || !commands.any(|command| command.is_sandboxed && command.private.trial_stores().is_none())
        {
            return;
        }
        let Some(own) = view.get(me) else { return };
        let mut others =
            view.nodes().iter().filter(|node| node.name != own.name && node.phase != Phase::Dead);
        let Some(other) = others.find(|node| node.peer.ip().is_loopback() || node.peer.ip() == own.peer.ip())
        else {
            return;
        };

        self.is_logged = true;
        tracing::info!(
            node = %other.name,
            "another node runs on this machine; keep that node's files out of /etc and of the paths that routes name"
        );
    }
}
