//! Tells the list of problems why a route's servers are not up, and whether the route is served nonetheless.

use super::routes::Backends;
use futures_util::future::join_all;
use hyper::Method;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use proto::wire::{ReplicaReport, ReplicaState};
use ringway_config::Route;
use ringway_http::headers::Headers;
use ringway_http::payload::RequestBody;
use ringway_mcp::{self as mcp, Message};
use ringway_os::clock;
use ringway_upstream::{Replica, RetiredUpstream};

/// One server in a route's present configuration.
#[derive(Debug)]
pub struct ServerCondition {
    pub report: ReplicaReport,
    pub obstacle: Option<Obstacle>,
    /// Whether new sessions can use the server.
    pub serves: bool,
}

/// The reason that a server is not up.
#[derive(Debug)]
pub enum Obstacle {
    Retired(RetiredUpstream),
    /// The name does not resolve. Its last addresses, if any, stay in use while they respond.
    NameUnknown,
    /// The report has the error.
    Fault {
        remedy: Option<&'static str>,
    },
}

impl Backends {
    /// Leaves out the servers that remain only for their sessions.
    pub fn server_conditions(&self, route: &Route) -> Vec<ServerCondition> {
        let replicas = &self.backend(route).replicas;
        let condition = |replica: &Replica| {
            let report = self.report(route, replica);
            let obstacle = match report.state {
                ReplicaState::Up => None,
                ReplicaState::Retired => {
                    Some(replicas.retirement_of(replica).map_or(Obstacle::NameUnknown, Obstacle::Retired))
                }
                ReplicaState::Unreachable if replica.lacks_address() => Some(Obstacle::NameUnknown),
                ReplicaState::Failing | ReplicaState::Unreachable => {
                    Some(Obstacle::Fault { remedy: replica.remedy() })
                }
            };
            let serves = match obstacle {
                None => true,
                Some(Obstacle::NameUnknown) => replica.health(clock::now()) == ReplicaState::Up,
                Some(Obstacle::Retired(_) | Obstacle::Fault { .. }) => false,
            };
            ServerCondition { report, obstacle, serves }
        };
        replicas.current().iter().map(|replica| condition(replica)).collect()
    }

    /// Returns whether requests get past this node's own servers, and a server answers through another node.
    pub async fn is_served_remotely(&self, route: &Route) -> bool {
        let own = self.backend(route).rotated_from(0);
        let is_reached = own.iter().any(|replica| replica.health(clock::now()) != ReplicaState::Unreachable);
        if is_reached || !route.speaks_mcp() {
            return false;
        }
        // A peer also offers a server that it has not tried.
        let offered = self.remote_replicas(route, 0).await;
        join_all(offered.iter().map(|replica| answers_ping(route, replica))).await.contains(&true)
    }
}

/// A server may refuse a ping without a session, which is an answer too.
async fn answers_ping(route: &Route, replica: &Replica) -> bool {
    let Some((server, http)) = replica.upstream.server().zip(replica.http()) else { return false };
    let mut headers = Headers::default();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(ACCEPT, HeaderValue::from_static("application/json, text/event-stream"));
    let ping = RequestBody::Buffered(Message::request(1, mcp::Method::Ping, "{}").into_bytes());
    let target = server.url.target(&route.path, &route.path);
    let response = http.send_mcp(&target, Method::POST, headers, &ping).await;
    response.is_ok_and(|response| !response.status().is_server_error())
}
