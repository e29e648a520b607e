//! Validates a request, and dispatches it by its method.

use super::envelope::VERSION;
use super::exchange::Exchange;
use super::listen::ListenOutcome;
use super::request::Request;
use super::response::{self, Output, Start};
use super::session_mode::SessionMode;
use super::view::CallerView;
use crate::context::Outgoing;
use crate::gateway::Client;
use crate::list_items::ListKind;
use crate::reply::{ErrorResponse, has_reason};
use bytes::Bytes;
use hyper::StatusCode;
use proto::wire::Reason;
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_mcp::modern::{MirroredParams, has_required_meta, header_mismatch};
use ringway_mcp::{self as mcp, FIRST_MODERN_REVISION, Kind, Message, Method, edit};
use ringway_runtime::MutexExt;
use ringway_runtime::{BoxFuture, boxed};
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::mpsc;

/// Notifications queued for the client before members have to wait.
const OUTPUT_LEN: usize = 16;

/// Serves a POST of 2026-07-28. Returns `None` if the client has to open a session. Dropping the future or the
/// response cancels the request.
pub fn serve_sessionless(
    client: Client,
    headers: Arc<Headers>,
    json: &Bytes,
) -> BoxFuture<'_, Option<Response>> {
    boxed(async move {
        if client.route.sessionless == Some(false) {
            return None;
        }
        let json = &Message::parse(json.clone()).ok()?;
        let Kind::Request { id, .. } = json.kind() else {
            // Accept and drop notifications: 2026-07-28 has none that a member needs.
            return Some(mcp::empty_response(StatusCode::ACCEPTED));
        };

        if let Err(error) = validate(&headers, json) {
            return Some(response::json(error, StatusCode::BAD_REQUEST));
        }
        let message = Outgoing { json: json.clone(), headers };
        let view = CallerView::get(&client, &message).await;
        if json.method() == Method::Discover {
            let is_offered = view.offers_sessionless().await;
            return is_offered.then(|| response::json(view.describe(id), StatusCode::OK));
        }

        let (notifications, queued) = mpsc::channel(OUTPUT_LEN);
        let exchange = Arc::new(Exchange::new(notifications));
        let request = Arc::new(Request::new(view.clone(), message, exchange.clone()));
        let serving = Box::pin(dispatch(request.clone()));
        match Output::new(serving, queued).start().await {
            Start::Stream(response) => Some(response),
            Start::Response(_) if view.all_members_have_mode(SessionMode::NeedsSession) => None,
            Start::Response(json) => {
                let refusal = request.call.refusal(&json);
                Some(refusal.unwrap_or_else(|| response::json(json, *exchange.status.locked())))
            }
        }
    })
}

/// Checks the `_meta` and headers of a request. Members get rewritten headers, so they can't find a mismatch themselves.
fn validate(headers: &Headers, request: &Message) -> Result<(), ErrorResponse> {
    let error =
        |code, message: &str, data: Option<&Value>| Err(Message::error(request.id(), code, message, data));
    if !has_required_meta(request) {
        return error(mcp::INVALID_PARAMS, mcp::modern::MISSING_META, None);
    }

    if let Some(cause) = header_mismatch(headers, request, &MirroredParams::default()) {
        return error(mcp::HEADER_MISMATCH, &format!("Header mismatch: {cause}"), None);
    }
    let requested = edit::string_at(request, &["params", "_meta", VERSION]).unwrap_or_default();
    if requested != FIRST_MODERN_REVISION {
        let data = json!({ "supported": [FIRST_MODERN_REVISION], "requested": requested });
        return error(mcp::UNSUPPORTED_VERSION, "Unsupported protocol version", Some(&data));
    }
    Ok(())
}

/// Returns the response, or `None` if a stream ends without one.
#[expect(clippy::wildcard_enum_match_arm, reason = "no member gets other methods")]
async fn dispatch(request: Arc<Request>) -> Option<Message> {
    let served = match request.call.request.json.method() {
        Method::CallTool => request.call_by_name(ListKind::Tools).await,
        Method::GetPrompt => request.call_by_name(ListKind::Prompts).await,
        Method::ReadResource => request.read().await,
        Method::Complete => request.complete().await,
        Method::GetTask | Method::UpdateTask | Method::CancelTask => request.serve_task().await,
        Method::Listen => return Box::pin(listen(request)).await.err(),
        Method::ListEvents => request.list_events().await,
        Method::PollEvents | Method::SubscribeEvents | Method::UnsubscribeEvents => {
            request.forward_to_event().await
        }
        Method::StreamEvents => match request.forward_to_event().await {
            // The client reopens a stream that ends without a response.
            Err(error) if has_reason(&error, Reason::UpstreamBroke) => return None,
            served => served,
        },
        method => match ListKind::ALL.into_iter().find(|kind| kind.method() == method) {
            Some(kind) => request.list(kind).await,
            None => Err(request.call.error(mcp::METHOD_NOT_FOUND, "Method not found")),
        },
    };
    Some(served.unwrap_or_else(|error| error))
}

/// Runs a subscription, and renews it when a reload changes the members or their prefixes.
async fn listen(mut request: Arc<Request>) -> Result<(), ErrorResponse> {
    let mut is_renewal = false;
    loop {
        let client = request.view.context.client.clone();
        let reloaded = async {
            let mut reloads = client.gateway.watch_routes();
            reloads.mark_changed();
            while reloads.changed().await.is_ok() {
                let route = client.current_route();
                let members = route.members.iter().map(|member| (&member.route, &member.prefix));
                if !members.eq(request.view.mounts.iter().map(|mount| (&mount.member.path, &mount.prefix))) {
                    return route;
                }
            }
            std::future::pending().await
        };
        let route = tokio::select! {
            outcome = request.listen(is_renewal) => match outcome? {
                ListenOutcome::Ended => return Ok(()),
                ListenOutcome::NeedsRenewal => client.current_route(),
            },
            route = reloaded => route,
        };
        if !route.is_merged() {
            return Ok(());
        }
        let Request { call, exchange, .. } = &*request;
        let view = CallerView::get(&Client { route, ..client }, &call.request).await;
        request = Arc::new(Request::new(view, call.request.clone(), exchange.clone()));
        is_renewal = true;
    }
}
