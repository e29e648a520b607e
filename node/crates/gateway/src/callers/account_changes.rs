//! Tells all nodes that an account has changed, and applies the change to this node's sessions and processes.

use crate::backends::Backends;
use crate::failures::{Attempt, Failure, FailureReason, Failures};
use crate::front::Front;
use crate::sessions::Sessions;
use arc_swap::ArcSwap;
use proto::id::{NodeName, RouteId};
use proto::wire::StateLabel;
use ringway_accounts::{AccountKey, Accounts, Actor, Change, Node};
use ringway_auth::metadata::RequestOrigin;
use ringway_cluster::queries::{Nodes, Query, Responder, Wait};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_config::AccountScope;
use ringway_http::headers::Headers;
use ringway_log::AuditLine;
use ringway_runtime::{BoxFuture, boxed};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::SystemTime;

/// Tells a node to read an account again.
#[derive(Clone, Serialize, Deserialize)]
pub struct AccountChanged(AccountKey);

impl Query for AccountChanged {
    type Answer = ();
    const NAME: &'static str = "account_changed";
}

pub struct AccountChanges {
    pub node_name: NodeName,
    pub nodes: Nodes,
    pub accounts: Arc<Accounts>,
    pub backends: Arc<Backends>,
    pub sessions: Arc<Sessions>,
    pub failures: Arc<Failures>,
    pub front: Arc<ArcSwap<Front>>,
}

impl AccountChanges {
    /// Returns `None` if the account can't be read.
    async fn apply(&self, key: &AccountKey) -> Option<()> {
        let route = RouteId::from_path(&key.route);
        // Streams and processes with the token may have outlived the setting.
        let Some(scope) = self.scope(route).or_else(|| self.accounts.last_scope(route, key.caller)) else {
            self.accounts.doubt(route, key.caller); // the route may come back
            return Some(());
        };
        self.accounts.reread(&scope, key.caller).await.ok()?;
        self.sessions.sweeper.follow_accounts().await;
        self.backends.end_withdrawn_processes().await;
        Some(())
    }
}

impl Responder<AccountChanged> for AccountChanges {
    async fn respond(&self, AccountChanged(key): AccountChanged) -> Option<()> {
        self.apply(&key).await
    }
}

impl Node for AccountChanges {
    fn announce<'a>(&'a self, key: &'a AccountKey) -> BoxFuture<'a, bool> {
        boxed(async {
            let query = AccountChanged(key.clone());
            self.nodes.ask_all(self, query, Wait::AtMost(NODE_QUERY_TIMEOUT)).await.is_complete()
        })
    }

    fn follow<'a>(&'a self, key: &'a AccountKey) -> BoxFuture<'a, bool> {
        boxed(async { self.apply(key).await.is_some() })
    }

    fn audit(&self, label: &StateLabel, change: Change) {
        let front = self.front.load();
        let Some(trail) = front.audit() else { return };
        let (method, by) = match change {
            Change::Connected => ("account/connect", "user"),
            Change::Disconnected(Actor::User) => ("account/disconnect", "user"),
            Change::Disconnected(Actor::Operator) => ("account/disconnect", "operator"),
            Change::Lapsed => ("account/lapse", "node"),
            Change::LeftUnrevoked => ("account/unrevoked", "node"),
            Change::Resumed => ("account/resume", "node"),
        };
        let mut line = AuditLine::new(SystemTime::now());
        line.text("method", method);
        line.text("by", by);
        line.text("caller", label.readable_caller_name().unwrap_or_default());
        if let Some(subject) = label.caller_name.as_ref().filter(|_| label.caller_alias.is_some()) {
            line.text("subject", subject);
        }
        line.text("route", label.account_route().unwrap_or_default());
        line.text("node", self.node_name.as_str());
        trail.write(line);
    }

    fn report_lapse(&self, label: &StateLabel, cause: &str) {
        let route = label.account_route().unwrap_or_default();
        let user = label.readable_caller_name().unwrap_or("a user");
        let cause = format!("The account of {user} at {route} has lapsed: {cause}");
        self.failures.record(&Failure::new(FailureReason::NotConnected, cause), Attempt::default());
    }

    fn scope(&self, route: RouteId) -> Option<Arc<AccountScope>> {
        self.backends.route(route)?.account().cloned()
    }

    fn is_sessionless(&self, route: RouteId) -> bool {
        self.front.load().routes().by_id(route).is_some_and(|route| route.sessionless == Some(true))
    }

    fn page_url(&self, route: RouteId, headers: &Headers) -> Option<String> {
        let called = RequestOrigin::from_headers(headers);
        let front = self.front.load();
        Some(front.accounts_page(front.routes().by_id(route)?, called).url())
    }
}
