//! The rights with which a process or a request has begun. The node decides whether they still hold.

use super::watchdog::WatchedServer;
use proto::id::{Principal, RouteId};
use ringway_config::Confinement;
use ringway_upstream::account::AccountGrant;
use std::sync::Arc;

#[derive(Clone, Debug)]
pub struct Grant {
    pub route: RouteId,
    pub caller: Option<Principal>,
    pub account: Option<AccountGrant>,
    /// `None` for a request to an HTTP server.
    pub confinement: Option<Arc<Confinement>>,
}

/// The part of a grant that was taken away. Clients see the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Withdrawal {
    #[error("the route's sandbox or home now allows less")]
    Confinement,
    #[error("the user's account was disconnected or replaced")]
    Account,
    #[error("the user's access was revoked")]
    Caller,
}

/// A running process and its grant.
#[derive(Debug)]
pub struct GrantedProcess {
    pub grant: Grant,
    server: Arc<WatchedServer>,
}

impl GrantedProcess {
    pub(super) fn new(server: Arc<WatchedServer>) -> Option<Self> {
        let mut grant = server.grant.clone()?;
        grant.caller = grant.caller.or(server.caller.get().copied()); // a spare gets its caller after its start
        Some(Self { grant, server })
    }

    /// Kills the process and its descendants. The returned future waits for their exit.
    pub fn end(&self, withdrawal: Withdrawal) -> impl Future<Output = ()> + use<> {
        self.server.end(withdrawal)
    }
}
