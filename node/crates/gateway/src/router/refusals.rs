//! Adds to a search's refusal what the features know: about saved states, and about servers that have failed to start.

use super::Router;
use crate::routed_request::RoutedRequest;
use proto::wire::{GoneReason, Reason, Refusal, StateFailure};

impl Router {
    /// Corrects the routing function's verdict that a session is gone.
    pub(super) fn doubt_loss(&self, request: &RoutedRequest, refusal: Refusal) -> Refusal {
        // The owner may still come back with the session on its disk.
        let has_lost_owner = refusal == Refusal::Gone(GoneReason::LostOwner);
        if has_lost_owner && request.has_durable_state() && self.states.awaits_nodes() {
            return Refusal::not_run(Reason::StateUnavailable(StateFailure::AbsentNodes));
        }
        refusal
    }

    /// Adds the cause to this node's own refusal, if its server has just failed to start.
    pub(super) async fn explain_own_refusal(&self, request: &RoutedRequest, refusal: Refusal) -> Refusal {
        self.backends.add_start_failure_cause(&request.route, refusal).await
    }
}

/// Returns the refusal that says more. The later attempt may have used a caller's server at the node that was tried
/// before, and only that node knows why the server did not start.
pub(super) fn most_specific(earlier: Option<Refusal>, later: Refusal) -> Refusal {
    let Some(earlier @ Refusal::Undelivered { reason, .. }) = earlier else { return later };
    let names_cause =
        matches!(reason, Reason::NotStarted { .. } | Reason::NoHeaders(_) | Reason::StateUnavailable(_));
    if names_cause && later == Refusal::not_run(Reason::UpstreamUnreachable) { earlier } else { later }
}
