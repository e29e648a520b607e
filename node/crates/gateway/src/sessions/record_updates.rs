//! Updates a session's record from its traffic: the log level, the subscriptions, and which tools may be called twice.

use super::responses::buffered_body;
use super::table::SessionTable;
use crate::backends::results::on_complete;
use crate::routed_request::RoutedRequest;
use proto::id::{Nonce, RouteId};
use proto::wire::{ON_RECORD_LEN_MAX, RequestKind};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, ToolEffect};
use ringway_metrics::Metrics;
use ringway_runtime::MutexExt;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

/// Longer URIs are not recorded, and so not resubscribed after a takeover.
const URI_LEN_MAX: usize = 4 * 1024;

/// Keeps the records of sessions up to date.
#[derive(Debug)]
pub(super) struct RecordUpdater {
    metrics: Arc<Metrics>,
    table: Arc<SessionTable>,
    /// The repeatable tools of each route, as last listed.
    repeatable: Mutex<HashMap<RouteId, Arc<BTreeSet<String>>>>,
    /// Those among them that only read.
    read_only: Mutex<HashMap<RouteId, BTreeSet<String>>>,
}

impl RecordUpdater {
    pub(super) fn new(metrics: &Arc<Metrics>, table: &Arc<SessionTable>) -> Arc<Self> {
        Arc::new(Self {
            metrics: metrics.clone(),
            table: table.clone(),
            repeatable: Mutex::default(),
            read_only: Mutex::default(),
        })
    }

    pub(super) fn retain_routes(&self, keep: impl Fn(RouteId) -> bool) {
        self.repeatable.locked().retain(|route, _| keep(*route));
        self.read_only.locked().retain(|route, _| keep(*route));
    }

    /// Updates the session's record from a response.
    pub(super) fn observe(
        self: &Arc<Self>,
        request: &RoutedRequest,
        nonce: Nonce,
        response: Response,
    ) -> Response {
        let RequestBody::Buffered(body) = &request.body else { return response };
        if !response.status().is_success() {
            return response;
        }
        match request.kind {
            RequestKind::NotRepeatable
            | RequestKind::Repeatable
            | RequestKind::Resumes
            | RequestKind::Listens => response,
            RequestKind::SetsLevel => {
                let level = mcp::requested_log_level(body).map(Arc::from);
                self.table.change(nonce, |record| record.log_level = level);
                response
            }
            RequestKind::Subscribes => {
                let uri = mcp::resource_uri(body).map(Arc::from);
                self.table.change(nonce, |record| {
                    let len: usize = record.subscriptions.iter().map(|uri| uri.len()).sum();
                    if len < ON_RECORD_LEN_MAX / 2 {
                        record.subscriptions.extend(uri.filter(|uri: &Arc<str>| uri.len() < URI_LEN_MAX));
                    }
                });
                response
            }
            RequestKind::Unsubscribes => {
                let uri = mcp::resource_uri(body).unwrap_or_default();
                self.table.change(nonce, |record| record.subscriptions.retain(|known| **known != *uri));
                response
            }
            RequestKind::ListsTools => {
                // Not at the opening, so that a session without an agent behind it needs no further copy of its record.
                self.table.publish_unused(nonce);
                let (updater, route) = (self.clone(), request.route.clone());
                on_complete(response, move |body, is_event_stream| {
                    let listed = mcp::tool_effects(body, is_event_stream);
                    for tool in listed.keys() {
                        updater.metrics.tool_calls.register(&route.path, tool);
                    }
                    if !listed.is_empty() && route.trust_annotations {
                        updater.record_tools(nonce, &listed);
                    }
                })
            }
        }
    }

    fn record_tools(&self, nonce: Nonce, listed: &BTreeMap<String, ToolEffect>) {
        let Some(record) = self.table.record(nonce) else { return };
        let mut names: BTreeSet<String> = (*record.repeatable).clone();
        for (name, effect) in listed {
            if *effect != ToolEffect::Unknown {
                names.insert(name.clone())
            } else {
                names.remove(name)
            };
        }

        if names.iter().map(String::len).sum::<usize>() > ON_RECORD_LEN_MAX {
            return; // too many for a record
        }
        // Sessions of one route mostly list the same tools, so they share one set.
        let mut routes = self.repeatable.locked();
        let shared = routes.entry(record.birth.route).or_default();
        if **shared != names {
            *shared = Arc::new(names);
        }
        let names = shared.clone();
        drop(routes);
        self.record_read_only(record.birth.route, &names, listed);
        self.table.change(nonce, |record| record.repeatable = names);
    }

    fn record_read_only(
        &self,
        route: RouteId,
        repeatable: &BTreeSet<String>,
        listed: &BTreeMap<String, ToolEffect>,
    ) {
        let mut routes = self.read_only.locked();
        let known = routes.entry(route).or_default();
        known.retain(|name| repeatable.contains(name) && !listed.contains_key(name));
        let read_only = listed.iter().filter(|(_, effect)| **effect == ToolEffect::ReadOnly);
        known.extend(read_only.map(|(name, _)| name.clone()));
    }

    /// Returns whether a request calls a tool that only reads. The session's own list must agree that the tool is safe.
    pub(super) fn only_reads(&self, request: &RoutedRequest, nonce: Nonce) -> bool {
        let Some(record) = self.table.record(nonce).filter(|record| !record.repeatable.is_empty()) else {
            return false;
        };
        let Some(tool) = mcp::called_tool(buffered_body(request)) else { return false };
        record.repeatable.contains(&tool)
            && self.read_only.locked().get(&record.birth.route).is_some_and(|tools| tools.contains(&tool))
    }

    /// Returns whether a request is safe to run again after a copy may have run.
    pub(super) fn may_run_again(&self, request: &RoutedRequest, nonce: Nonce) -> bool {
        let RequestBody::Buffered(body) = &request.body else { return false };
        if request.kind != RequestKind::NotRepeatable {
            return true;
        }
        let (Some(record), Some(tool)) = (self.table.record(nonce), mcp::called_tool(body)) else {
            return false;
        };
        record.repeatable.contains(&tool)
    }
}
