//! Refuses the tool calls for a member whose session has ended, until the client has been told.
//!
//! A member's route does that itself while the member's session lasts.

use crate::accounts::Enrollment;
use crate::member::Member;
use proto::id::RouteId;
use ringway_mcp::loss::Loss;
use ringway_mcp::{Message, Method};
use ringway_runtime::MutexExt;
use std::sync::atomic::Ordering::Relaxed;

impl Member {
    /// Notes that the member's next session lacks what the client has left in the former one.
    pub(crate) fn record_loss(&self) {
        let route = self.context.client.gateway.route(RouteId::from_path(&self.path));
        let keeps_nothing = route.is_some_and(|route| route.is_stateless || route.sleep_after().is_some());
        if self.has_tool_result.swap(false, Relaxed) && !keeps_nothing {
            self.has_unreported_loss.store(true, Relaxed);
        }
    }

    /// Takes over the due refusal of a removed member whose `tool` this member now has.
    pub(crate) fn inherit_loss(&self, tool: &str) {
        if self.context.absent.locked().take_loss(tool) {
            self.has_unreported_loss.store(true, Relaxed);
        }
    }

    /// Notes what the client loses with a disconnected account.
    pub(crate) fn record_account_change(&self, former: Option<Enrollment>) {
        if former != Some(0) && self.context.client.has_own_process(&self.path) {
            self.record_loss();
        }
        self.has_tool_result.store(false, Relaxed);
    }

    /// Tells the session's next merger whether a refusal is due.
    pub(crate) async fn save_loss(&self) {
        self.context.ledger.set_unreported_loss(&self.path, self.has_unreported_loss.load(Relaxed)).await;
    }

    pub(crate) fn must_refuse(&self, request: &Message) -> bool {
        request.method() == Method::CallTool && self.has_unreported_loss.load(Relaxed)
    }

    pub(crate) async fn refuse(&self, request: &Message) -> Message {
        self.refusal_hold.join().await;
        self.has_unreported_loss.store(false, Relaxed);
        self.save_loss().await;
        Loss::Everything.refuse(request, false)
    }
}
