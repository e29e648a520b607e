//! Sends a request to a member, and passes the member's notifications on to that request's client.

use super::request_state;
use crate::context::Outgoing;
use crate::member::Mount;
use crate::member_ids;
use crate::reply::{Failure, Messages};
use crate::task_ids;
use hyper::StatusCode;
use ringway_mcp::{Kind, Message, edit};
use ringway_runtime::MutexExt;
use std::sync::Mutex;
use tokio::sync::mpsc;

/// Carries notifications and the HTTP status from a member to the client of one request.
pub(crate) struct Exchange {
    notifications: mpsc::Sender<Message>,
    /// The status of the latest response of a member.
    pub(super) status: Mutex<StatusCode>,
}

impl Exchange {
    pub(super) fn new(notifications: mpsc::Sender<Message>) -> Self {
        Self { notifications, status: Mutex::default() }
    }

    pub(super) async fn notify(&self, json: Message) {
        let _ = self.notifications.send(json).await;
    }

    /// Returns the member's response. Dropping the future cancels the request.
    pub(crate) async fn request(&self, mount: &Mount, request: &Outgoing) -> Result<Message, Failure> {
        let member = &mount.member;
        let response = member.post(None, request).await;
        *self.status.locked() = response.status();
        if !response.status().is_success() {
            return member.read_response(None, request, response).await;
        }

        let mut messages = Messages::new(response);
        while let Some(json) = messages.next().await {
            let Ok(json) = Message::parse(json) else { continue };
            if json.responds_to(&request.json) {
                messages.discard(&member.context);
                return Ok(request_state::wrap(json, &member.path));
            }
            if let Kind::Notification(_) = json.kind() {
                self.notify(for_client(mount, json)).await;
            }
        }
        Err(messages.error.and_then(Failure::if_final).unwrap_or_else(Failure::unanswered))
    }
}

/// Rewrites the task id or event name in a member's notification to the form that the client knows.
pub(super) fn for_client(mount: &Mount, json: Message) -> Message {
    let method = json.method_name();
    if method.starts_with("notifications/tasks") {
        member_ids::wrap(json, task_ids::IN_PARAMS, &mount.member.path)
    } else if method.starts_with("notifications/events/") {
        edit::prepend(json, &["params", "name"], &mount.prefix)
    } else {
        json
    }
}
