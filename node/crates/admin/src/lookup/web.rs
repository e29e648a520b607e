//! Looks up the replica of a web session.

use super::successor_names;
use crate::Admin;
use proto::id::ReplicaPlace;
use ringway_config::{AffinityKey, Route};
use ringway_decisions::ring::Position;
use ringway_gateway::web::bindings::{Bindings, Lookup};
use ringway_gateway::web::open_cookie_value;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::sync::Arc;

struct Found<'a> {
    route: &'a str,
    upstream: Option<String>,
    node: Option<String>,
    is_reachable: Option<bool>,
}

/// Looks up the value of Ringway's cookie, an id that a web server has issued, or a client's address.
pub(super) async fn look_up(admin: &Admin, key: &str) -> Option<Value> {
    let position = Position::for_key(key.as_bytes());
    let routes = admin.backends.served_routes();
    let mut found = Vec::new();
    for route in routes.configured() {
        if let Some(place) = find_place(admin, route, key).await {
            found.push(describe(admin, route, place).await);
        }
    }

    let why = Vec::from_iter(found.iter().map(sentence)).join(" ");
    let successors = successor_names(admin, position);
    let Found { route, upstream, node, is_reachable } = found.first()?;
    let state = match is_reachable {
        Some(true) => "live",
        Some(false) => "lost",
        None => "unknown",
    };
    Some(json!({
        "key": key, "kind": "key", "valid": true, "home": successors.first(), "successors": successors,
        "owner": node.as_ref().or(successors.first()), "epoch": null, "route": route, "upstream": upstream, "replica": upstream,
        "state": state, "position": position.fraction(), "why": why,
    }))
}

async fn find_place(admin: &Admin, route: &Route, key: &str) -> Option<ReplicaPlace> {
    if let Some(place) = open_cookie_value(key, &admin.cluster.seal_keys()) {
        let has_replica = route.sets_replica_cookie && admin.backends.replica_name(route, place).is_some();
        return has_replica.then_some(place);
    }

    let is_address = key.parse::<IpAddr>().is_ok();
    if !Bindings::applies_to(route) || is_address != (route.key == Some(AffinityKey::Address)) {
        return None;
    }
    match admin.web.bindings.find(route, Position::for_key(key.as_bytes())).await {
        Lookup::Bound(place) => Some(place),
        Lookup::Unbound | Lookup::Unknown => None,
    }
}

async fn describe<'a>(admin: &Admin, route: &'a Arc<Route>, place: ReplicaPlace) -> Found<'a> {
    let topology = admin.cluster.topology();
    let node_name =
        |tag| topology.view.by_tag(tag).map_or("a lost node".to_owned(), |info| info.name.to_string());
    Found {
        route: &route.path,
        upstream: admin.backends.replica_name(route, place),
        node: place.node.map(node_name),
        is_reachable: admin.web.is_reachable(route, place).await,
    }
}

fn sentence(Found { route, upstream, node, is_reachable }: &Found<'_>) -> String {
    let replica = match (upstream, node) {
        (Some(upstream), None) => format!("the replica {upstream}"),
        (Some(upstream), Some(node)) => format!("the replica {upstream} on the host of {node}"),
        (None, _) => "a replica that this node does not have".to_owned(),
    };
    let state = match is_reachable {
        Some(true) => "The replica answers",
        Some(false) => "No node reaches the replica, so the next request goes to another one",
        None => "The nodes that answer don't reach the replica, so requests wait",
    };
    format!("At {route}, this key is bound to {replica}. {state}.")
}
