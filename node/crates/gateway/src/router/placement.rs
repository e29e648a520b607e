//! Chooses the node that opens a new session: where its process, its members or its caller's server will run.

use super::Router;
use crate::routed_request::{Directive, RoutedRequest};
use proto::id::{NodeRef, RouteId};
use proto::wire::{Reason, Refusal};
use ringway_cluster::placement::{choose_opener, choose_opener_at};
use ringway_config::Route;
use ringway_decisions::ring::Position;
use ringway_host::{Priority, colocated_members};

impl Router {
    /// Returns the opener of a new session. `preferred` is the result of [`Self::preferred_opener`].
    pub(super) fn opener(
        &self,
        request: &RoutedRequest,
        preferred: Option<NodeRef>,
        tried: &[NodeRef],
    ) -> Option<NodeRef> {
        if request.route.has_caller_state() {
            return self.opener_of_caller(request, tried);
        }
        preferred.or_else(|| choose_opener(&self.cluster, tried))
    }

    /// All sessions of a caller open at one node, beside the caller's server or saved home.
    fn opener_of_caller(&self, request: &RoutedRequest, tried: &[NodeRef]) -> Option<NodeRef> {
        choose_opener_at(&self.cluster, Position::for_key(&request.caller.principal().0), tried)
    }

    fn uses_saved_homes(&self, route: &Route) -> bool {
        let mut members =
            route.members.iter().filter_map(|member| self.backends.route(RouteId::from_path(&member.route)));
        route.saves_homes() || members.any(|member| member.saves_homes())
    }

    /// Chooses the opener of a new session that has processes of its own, by processes rather than by sessions.
    ///
    /// # Errors
    /// With `last_refusal`, if that was for a lack of room, and no other node has room.
    pub(super) async fn preferred_opener(
        &self,
        request: &RoutedRequest,
        tried: &[NodeRef],
        last_refusal: Option<Refusal>,
    ) -> Result<Option<NodeRef>, Refusal> {
        let is_member = matches!(request.directive, Some(Directive::OpenBeside(_)));
        if !is_member && tried.is_empty() && self.uses_saved_homes(&request.route) {
            return Ok(self.opener_of_caller(request, tried));
        }
        if let Some(opener) = self.colocated_opener(request, tried).await {
            return Ok(Some(opener));
        }
        let route = &request.route;
        let has_own_process = route.command().is_some_and(|command| !command.state.outlives_sessions());
        if !has_own_process || !self.host.placement().knows_all_peers() {
            return Ok(None);
        }

        let key = ringway_os::random::<8>().unwrap_or_default();
        let opener = self.host.placement().choose(route.id, &key, Priority::Call, tried).await;
        // Each further node would wait for room before it refuses.
        if opener.is_none()
            && let Some(refusal @ Refusal::Undelivered { reason: Reason::Limited(limit), .. }) = last_refusal
            && limit.is_shortage()
        {
            return Err(refusal);
        }
        Ok(opener)
    }

    /// Returns the opener of a merged session whose members share a host, or of such a member.
    async fn colocated_opener(&self, request: &RoutedRequest, tried: &[NodeRef]) -> Option<NodeRef> {
        let route = &request.route;
        if let Some(Directive::OpenBeside(_)) = request.directive {
            let me = self.cluster.me();
            let is_possible = self.host.placement().has_room_here(route.id) && !tried.contains(&me);
            return is_possible.then_some(me);
        }
        if !route.is_merged() {
            return None;
        }
        let members = colocated_members(route, &self.backends.served_routes());
        if members.is_empty() {
            return None;
        }

        // Members start at their first call, so the number of sessions predicts a node's load better than its processes.
        let mut avoided = self.host.placement().fuller_nodes(&members).await;
        avoided.extend(tried);
        choose_opener(&self.cluster, &avoided)
    }
}
