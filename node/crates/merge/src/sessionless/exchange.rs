//! Sends a request to a member, and passes the member's notifications on to that request's client.

use super::request_state;
use crate::context::Message;
use crate::json;
use crate::member::Mount;
use crate::reply::{Failure, Messages};
use crate::task_ids;
use bytes::Bytes;
use hyper::StatusCode;
use ringway_mcp::{Id, Json, Rpc};
use ringway_runtime::MutexExt;
use std::sync::Mutex;
use tokio::sync::mpsc;

/// Carries notifications and the HTTP status from a member to the client of one request.
pub(crate) struct Exchange {
    notifications: mpsc::Sender<Bytes>,
    /// The status of the latest response of a member.
    pub(super) status: Mutex<StatusCode>,
}

impl Exchange {
    pub(super) fn new(notifications: mpsc::Sender<Bytes>) -> Self {
        Self { notifications, status: Mutex::default() }
    }

    pub(super) async fn notify(&self, json: Bytes) {
        let _ = self.notifications.send(json).await;
    }

    /// Returns the member's response. Dropping the future cancels the request.
    pub(crate) async fn request(&self, mount: &Mount, request: &Message) -> Result<Bytes, Failure> {
        let Ok(Rpc::Request { id, .. }) = Rpc::read(Json::valid(&request.json)) else {
            return Err(Failure::unanswered());
        };
        let member = &mount.member;
        let response = member.post(None, request).await;
        *self.status.locked() = response.status();
        if !response.status().is_success() {
            return member.read_response(None, request, response).await;
        }

        let mut messages = Messages::new(response);
        while let Some(json) = messages.next().await {
            match Rpc::read(Json::valid(&json)) {
                Ok(Rpc::Response { id: other }) if Id::from_raw(other) == Id::from_raw(id) => {
                    messages.discard(&member.context);
                    return Ok(request_state::wrap(json, &member.path));
                }
                Ok(Rpc::Notification { method, .. }) => {
                    self.notify(for_client(mount, &method, json.clone())).await
                }
                Ok(Rpc::Request { .. } | Rpc::Response { .. }) | Err(_) => {}
            }
        }
        Err(if messages.is_too_large { Failure::too_large() } else { Failure::unanswered() })
    }
}

/// Rewrites the task id or event name in a member's notification to the form that the client knows.
pub(super) fn for_client(mount: &Mount, method: &str, json: Bytes) -> Bytes {
    if method.starts_with("notifications/tasks") {
        json::wrap(json, task_ids::IN_PARAMS, &mount.member.path)
    } else if method.starts_with("notifications/events/") {
        json::prepend(json, &["params", "name"], &mount.prefix)
    } else {
        json
    }
}
