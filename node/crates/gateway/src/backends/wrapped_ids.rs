//! Seals the task ids and request states that upstreams return to modern requests. Only one replica knows such an id,
//! so the seal names this node and that replica. Ids are unsealed when clients send them back.

use super::proxy::Proxy;
use super::rewrite::rewrite_messages;
use super::sidecar_work::is_sidecar;
use crate::routed_request::{Affinity, RoutedRequest, StatePin as PinnedTo};
use bytes::Bytes;
use hyper::header;
use proto::id::{NodeRef, Principal, RouteId, UpstreamTag, WrapKind, WrappedValue};
use proto::wire::{Reason, Refusal};
use ringway_cluster::Cluster;
use ringway_config::Route;
use ringway_http::budget::yield_if_large;
use ringway_http::cookies::Cookies;
use ringway_http::headers::Headers;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::modern::{ExpectedIds, IdSpan, RequestIds};
use ringway_mcp::open_work::ForeignWork;
use ringway_mcp::work::may_have_task_id_or_request_state;
use ringway_mcp::{self as mcp, modern, sole_message};
use ringway_upstream::Replica;
use std::collections::HashMap;
use std::sync::Arc;

/// Longer task ids are not wrapped, as they might not fit in a header: 1,024 * 4/3 + 71 bytes are a third of the 4 KiB
/// that strict servers allow. SDKs use UUIDs.
const TASK_LEN_MAX: usize = 1_024;
/// Size limit of the cookies in an id. With the longest task id, the header stays below 3 KiB.
const COOKIES_LEN_MAX: usize = 1_024;

impl Proxy {
    /// Returns whether this node has a replica with `tag` on `route`.
    pub(crate) fn has_upstream(&self, route: &Route, tag: UpstreamTag) -> bool {
        self.backends.backend(route).replicas.by_tag(tag).is_some()
    }

    /// Unwraps the request's ids and forwards it to the replica that issued them.
    pub(super) async fn forward_pinned(
        &self,
        request: &RoutedRequest,
        pin: &PinnedTo,
    ) -> Result<(Arc<Replica>, Response), Refusal> {
        let replica = self.backends.backend(&request.route).replicas.by_tag(pin.upstream);
        let replica = replica.ok_or(Refusal::not_run(Reason::NoUpstream))?;
        let unwrapped = self.unwrap_request(request, pin);
        self.send_with_failover(&unwrapped, vec![replica]).await
    }

    fn unwrap_request(&self, request: &RoutedRequest, pin: &PinnedTo) -> RoutedRequest {
        let mut headers = request.headers.clone_to_extend();
        cookies_from_wrapped_id(request).add_to_request(&mut headers);
        self.unwrap_name(&mut headers, request, pin.upstream);
        let body = match &request.body {
            RequestBody::Buffered(body) => {
                let unsealed =
                    pin.ids.iter().map(|(span, unsealed)| (span.range.clone(), unsealed.value.clone()));
                modern::splice(body, unsealed).map_or_else(|| body.clone(), Bytes::from)
            }
            RequestBody::Streaming(_) => Bytes::new(), // never for an MCP message
        };
        // Keep the affinity key, which selects the caller's child process.
        let affinity = pin.key.map_or(Affinity::Anyone, Affinity::Key);
        request.derive(affinity, request.target.clone(), headers, body)
    }

    /// Unwraps the header independently of the body: if they disagree, the upstream must notice.
    fn unwrap_name(&self, headers: &mut Headers, request: &RoutedRequest, upstream: UpstreamTag) {
        let Some(name) = headers.get(modern::NAME).map(modern::decode_header) else { return };
        let Ok(name) = std::str::from_utf8(&name) else { return };
        let principal = request.caller.principal();
        let wrapped =
            self.cluster.seal_keys().open_wrapped(WrapKind::Task, request.route.id, principal, name);
        if let Some(wrapped) = wrapped.filter(|wrapped| wrapped.upstream == upstream) {
            headers.insert(modern::NAME, modern::encode_value(&wrapped.value));
        }
    }

    /// Wraps the ids of tasks and states in an upstream's response to a modern request.
    pub(super) async fn wrap_response(
        &self,
        request: &RoutedRequest,
        replica: &Replica,
        mut response: Response,
    ) -> Result<Response, Refusal> {
        let RequestBody::Buffered(body) = &request.body else { return Ok(response) };
        if !mcp::is_modern(&request.headers) || mcp::is_compressed(response.headers()) {
            return Ok(response);
        }

        // Few responses have ids. Only a pinned request can get an error that must be rewritten.
        let is_pinned = matches!(request.affinity, Affinity::Pinned(_));
        let is_tracked = is_sidecar(replica, &self.cluster) && replica.remote_node().is_none();
        if !is_pinned && !is_tracked && is_complete_without_ids(&mut response) {
            return Ok(response);
        }

        yield_if_large(body.len()).await;
        let request_ids = RequestIds::read(body);
        if request_ids.expected == ExpectedIds::Nothing {
            return Ok(response);
        }

        let cookies = self.cookies_for_ids(request, replica, response.headers());
        let mut wrapper = IdWrapper::new(&self.cluster, request, replica.tag(), request_ids, cookies);
        if let Some(tag) = replica.remote_node() {
            wrapper.opener =
                self.cluster.topology().view.by_tag(tag).map_or(wrapper.opener, |info| info.node);
        }
        // A validly sealed id proves that the task or state existed. A new process still gets the request, since it may
        // have persisted that work.
        wrapper.may_be_lost = response.extensions_mut().remove::<ForeignWork>().is_some() && is_pinned;

        let may_change = |text: &[u8]| is_pinned || may_have_task_id_or_request_state(text);
        let rewrite = move |message: &[u8]| wrapper.rewrite(message);
        let response = rewrite_messages(response, request.route.body_len_max, may_change, rewrite).await?;
        if !is_tracked {
            return Ok(response);
        }

        // Wrapped ids are unique, so all sidecars share one tracker.
        let is_replacement =
            matches!(&request.affinity, Affinity::Pinned(pin) if pin.opener != self.cluster.me());
        Box::pin(self.backends.sidecar_work.track(request, response, is_replacement)).await
    }

