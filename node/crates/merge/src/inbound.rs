//! Passes a member's requests and notifications on to the client, and answers the member's pings.

use crate::context::Outgoing;
use crate::list_items::ListKind;
use crate::member::Member;
use crate::timers::BLOCKING_MESSAGE_WAIT;
use crate::{marks, member_ids, task_ids};
use proto::wire::MemberSession;
use ringway_mcp::{Kind, Message, Method, NotificationTarget, edit};
use ringway_runtime::MutexExt;
use tokio::time::timeout;

impl Member {
    /// Handles a message that the member has sent in `session`.
    ///
    /// The merger is the member's client, and answers its pings: the real client may have no stream open. The response
    /// bypasses the outbox, which is not served during the handshake and marks the member as used.
    pub(crate) async fn receive(&self, session: Option<&MemberSession>, json: Message) {
        if json.method() != Method::Ping || !matches!(json.kind(), Kind::Request { .. }) {
            return self.pass_to_client(json).await;
        }
        let pong =
            Outgoing { json: Message::result(json.id(), "{}"), headers: self.context.latest_headers() };
        let _ = timeout(BLOCKING_MESSAGE_WAIT, Box::pin(self.post(session, &pong))).await;
    }

    /// Sends a member's message to the client, with ids that are unique across members.
    async fn pass_to_client(&self, json: Message) {
        let mut json = self.client_tasks.for_client(json, &self.path);
        let method = json.method();
        let wrapped: &[&[&str]] = match json.kind() {
            Kind::Request { .. } => {
                self.startup.send_modify(|startup| startup.wants_roots |= method == Method::ListRoots);
                &[edit::ID, edit::REQUEST_TOKEN]
            }
            Kind::Notification(NotificationTarget::Cancelled(_)) => &[edit::CANCELLED_ID],
            Kind::Notification(NotificationTarget::Progress(token))
                if self.context.member_by_token.belongs_to_other(token, &self.path) =>
            {
                return;
            }
            Kind::Notification(_) if method == Method::Log => {
                // Add the member's name to Ringway's own warnings from the member's route, which only say "this
                // session".
                if json.raw(&["params", "logger"]) == Some(r#""ringway""#) {
                    json = edit::prepend(json, &["params", "data"], &format!("Member {}: ", self.path));
                }
                &[]
            }
            Kind::Notification(_) if method == Method::TaskStatus => &[task_ids::IN_PARAMS],
            Kind::Notification(_) if method == Method::ResourceUpdated => {
                return self.pass_update(json).await;
            }
            Kind::Notification(_) => {
                self.invalidate(method);
                &[]
            }
            // Drop unexpected responses, which the client could mistake for the response to another member's call.
            Kind::Response { .. } => return,
        };

        for path in wrapped {
            json = member_ids::wrap(json, path, &self.path);
        }
        self.context.send(json).await;
    }

    async fn pass_update(&self, json: Message) {
        let uri = edit::string_at(&json, edit::URI).unwrap_or_default();
        let is_foreign = self.context.pinned_member(&uri).is_some_and(|owner| owner != self.path);
        let updates = updates_for_client(&json, self.subscriptions.locked().iter(), &self.path, is_foreign);
        for json in updates {
            self.context.send(json).await;
        }
    }

    /// Marks the lists as stale whose change the notification `method` announces.
    pub(crate) fn invalidate(&self, method: Method) {
        for kind in ListKind::changed_by(method) {
            if self.startup.borrow().is_used {
                self.mark_shared_list_stale(kind, None);
            }
            self.list(kind).send_modify(|cache| {
                cache.is_stale = true;
                cache.changes += 1;
            });
        }
    }

    /// Announces a change of all lists that belong to `capabilities`.
    pub(crate) async fn announce_lists(&self, capabilities: u32) {
        for kind in [ListKind::Tools, ListKind::Prompts, ListKind::Resources] {
            if capabilities & kind.capability() != 0 {
                self.pass_to_client(Message::notification(kind.change_notification(), "{}")).await;
            }
        }
    }
}

/// Rewrites the URI of a resource update to the form, marked or unmarked, in which the client subscribed to the
/// resource or its closest parent. `is_foreign` means that the client knows the unmarked URI as another member's.
pub(crate) fn updates_for_client<'a>(
    json: &Message,
    subscriptions: impl Iterator<Item = &'a String>,
    member: &str,
    is_foreign: bool,
) -> Vec<Message> {
    if is_foreign {
        return vec![marks::add_at(json.clone(), edit::URI, member)];
    }
    let uri = edit::string_at(json, edit::URI).unwrap_or_default();

    // The length of the longest matching subscription, without and with a mark.
    let mut plain_fit = None;
    let mut marked_fit = None;
    for subscription in subscriptions {
        let own_uri = marks::own_uri(subscription);
        if ringway_mcp::subscription_covers(own_uri, &uri) {
            let fit = if own_uri == subscription { &mut plain_fit } else { &mut marked_fit };
            *fit = Some(own_uri.len()).max(*fit);
        }
    }

    let mut updates = Vec::new();
    if marked_fit.is_some() && marked_fit >= plain_fit {
        updates.push(marks::add_at(json.clone(), edit::URI, member));
    }

    if plain_fit >= marked_fit {
        updates.push(json.clone());
    }
    updates
}
