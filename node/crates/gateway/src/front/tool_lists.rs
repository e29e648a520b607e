//! Hides tools from the lists that a caller receives, and notifies listening clients when a route's rules change.

use super::request::read::ParsedRequest;
use super::response::errors;
use super::response::events::BUFFERED_LEN_MAX;
use crate::body_errors::error_reason;
use crate::router::RouteError;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::Body;
use hyper::header::{self, HeaderValue};
use proto::wire::{Reason, Refusal, RequestKind};
use ringway_auth::caller::CallerIdentity;
use ringway_auth::tool_access::{Access, decide_access};
use ringway_config::{Endpoint, Route, ServedRoutes, ToolRule};
use ringway_http::body::{BodyError, full, with_prefix};
use ringway_http::budget::BUDGET;
use ringway_http::response::Response;
use ringway_mcp::{
    self as mcp, BodyFormat, Calls, EventAdapter, EventOverflow, EventStage, ListFilter, Summarizer,
    UnparsableList,
};
use ringway_metrics::{ANSWERED, Metrics};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::watch;

type Routes = watch::Sender<Arc<ServedRoutes>>;

/// The tools that the caller of one request may see.
pub(super) struct ToolView {
    route: Arc<Route>,
    identity: Option<Arc<CallerIdentity>>,
    calls: Calls,
    source: ResponseKind,
}

/// The kind of response being filtered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ResponseKind {
    /// The response to `tools/list`.
    List,
    /// The responses to a batch that contains `tools/list`.
    Batch,
    /// The response to another request. SDK servers send a list here if the request reuses the id of a running
    /// `tools/list`.
    Call,
    /// A GET stream, which may resume a call and carries all responses for HTTP+SSE clients.
    Stream,
    /// The notifications of `subscriptions/listen`.
    Subscription,
}

impl ResponseKind {
    /// Returns `None` if the response can't contain a list to filter or need a notification.
    pub(super) fn for_request(parsed: &ParsedRequest) -> Option<Self> {
        let ParsedRequest { request, calls, lists_tools, .. } = parsed;
        Some(if request.kind == RequestKind::Listens {
            Self::Subscription
        } else if request.method == Method::GET {
            Self::Stream
        } else if request.route.tools.is_none()
            || (calls.ids().is_empty() && !lists_tools)
            || request.endpoint() == Endpoint::Messages
        {
            return None;
        } else if !lists_tools {
            Self::Call
        } else if calls.ids().len() > 1 {
            Self::Batch
        } else {
            Self::List
        })
    }
}

/// Why a response can't be filtered.
#[derive(Debug, PartialEq)]
enum FilterError {
    TooLarge,
    Other(Reason),
}

impl From<Reason> for FilterError {
    fn from(reason: Reason) -> Self {
        Self::Other(reason)
    }
}

impl ToolView {
    pub(super) fn new(
        route: Arc<Route>,
        identity: Option<Arc<CallerIdentity>>,
        calls: Calls,
        source: ResponseKind,
    ) -> Self {
        Self { route, identity, calls, source }
    }

    /// Returns the filtered response, and its outcome label for the metrics.
    pub(super) async fn apply(
        self,
        response: Response,
        routes: &Routes,
        metrics: &Metrics,
    ) -> (Response, &'static str) {
        let calls = self.calls.clone();
        match self.filter_response(response, routes).await {
            Ok(response) => (response, ANSWERED),
            Err(FilterError::TooLarge) => errors::large_list(&calls),
            Err(FilterError::Other(reason)) => {
                errors::failure(&RouteError::Refused(Refusal::maybe_run(reason)), &calls, metrics)
            }
        }
    }

    async fn filter_response(self, mut response: Response, routes: &Routes) -> Result<Response, FilterError> {
        let mut is_list = matches!(self.source, ResponseKind::List | ResponseKind::Batch);
        let is_stream = mcp::is_event_stream(response.headers());
        if self.source == ResponseKind::Call && !is_stream {
            // The `rescue` stage has already joined the first 64 KiB into one frame.
            let (head, mut body) = response.into_parts();
            let first = body.frame().await.transpose().map_err(error_reason)?;
            let first = first.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
            is_list = mcp::is_tool_list_prefix(BodyFormat::Json, &first);
            let body = if body.is_end_stream() { full(first) } else { with_prefix(first, body) };
            response = Response::from_parts(head, body);
        }

        if !is_list && !is_stream {
            return Ok(response);
        }
        if mcp::is_compressed(response.headers()) {
            let may_have_list = self.source != ResponseKind::Call
                && self.route.tools.is_some()
                && response.status().is_success();
            return if may_have_list { Err(withhold("it is compressed").into()) } else { Ok(response) };
        }

        let headers = response.headers_mut();
        headers.remove(header::CONTENT_LENGTH);
        if is_list {
            headers.retain(|name| !matches!(name.as_str(), "etag" | "content-digest" | "repr-digest"));
            if self.is_private() {
                headers.insert(
                    header::CACHE_CONTROL,
                    HeaderValue::from_static("private, no-cache, no-transform"),
                );
            }
        }

        if is_stream {
            return Ok(
                response.map(|body| body.through(EventAdapter::new(ListStage::new(self, routes.clone()))))
            );
        }

        let (head, body) = response.into_parts();
        let json = mcp::collect_response(body).await.map_err(|error| {
            if error == BodyError::Response { FilterError::TooLarge } else { error_reason(error).into() }
        })?;
        let filtered = match self.filter(&json) {
            Ok(Some(filtered)) => BUDGET.count_copy(filtered.into()),
            Err(UnparsableList) if head.status.is_success() => {
                return Err(withhold("it is not JSON-RPC").into());
            }
            // An error page is forwarded: it may ask the client to log in.
            Ok(None) | Err(UnparsableList) => json,
        };
        Ok(Response::from_parts(head, full(filtered)))
    }