    /// Returns the cookies that route back to the server that sent `response`.
    fn cookies_for_ids(&self, request: &RoutedRequest, replica: &Replica, response: &Headers) -> Vec<String> {
        let mut cookies = cookies_from_wrapped_id(request);
        if response.contains_key(header::SET_COOKIE) {
            replica.update_cookies(&mut cookies, response);
        }

        if cookies.is_empty() {
            return Vec::new();
        }

        let lines = cookies.to_lines();
        if lines.iter().map(String::len).sum::<usize>() > COOKIES_LEN_MAX {
            replica.diagnose(
                "its cookies exceed the 1 KiB that a task id or request state can carry",
                "if a balancer needs them, shorten them or use a name with one address per replica",
            );
            return Vec::new();
        }
        lines
    }
}

fn is_complete_without_ids(response: &mut Response) -> bool {
    match sole_message::peek(response) {
        Some(message) => !message.may_name_work(),
        None => response.body().as_full().is_some_and(|body| !may_have_task_id_or_request_state(body)),
    }
}

/// Returns the cookies in the first wrapped id of a request.
fn cookies_from_wrapped_id(request: &RoutedRequest) -> Cookies {
    let Affinity::Pinned(pin) = &request.affinity else { return Cookies::default() };
    Cookies::from_lines(pin.ids.iter().take(1).flat_map(|(_, wrapped)| &wrapped.cookies))
}

/// Wraps the ids in one response.
struct IdWrapper {
    cluster: Arc<Cluster>,
    opener: NodeRef,
    upstream: UpstreamTag,
    cookies: Vec<String>,
    route: RouteId,
    /// The caller that the ids are sealed for.
    principal: Principal,
    expected: ExpectedIds,
    /// Maps the request's task ids from the upstream's form to the client's.
    request_ids: HashMap<String, String>,
    /// Whether a rejection of the request means that its task or state was lost with a child process.
    may_be_lost: bool,
}

impl IdWrapper {
    fn new(
        cluster: &Arc<Cluster>,
        request: &RoutedRequest,
        tag: UpstreamTag,
        request_ids: RequestIds,
        cookies: Vec<String>,
    ) -> Self {
        let principal = request.caller.principal();
        let to_id_pair = |IdSpan { kind, text, .. }: IdSpan| {
            let wrapped = cluster.seal_keys().open_wrapped(kind, request.route.id, principal, &text);
            let upstream_id = wrapped.filter(|wrapped| wrapped.upstream == tag).map(|wrapped| wrapped.value);
            (kind == WrapKind::Task).then(|| (upstream_id.unwrap_or_else(|| text.clone()), text))
        };

        Self {
            cluster: cluster.clone(),
            opener: cluster.me(),
            upstream: tag,
            cookies,
            route: request.route.id,
            principal,
            expected: request_ids.expected,
            request_ids: request_ids.spans.into_iter().filter_map(to_id_pair).collect(),
            may_be_lost: false,
        }
    }

    /// Returns the message with wrapped ids, or `None` if it is unchanged.
    fn rewrite(&self, message: &[u8]) -> Option<Vec<u8>> {
        if self.may_be_lost
            && let Some(error) = mcp::work::lost_work_error(message)
        {
            return Some(error.to_vec());
        }
        modern::with_rewritten_ids(message, self.expected, |kind, upstream_id| {
            self.wrap_id(kind, upstream_id)
        })
    }

    fn wrap_id(&self, kind: WrapKind, upstream_id: &str) -> Option<String> {
        if kind == WrapKind::Task {
            // A client gets its task back under the id that it used in the request.
            if let Some(client_id) = self.request_ids.get(upstream_id) {
                return (client_id != upstream_id).then(|| client_id.clone());
            }
            if upstream_id.len() > TASK_LEN_MAX {
                return None;
            }
        }

        let wrapped = WrappedValue {
            opener: self.opener,
            upstream: self.upstream,
            value: upstream_id.to_owned(),
            cookies: self.cookies.clone(),
        };
        Some(self.cluster.seal_keys().wrap(kind, self.route, self.principal, &wrapped))
    }
}
