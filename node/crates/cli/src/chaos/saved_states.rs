//! Lists the saved states of the test's cluster.

use crate::local::LocalCluster;
use hyper::Method;
use ringway_admin_api::{self as api, State};
use ringway_config::Route;
use std::sync::Arc;

/// Returns each state with its stdio route.
pub(super) async fn list<'a>(
    cluster: &LocalCluster,
    routes: &'a [Arc<Route>],
) -> anyhow::Result<Vec<(&'a Route, State)>> {
    let Some(node) = cluster.nodes.values().next() else { return Ok(Vec::new()) };
    let mut list = node.admin().fetch(Method::GET, "/v1/state", String::new()).await?;
    let with_route = |state: State| {
        let name = state.route.as_deref()?;
        let route = routes.iter().find(|route| route.command().is_some() && route.is_named(name))?;
        Some((&**route, state))
    };
    Ok(api::decode::<Vec<State>>(list["states"].take())?.into_iter().filter_map(with_route).collect())
}
