//! Installs the packages of a node's routes before clients ask, and removes those that nothing needs.

use crate::Host;
use crate::stdio::packages::{User, remove_unused};
use crate::timers::{INSTALL_RETRY_MAX, INSTALL_RETRY_MIN, UNUSED_PACKAGE_POLL};
use ringway_config::Route;
use ringway_runtime::Backoff;
use std::sync::Arc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

impl Host {
    /// Never returns.
    pub async fn keep_packages(self: Arc<Self>, cluster: String) {
        let mut in_use = self.routes.subscribe();
        loop {
            let routes = in_use.borrow_and_update().clone();
            let _installing =
                JoinSet::from_iter(routes.served.iter().map(|route| self.clone().install(route.clone())));
            let removing = async {
                while self.remove_unused_packages(&cluster, routes.all()).await {
                    sleep(UNUSED_PACKAGE_POLL).await;
                }
                std::future::pending().await
            };
            tokio::select! {
                _ = in_use.changed() => {}
                () = removing => {}
            }
        }
    }

    /// Goes on after a success, because an operator may delete the installation.
    async fn install(self: Arc<Self>, route: Arc<Route>) {
        let Some(command) = route.command().filter(|command| command.package.is_some()) else { return };
        let mut backoff = Backoff::new(INSTALL_RETRY_MIN, INSTALL_RETRY_MAX);
        loop {
            if self.children.packages.lacks(command) {
                let _ = self.children.prepare(&route.path, command).await; // the route's health has the cause
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Returns whether a later call has more to do.
    async fn remove_unused_packages(&self, cluster: &str, routes: Vec<Arc<Route>>) -> bool {
        let lacks_package =
            |route: &Arc<Route>| route.command().is_some_and(|command| self.children.packages.lacks(command));
        let is_installing = routes.iter().any(lacks_package);
        let users = Vec::from_iter(routes.into_iter().map(|route| User {
            is_working: self.health(&route).is_none_or(|health| health.has_started()),
            route,
        }));
        let (state_dir, cluster) = (self.states().store().root().to_owned(), cluster.to_owned());
        spawn_blocking(move || remove_unused(&state_dir, &cluster, &users)).await.unwrap_or(false)
            || is_installing
    }
}
