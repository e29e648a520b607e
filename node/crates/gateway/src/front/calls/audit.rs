//! Writes the audit line of a call (docs/operations.md#audit-trail).

use super::outcomes::TrackedCall;
use crate::failures::FailureReason;
use bytes::Bytes;
use hyper::StatusCode;
use ring::digest::{SHA256, digest};
use ringway_auth::caller::CallerIdentity;
use ringway_config::{Route, redacted};
use ringway_http::budget::BUDGET;
use ringway_http::headers::{HOPS, Headers, NODE};
use ringway_log::{AuditLine, AuditTrail, RequestContext, request_context};
use ringway_mcp::{self as mcp, CallKind, ParsedCall, ResponseOutcome};
use ringway_metrics::CallOutcome;
use ringway_traces::trace_id;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Larger arguments are omitted from the audit line.
const ARGUMENTS_LEN_MAX: usize = 64 * 1024;
/// Deeper arguments are left out: common JSON parsers would reject the whole line from 128 levels on.
const ARGUMENTS_DEPTH_MAX: usize = 100;
/// Longer URIs and caller names are truncated.
const NAME_LEN_MAX: usize = 1_024;
/// Sealed task ids, which give access to a task without a session, are longer than this.
const PLAIN_TASK_LEN_MAX: usize = 64;
/// nginx's status for a client that left before the response.
const CLIENT_CLOSED: u16 = 499;

/// The fields shared by the audit lines of one request.
pub(in crate::front) struct RequestAudit {
    trail: AuditTrail,
    context: Option<Arc<RequestContext>>,
    identity: Option<Arc<CallerIdentity>>,
    trace: Option<String>,
    /// The merged route through which the call came.
    via: Option<String>,
    request_len: usize,
    /// The recorded arguments, by their offset in the request. They are copies, so that the request can be released.
    arguments: BTreeMap<usize, Bytes>,
    pub(super) response_len: u64,
    /// The node that responded, and whether the request was forwarded to it.
    owner: Option<(String, bool)>,
}

impl RequestAudit {
    pub(in crate::front) fn new(
        trail: &AuditTrail,
        identity: Option<Arc<CallerIdentity>>,
        headers: &Headers,
        request: &[u8],
        route: &Route,
        calls: &[ParsedCall],
    ) -> Box<Self> {
        Box::new(Self {
            trail: trail.clone(),
            context: request_context::current(),
            identity,
            trace: trace_id(headers),
            via: None,
            request_len: request.len(),
            arguments: if route.audits_arguments { copy_arguments(request, calls) } else { BTreeMap::new() },
            response_len: 0,
            owner: None,
        })
    }

    pub(in crate::front) fn via(mut self: Box<Self>, merged: Option<&Route>) -> Box<Self> {
        self.via = merged.map(|route| route.path.clone());
        self
    }

    pub(super) fn read_head(&mut self, headers: &Headers) {
        let node = headers.get(NODE).and_then(|name| name.to_str().ok());
        let was_forwarded = headers.get(HOPS).is_some_and(|hops| hops == "1");
        self.owner = node.map(|name| (name.to_owned(), was_forwarded));
    }

    pub(super) fn write(
        &self,
        route: &Route,
        call: &TrackedCall,
        outcome: CallOutcome,
        reason: Option<FailureReason>,
        status: Option<StatusCode>,
        took: Duration,
    ) {
        let TrackedCall { parsed, outcome: ended, task, .. } = call;
        let mut line = AuditLine::new(SystemTime::now());
        line.text("method", parsed.kind.method());
        let mut task = task.as_deref().map(task_label);
        match parsed.kind {
            // A URI's query counts as arguments, and is omitted like them.
            CallKind::Resource if !route.audits_arguments => {
                line.text("name", truncate_name(&redacted(&parsed.name)))
            }
            CallKind::Tool | CallKind::Prompt | CallKind::Resource => {
                line.text("name", truncate_name(&parsed.name))
            }
            CallKind::TaskResult | CallKind::TaskStatus | CallKind::TaskCancel => {
                line.text("name", task.insert(task_label(&parsed.name)));
            }
        }

        if parsed.is_ambiguous {
            line.json("ambiguous", "true");
        }
        line.text("outcome", outcome.as_str());
        if let Some(reason) = reason {
            line.text("reason", reason.word());
        }
        if let Some(task) = &task {
            line.text("task", task);
        }
        if let Some(ResponseOutcome::Error(Some(code))) = ended {
            line.number("code", *code);
        }
        line.number("status", status.map_or(CLIENT_CLOSED, u16::from));
        line.number("us", u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
        self.add_request_fields(route, &mut line);
        if route.audits_arguments {
            line.json("arguments", self.arguments(parsed).unwrap_or("null"));
        }
        self.trail.write(line);
    }

    /// Adds the request's caller, route, node and sizes to `line`.
    fn add_request_fields(&self, route: &Route, line: &mut AuditLine) {
        if let Some(identity) = &self.identity {
            if let Some(issuer) = &identity.issuer {
                line.text("issuer", issuer);
            }
            line.text("caller", truncate_name(identity.alias().map_or(&*identity.name, |alias| &alias.text)));
            if identity.alias().is_some() {
                line.text("subject", truncate_name(&identity.name));
            }
        }

        line.text("route", &route.path);
        if let Some(merged) = &self.via {
            line.text("via", merged);
        }
        if let Some(context) = &self.context {
            context.add_to_audit_line(line);
        }

        if let Some((node, was_forwarded)) = &self.owner {
            line.text("node", node);
            line.number("hops", u8::from(*was_forwarded));
        }
        if let Some(trace) = &self.trace {
            line.text("trace", trace);
        }
        line.number("request_bytes", self.request_len);
        line.number("response_bytes", self.response_len);
    }

    fn arguments(&self, parsed: &ParsedCall) -> Option<&str> {
        std::str::from_utf8(self.arguments.get(&parsed.arguments.as_ref()?.start)?).ok()
    }
}

fn copy_arguments(request: &[u8], calls: &[ParsedCall]) -> BTreeMap<usize, Bytes> {
    let mut copies = BTreeMap::new();
    for range in calls.iter().filter_map(|parsed| parsed.arguments.as_ref()) {
        let json = &request[range.clone()];
        if json.len() <= ARGUMENTS_LEN_MAX && !mcp::is_deeper_than(json, ARGUMENTS_DEPTH_MAX) {
            let copy = mcp::to_single_line(Bytes::copy_from_slice(json));
            // Only a batch can have enough arguments to matter to the budget.
            copies.insert(range.start, if calls.len() > 1 { BUDGET.count_copy(copy) } else { copy });
        }
    }
    copies
}

/// Returns the label that links a task's audit lines: its id, or a digest of a sealed id.
fn task_label(id: &str) -> String {
    if id.len() <= PLAIN_TASK_LEN_MAX {
        return id.to_owned();
    }
    data_encoding::HEXLOWER.encode(&digest(&SHA256, id.as_bytes()).as_ref()[..16])
}

fn truncate_name(name: &str) -> &str {
    if name.len() <= NAME_LEN_MAX {
        return name;
    }
    name.char_indices().nth(NAME_LEN_MAX).map_or(name, |(end, _)| &name[..end])
}
