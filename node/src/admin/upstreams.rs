//! `GET /v1/upstreams`: the servers behind the nodes.

use crate::cluster_queries::upstreams::{self, Upstream};
use crate::membership::retired_upstreams::RetiredUpstreams;
use crate::router::Router;
use proto::wire::ErrorSeen;
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc};

/// Reads `scope=cluster|node`: whether all nodes are asked.
pub(crate) fn is_for_all(query: &str) -> Result<bool, &'static str> {
    let mut is_for_all = true;
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        is_for_all = match (&*key, &*value) {
            ("scope", "cluster") => true,
            ("scope", "node") => false,
            _ => return Err("expected scope=cluster or scope=node"),
        };
    }
    Ok(is_for_all)
}

pub(super) async fn list(router: &Arc<Router>, retired: &RetiredUpstreams, is_for_all: bool) -> Value {
    let (upstreams, unreachable) = match is_for_all {
        true => upstreams::upstreams(router).await,
        false => (upstreams::own_upstreams(router), BTreeSet::new()),
    };
    let retired = retired.now().into_iter();
    json!({
        "upstreams": upstreams.iter().map(row).collect::<Vec<_>>(),
        // What operators have taken out of service, also if no node has it at present.
        "retired": retired.map(|one| json!({ "upstream": one.url, "address": one.address })).collect::<Vec<_>>(),
        "unreachable": unreachable,
    })
}

fn row(upstream: &Upstream) -> Value {
    let Upstream { all, nodes } = upstream;
    let nodes = nodes.iter().map(|(name, seen)| {
        json!({
            "name": name,
            "state": seen.state.word(),
            "sessions": seen.sessions,
            "last_error": seen.last_error.as_ref().map(last_error),
        })
    });
    json!({
        "route": all.route,
        "upstream": all.upstream,
        "address": all.address,
        "state": all.state.word(),
        "sessions": all.sessions,
        "last_error": all.last_error.as_ref().map(last_error),
        "nodes": nodes.collect::<Vec<_>>(),
    })
}

fn last_error(error: &ErrorSeen) -> Value {
    json!({ "what": error.what, "age_s": error.age_s })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_cluster_is_asked_unless_the_query_says_otherwise() {
        for (query, told) in [("", Ok(true)), ("scope=cluster", Ok(true)), ("scope=node", Ok(false))] {
            assert_eq!(is_for_all(query), told);
        }
        assert!(is_for_all("scope=world").is_err() && is_for_all("limit=1").is_err());
    }
}
