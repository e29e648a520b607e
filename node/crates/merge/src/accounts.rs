//! Follows a caller's own account at a member. Until the caller connects, the member's route answers with a stand-in.

use crate::gateway::{BoxFuture, Client};
use proto::id::RouteId;
use ringway_config::AccountScope;
use std::sync::Arc;

/// Identifies one act of connecting; zero while the account is not connected.
pub type Enrollment = u64;

impl Client {
    pub(crate) fn account(&self, member: &str) -> Option<Arc<AccountScope>> {
        self.gateway.route(RouteId::from_path(member))?.account().cloned()
    }

    /// Returns `None` if the member has no `account`, or if the account can't be read.
    pub(crate) async fn enrollment(&self, member: &str) -> Option<Enrollment> {
        self.gateway.enrollment(self.account(member)?, self.principal, None).await
    }

    /// Resolves once another server than at `seen` answers for the member. A stdio server's session continues with a
    /// replaced token, and so keeps its state.
    pub(crate) fn account_changed(&self, member: &str, seen: Option<Enrollment>) -> BoxFuture<()> {
        let Some((scope, mut seen)) = self.account(member).zip(seen) else {
            return Box::pin(std::future::pending());
        };
        let (gateway, caller, is_stdio) = (self.gateway.clone(), self.principal, self.is_stdio(member));
        Box::pin(async move {
            while let Some(enrollment) = gateway.enrollment(scope.clone(), caller, Some(seen)).await
                && is_stdio
                && enrollment != 0
                && seen != 0
            {
                seen = enrollment;
            }
        })
    }
}
