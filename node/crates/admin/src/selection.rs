//! Decides for every view what a filter selects, and what a replica is called.

use super::{Admin, users};
use proto::id::{NodeRef, Principal, RouteId, Tag};
use proto::wire::SessionReport;
use ringway_admin_api::{Attribution, Filter};
use ringway_config::redacted;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A [`Filter`] whose caller's name is resolved. It travels to the other nodes.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Selection {
    callers: Option<Vec<Principal>>,
    route: Option<String>,
    tool: Option<String>,
    /// The members of merged routes whose prefix `tool` has, each with its own name for that tool.
    member_tools: Vec<(String, String)>,
    replica: Option<String>,
}

impl Selection {
    pub(super) async fn resolve(admin: &Admin, filter: &Filter) -> Self {
        let callers = match &filter.caller {
            Some(name) => Some(users::candidates(admin, name).await.into_iter().collect()),
            None => None,
        };
        let replica = filter.replica.as_deref().map(redacted);
        let routes = admin.backends.served_routes();
        let members = routes.iter().flat_map(|route| &route.members);
        let member_tools = members.filter_map(|member| {
            Some((member.route.clone(), filter.tool.as_ref()?.strip_prefix(&*member.prefix)?.to_owned()))
        });
        let (route, tool) = (filter.route.clone(), filter.tool.clone());
        Self { callers, route, tool, member_tools: member_tools.collect(), replica }
    }

    /// A merged route selects the use of its members too. A request without a tool goes by its `method`.
    pub(super) fn matches(&self, attribution: &Attribution, method: Option<&str>) -> bool {
        let Attribution { caller, route, via, replica, .. } = attribution;
        let is_at = |wanted| replica.as_deref().is_some_and(|replica| is_replica(replica, wanted));
        self.matches_caller(caller.as_deref().and_then(|hash| hash.parse().ok()))
            && (self.route.is_none() || route.iter().chain(via).any(|path| self.names_route(path)))
            && self.matches_tool(attribution, method)
            && self.replica.as_deref().is_none_or(is_at)
    }

    fn matches_tool(&self, Attribution { route, via, tool, .. }: &Attribution, method: Option<&str>) -> bool {
        let is_called =
            |(member, name): &(String, String)| (route.as_ref(), tool.as_ref()) == (Some(member), Some(name));
        self.tool.is_none()
            || self.tool.as_deref() == tool.as_deref().or(method)
            || (via.is_some() && self.member_tools.iter().any(is_called))
    }

    pub(super) fn matches_caller(&self, caller: Option<Principal>) -> bool {
        self.callers.as_ref().is_none_or(|wanted| caller.is_some_and(|caller| wanted.contains(&caller)))
    }

    pub(super) fn names_route(&self, path: &str) -> bool {
        self.route.as_ref().is_some_and(|wanted| wanted.trim_matches('/') == path.trim_matches('/'))
    }

    pub(super) fn names_replica(&self) -> bool {
        self.replica.is_some()
    }
}

/// Operators name a replica by its whole name, its URL, its address, or the host and port of its URL.
fn is_replica(name: &str, wanted: &str) -> bool {
    let is_wanted = |word: &str| {
        let authority = word.split_once("://").and_then(|(_, rest)| rest.split('/').next());
        word.trim_end_matches('/') == wanted.trim_end_matches('/') || authority == Some(wanted)
    };
    let has_prefix = name.strip_prefix(wanted).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '));
    has_prefix || name.split(' ').any(is_wanted)
}

/// Names replicas so that each has one name in the whole cluster.
pub(super) struct ReplicaNames<'a> {
    admin: &'a Admin,
    sidecars: BTreeSet<Arc<str>>,
}

impl<'a> ReplicaNames<'a> {
    pub(super) fn new(admin: &'a Admin) -> Self {
        Self { admin, sidecars: admin.backends.sidecar_names(&admin.cluster) }
    }

    pub(super) fn of_session(&self, owner: NodeRef, report: &SessionReport) -> Option<String> {
        self.name(report.birth.route, report.replica.as_ref()?, Some(owner.tag))
    }

    /// `name` is the replica's name at the node `peer`, or else at this node. A merged route has no replica of its own.
    pub(super) fn name(&self, route: RouteId, name: &str, peer: Option<Tag>) -> Option<String> {
        let Admin { backends, cluster, .. } = self.admin;
        if backends.route(route).is_some_and(|route| route.is_merged()) {
            return None;
        }
        if !self.sidecars.contains(name) {
            return Some(name.to_owned());
        }
        Some(format!("{name} via {}", cluster.name_of_tag(peer.unwrap_or(cluster.me().tag))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_is_selected_by_whole_parts_of_its_name() {
        let name = "http://shop:3001/mcp at 10.0.0.7:3001 via a";
        for wanted in [
            name,
            "http://shop:3001/mcp at 10.0.0.7:3001",
            "http://shop:3001/mcp/",
            "shop:3001",
            "10.0.0.7:3001",
        ] {
            assert!(is_replica(name, wanted), "{wanted}");
        }
        for wanted in ["http://shop:3001/m", "shop:300", "10.0.0.7:300", "http://shop:3001/mcp via b"] {
            assert!(!is_replica(name, wanted), "{wanted}");
        }
    }

    #[test]
    fn all_parts_of_a_selection_must_match() {
        let text = |text: &str| Some(text.to_owned());
        let ann = Principal([1; 16]);
        let call = Attribution {
            caller: Some(ann.to_string()),
            route: text("/notes"),
            via: text("/all"),
            tool: text("add"),
            ..Attribution::default()
        };
        let any = Selection::default;
        for (selection, expected) in [
            (any(), true),
            (Selection { callers: Some(vec![ann]), route: text("all/"), tool: text("add"), ..any() }, true),
            (Selection { callers: Some(Vec::new()), ..any() }, false),
            (Selection { route: text("/notes"), tool: text("list"), ..any() }, false),
            (Selection { replica: text("shop:3001"), ..any() }, false),
        ] {
            assert_eq!(selection.matches(&call, None), expected);
        }
    }
}