    fn is_private(&self) -> bool {
        self.route.tools.iter().flatten().any(ToolRule::is_conditional)
    }

    fn filter(&self, json: &[u8]) -> Result<Option<Vec<u8>>, UnparsableList> {
        let Some(rules) = &self.route.tools else { return Ok(None) };
        let is_visible =
            |tool: &str| matches!(decide_access(rules, self.identity.as_deref(), tool), Access::Granted(_));
        ListFilter {
            is_visible,
            is_private: self.is_private(),
            may_be_call: self.source != ResponseKind::List,
        }
        .apply(json)
    }

    /// Like [`Self::filter`], but replaces an unparsable event that may be a list.
    fn filter_event(&self, data: &[u8]) -> Option<Vec<u8>> {
        if self.source == ResponseKind::Call && !mcp::is_tool_list_prefix(BodyFormat::Json, data) {
            return None;
        }
        self.filter(data).unwrap_or_else(|UnparsableList| {
            memchr::memmem::find(data, b"tools")?;
            withhold("it is not JSON-RPC");
            Some(mcp::error_for_malformed(data).map(|error| error.to_vec()).unwrap_or_default())
        })
    }

    /// Returns whether an event that starts with these bytes must be filtered.
    fn may_be_list(&self, beginning: &[u8]) -> bool {
        if self.route.tools.is_none() {
            return false;
        }
        if self.source == ResponseKind::Call {
            return mcp::is_tool_list_prefix(BodyFormat::Events, beginning);
        }
        let mut summarizer = Summarizer::new(BodyFormat::Events);
        summarizer.feed(beginning, |_| {});
        self.source == ResponseKind::List || !summarizer.is_known_non_list()
    }
}

fn withhold(why: &str) -> Reason {
    tracing::warn!("withheld a server's response that may list hidden tools: {why}");
    Reason::UpstreamInvalid
}

/// Filters an event stream by the route's current rules.
struct ListStage {
    view: ToolView,
    routes: Routes,
    next_rules: Pin<Box<dyn Future<Output = Arc<Route>> + Send>>,
    /// The `params` of the notification for changed rules; `None` if this stream gets no such notification.
    notice_params: Option<String>,
    is_notice_pending: bool,
}

impl ListStage {
    fn new(view: ToolView, routes: Routes) -> Self {
        Self {
            next_rules: Box::pin(next_rules(routes.clone(), view.route.clone())),
            notice_params: (view.source == ResponseKind::Stream).then(|| "{}".to_owned()),
            is_notice_pending: false,
            view,
            routes,
        }
    }
}

impl EventStage for ListStage {
    const BUFFERED_LEN_MAX: usize = BUFFERED_LEN_MAX;

    fn rewrite(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        if self.view.source == ResponseKind::Subscription && self.notice_params.is_none() {
            self.notice_params = subscription_params(message);
        }
        self.view.filter_event(message)
    }

    fn must_read(&self, beginning: &[u8]) -> bool {
        self.view.may_be_list(beginning)
    }

    fn on_overflow(&mut self, overflow: EventOverflow) -> Result<Bytes, BodyError> {
        let ToolView { calls, source, .. } = &self.view;
        let error = match overflow {
            EventOverflow::TooLarge => {
                withhold("it is larger than 16 MiB");
                errors::large_list_body(calls)
            }
            EventOverflow::BudgetExceeded => {
                withhold("max_buffered_bytes is reached");
                mcp::budget_exceeded_error(calls, true)
            }
        };
        if *source == ResponseKind::List { Ok(mcp::format_event(&error)) } else { Err(BodyError::Response) }
    }

    fn poll_event(&mut self, cx: &mut Context<'_>, is_between_events: bool) -> Poll<Bytes> {
        while let Poll::Ready(route) = self.next_rules.as_mut().poll(cx) {
            self.next_rules = Box::pin(next_rules(self.routes.clone(), route.clone()));
            self.view.route = route;
            self.is_notice_pending = true;
        }
        match &self.notice_params {
            Some(params) if is_between_events && std::mem::take(&mut self.is_notice_pending) => {
                Poll::Ready(mcp::format_event(&mcp::Message::notification(mcp::Method::ToolsChanged, params)))
            }
            Some(_) | None => Poll::Pending,
        }
    }
}

/// Waits until the route's rules or `headers` differ from those of `current`, and returns the new route.
async fn next_rules(routes: Routes, current: Arc<Route>) -> Arc<Route> {
    let mut receiver = routes.subscribe();
    loop {
        let route = receiver.borrow_and_update().by_id(current.id).cloned();
        if let Some(route) = route.filter(|route| {
            route.tools != current.tools || configured_headers(route) != configured_headers(&current)
        }) {
            return route;
        }
        receiver.changed().await.expect("this function holds a sender");
    }
}

/// Another key or tenant may have other tools.
fn configured_headers(route: &Route) -> Option<&impl PartialEq> {
    Some(&route.upstreams.first()?.server()?.settings.headers)
}

/// Returns the `params` for notifications, if `message` acknowledges a subscription to tool list changes.
fn subscription_params(message: &[u8]) -> Option<String> {
    const ID: &str = "io.modelcontextprotocol/subscriptionId";
    mcp::value_at(message, &["params", "notifications", "toolsListChanged"])
        .filter(|json| *json == "true")?;
    let id = mcp::value_at(message, &["params", "_meta", ID])?;
    Some(format!(r#"{{"_meta":{{"{ID}":{id}}}}}"#))
}

#[cfg(test)]
mod tests;
