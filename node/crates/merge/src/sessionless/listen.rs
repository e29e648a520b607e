//! Serves `subscriptions/listen` with one subscription at each member. Each member receives only its own URIs and
//! tasks.

use super::exchange::for_client;
use super::request::Request;
use crate::challenge::{checks_client_token, is_denial};
use crate::context::Outgoing;
use crate::gateway::{CallerRejected, MemberEvent};
use crate::inbound::updates_for_client;
use crate::list_items::ListKind;
use crate::member::Mount;
use crate::reply::{ErrorResponse, Messages};
use crate::timers::{LISTEN_PAUSE_MAX, LISTEN_PAUSE_MIN};
use crate::{marks, member_ids};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use proto::wire::MemberSession;
use ringway_mcp::modern::SubscriptionMessage;
use ringway_mcp::modern::resubscribe::{self, Feed};
use ringway_mcp::{self as mcp, INVALID_PARAMS, Kind, Message, Method, NOT_SERVED, edit};
use ringway_runtime::Backoff;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const FILTER: &[&str] = &["params", "notifications"];
const URIS: &str = "resourceSubscriptions";
const TASKS: &str = "taskIds";
const LISTS: [(&str, ListKind); 3] = [
    ("toolsListChanged", ListKind::Tools),
    ("promptsListChanged", ListKind::Prompts),
    ("resourcesListChanged", ListKind::Resources),
];
/// Limit on the URIs and tasks of one subscription. Finding a URI's member may take a request.
const FILTER_ITEMS_MAX: usize = 1_000;

/// The part of a subscription that concerns one member. URIs and task ids are as the client names them.
struct MemberFilter<'a> {
    mount: &'a Mount,
    lists: Vec<(&'static str, ListKind)>,
    uris: Vec<String>,
    /// The client's and the member's id of each task.
    tasks: Vec<(String, Value)>,
}

/// A member's answer to a subscription.
enum Attempt {
    /// The stream, and the filter that the member has acknowledged.
    Accepted(Box<Messages>, Value),
    Unsupported,
    /// The client's own credentials are refused.
    Denied,
    Failed,
}

/// Why [`Request::listen`] has returned.
pub(super) enum ListenOutcome {
    /// The subscription can't go on, and the client has to listen again.
    Ended,
    /// The subscription has to be divided among the members anew.
    NeedsRenewal,
}

impl Request {
    /// Runs until the subscription ends. A renewal is not acknowledged again, and reports everything as changed.
    pub(super) async fn listen(&self, is_renewal: bool) -> Result<ListenOutcome, ErrorResponse> {
        let mut changes = self.view.changes.subscribe();
        self.view.mounts.iter().for_each(|mount| mount.member.expire_lists());
        let mut lists = LISTS.to_vec();
        lists.retain(|(key, _)| self.call.request.json.raw(&[FILTER, &[key]].concat()) == Some("true"));

        let (mut parts, unplaced) = self.split(&lists).await?;
        let attempts = join_all(
            parts.iter().map(|part| timeout(part.mount.member.refresh_timeout(), self.subscribe(part))),
        )
        .await;
        let attempts: Vec<_> =
            attempts.into_iter().map(|attempt| attempt.unwrap_or(Attempt::Failed)).collect();
        for (part, attempt) in parts.iter_mut().zip(&attempts) {
            part.retain_accepted(attempt);
        }

        let uris: Vec<_> = parts.iter().flat_map(|part| part.uris.clone()).collect();
        let tasks: Vec<_> = parts.iter().flat_map(|part| &part.tasks).map(|(id, _)| json!(id)).collect();
        if !is_renewal {
            let filter = filter(&lists, uris.iter().chain(&unplaced).map(|uri| json!(uri)).collect(), tasks);
            self.announce(Method::Acknowledged, json!({ "notifications": filter })).await;
        } else if tasks.is_empty() && !attempts.iter().any(|attempt| matches!(attempt, Attempt::Denied)) {
            self.catch_up(&lists, &uris).await;
        } else {
            return Ok(ListenOutcome::Ended);
        }

        let following =
            try_join_all(parts.iter().zip(attempts).map(|(part, first)| self.follow(part, &uris, first)));
        let announcing = async {
            loop {
                let changed = changes.recv().await.ok(); // `None` after an overflow
                for (_, kind) in
                    lists.iter().filter(|(_, kind)| changed.is_none_or(|changed| changed == *kind))
                {
                    self.announce(kind.change_notification(), json!({})).await;
                }
            }
        };
        tokio::select! {
            Err(outcome) = following => Ok(outcome),
            () = self.wait_for_uri_owner(&unplaced) => Ok(ListenOutcome::NeedsRenewal),
            () = self.view.outdated() => Ok(ListenOutcome::NeedsRenewal),
            never = announcing => never,
        }
    }

    /// Waits until the member of one of `uris` can be determined again after an outage.
    async fn wait_for_uri_owner(&self, uris: &[String]) {
        let mut backoff = Backoff::new(LISTEN_PAUSE_MIN, LISTEN_PAUSE_MAX);
        for uri in uris.iter().cycle() {
            sleep(backoff.next_delay()).await;
            self.prepare_uri(uri).await;
            if !self.call.find_owner(uri).await.is_err_and(|error| is_outage(&error)) {
                return;
            }
        }
        std::future::pending().await
    }

    /// Divides the client's filter among the members. Also returns the URIs whose member is unknown because of an
    /// outage.
    async fn split(
        &self,
        lists: &[(&'static str, ListKind)],
    ) -> Result<(Vec<MemberFilter<'_>>, Vec<String>), ErrorResponse> {
        let filter = mcp::value_at(&self.call.request.json, FILTER).unwrap_or_default().as_bytes();
        let uris = edit::elements(filter, &[URIS]);
        if !filter.starts_with(b"{") || uris.len() + edit::elements(filter, &[TASKS]).len() > FILTER_ITEMS_MAX
        {
            let message = format!(
                "params.notifications must be an object with at most {FILTER_ITEMS_MAX} URIs and tasks"
            );
            return Err(self.call.error(INVALID_PARAMS, &message));
        }

        let part = |mount| MemberFilter { mount, lists: lists.to_vec(), uris: Vec::new(), tasks: Vec::new() };
        let mut parts: Vec<_> = self.call.mounts.iter().map(part).collect();
        let mut unplaced = Vec::new();
        for uri in uris {
            let Ok(uri) = serde_json::from_str::<String>(uri) else { continue };
            self.prepare_uri(&uri).await;
            let owner = match self.call.find_owner(&uri).await {
                Ok(owner) => owner,
                Err(error) if is_outage(&error) => {
                    unplaced.push(uri);
                    continue;
                }
                // Skip a URI that no member has. The client sees that the acknowledgement omits the URI.
                Err(_) => continue,
            };

            if let Some(part) = parts.iter_mut().find(|part| std::ptr::eq(part.mount, owner)) {
                part.uris.push(uri);
            }
        }

        for id in edit::elements(filter, &[TASKS]) {
            if let Some((path, own)) = member_ids::unwrap(Bytes::from(id.to_owned()), &[])
                && let Some(part) = parts.iter_mut().find(|part| part.mount.member.path == path)
            {
                part.tasks.extend(serde_json::from_str(id).ok().zip(serde_json::from_slice(&own).ok()));
            }
        }
        Ok((parts, unplaced))
    }

    async fn subscribe(&self, part: &MemberFilter<'_>) -> Attempt {
        let member = &part.mount.member;
        if part.is_empty() {
            return Attempt::Unsupported;
        }

        if !member.has_personal_failure() {
            member.retry();
        }
        if member.wait_until_open().await.is_err() {
            return Attempt::Failed;
        }

        let uris = part.uris.iter().map(|uri| json!(marks::own_uri(uri))).collect();
        let filter = filter(&part.lists, uris, part.tasks.iter().map(|(_, own)| own.clone()).collect());
        let Outgoing { json, headers } = self.call.request.clone();
        let json = edit::replace(json, FILTER, |_| filter.to_string());
        let response = member.post(None, &Outgoing { json, headers }).await;
        if is_denial(response.status()) {
            let concerns_client = response.extensions().get::<CallerRejected>().is_some()
                || checks_client_token(&member.context.client, &member.path, response.status());
            return if concerns_client { Attempt::Denied } else { Attempt::Failed };
        }

        let mut messages = Box::new(Messages::new(response));
        while let Some(json) = messages.next().await {
            match SubscriptionMessage::read(&json) {
                SubscriptionMessage::Acknowledgement(_) => {
                    let filter =
                        mcp::value_at(&json, FILTER).and_then(|json| serde_json::from_str(json).ok());
                    if filter == Some(json!({})) {
                        return Attempt::Unsupported;
                    }
                    return Attempt::Accepted(messages, filter.unwrap_or_default());
                }
                SubscriptionMessage::Error(Some(code))
                    if code != NOT_SERVED && !mcp::is_server_fault(code) =>
                {
                    return Attempt::Unsupported;
                }
                SubscriptionMessage::Error(_) | SubscriptionMessage::Result | SubscriptionMessage::Other => {}
            }
        }
        Attempt::Failed
    }

    /// Passes on a member's notifications, and subscribes again when the member's stream ends.
    async fn follow(
        &self,
        part: &MemberFilter<'_>,
        all_uris: &[String],
        first: Attempt,
    ) -> Result<(), ListenOutcome> {
        let mut feed = MemberFeed { request: self, part, all_uris, was_accepted: false };
        let Err(outcome) = match feed.accept(first) {
            Ok(open) => resubscribe::follow(feed, open).await,
            Err(outcome) => Err(outcome),
        };
        outcome.map_or(Ok(()), Err)
    }

    async fn pass_to_client(&self, part: &MemberFilter<'_>, all_uris: &[String], json: Bytes) {
        let Ok(json) = Message::parse(json) else { return };
        let Kind::Notification(_) = json.kind() else { return };
        let method = json.method();
        if method == Method::ResourceUpdated {
            let uri = edit::string_at(&json, edit::URI).unwrap_or_default();
            let is_foreign = all_uris.contains(&uri) && !part.uris.contains(&uri);
            for json in updates_for_client(&json, part.uris.iter(), &part.mount.member.path, is_foreign) {
                self.exchange.notify(json).await;
            }
        } else if json.method_name().starts_with("notifications/tasks") {
            let json = for_client(part.mount, json);
            self.exchange.notify(self.mark_task(part.mount, json, "params").await).await;
        } else if part.lists.iter().any(|(_, kind)| kind.change_notification() == method) {
            part.mount.member.invalidate(method);
            self.view.context.count_announcement(method);
            self.exchange.notify(json).await;
        }
    }

    /// Reports lists and resources as changed, since notifications may have been missed.
    async fn catch_up(&self, lists: &[(&str, ListKind)], uris: &[String]) {
        for (_, kind) in lists {
            self.announce(kind.change_notification(), json!({})).await;
        }
        for uri in uris {
            self.announce(Method::ResourceUpdated, json!({ "uri": uri })).await;
        }
    }

    async fn announce(&self, method: Method, mut params: Value) {
        let id = serde_json::from_str::<Value>(self.call.id().get()).unwrap_or_default();
        params["_meta"] = json!({ edit::SUBSCRIPTION_ID: id });
        self.exchange.notify(Message::notification(method, &params)).await;
    }
}

/// One member's notifications for a subscription.
struct MemberFeed<'a> {
    request: &'a Request,
    part: &'a MemberFilter<'a>,
    all_uris: &'a [String],
    was_accepted: bool,
}

impl MemberFeed<'_> {
    fn accept(&mut self, attempt: Attempt) -> Result<Option<Box<Messages>>, Option<ListenOutcome>> {
        match attempt {
            Attempt::Accepted(messages, _) => {
                self.was_accepted = true;
                Ok(Some(messages))
            }
            Attempt::Unsupported => Err(None),
            Attempt::Denied if self.was_accepted => Err(Some(ListenOutcome::Ended)),
            Attempt::Denied | Attempt::Failed => {
                let detail = || "its notifications can't be received".to_owned();
                self.part.mount.member.report_once(MemberEvent::StreamLost, detail);
                Ok(None)
            }
        }
    }

    async fn catch_up(&self) {
        self.part.mount.member.expire_lists();
        self.request.catch_up(&self.part.lists, &self.part.uris).await;
    }
}

impl Feed for MemberFeed<'_> {
    type Stream = Box<Messages>;
    /// `None` if the subscription goes on without this member.
    type End = Option<ListenOutcome>;
    const PAUSE_MAX: Duration = LISTEN_PAUSE_MAX;

    async fn subscribe(&mut self) -> Result<Option<Self::Stream>, Self::End> {
        if !self.part.tasks.is_empty() {
            return Err(Some(ListenOutcome::Ended)); // a missed status can't be reconstructed
        }
        let attempt = self.request.subscribe(self.part).await;
        if matches!(attempt, Attempt::Unsupported) && !self.part.is_empty() {
            self.catch_up().await; // the member is back, although it announces nothing
        }
        self.accept(attempt)
    }

    async fn forward(&mut self, mut messages: Self::Stream, after_gap: bool) -> Result<(), Self::End> {
        if after_gap {
            self.catch_up().await;
        }
        while let Some(json) = messages.next().await {
            self.request.pass_to_client(self.part, self.all_uris, json).await;
        }
        self.part.mount.member.expire_lists();
        Ok(())
    }
}

impl MemberFilter<'_> {
    fn is_empty(&self) -> bool {
        let member = &self.mount.member;
        self.tasks.is_empty()
            && (self.uris.is_empty() || !member.may_offer(MemberSession::RESOURCES))
            && !self.lists.iter().any(|(_, kind)| member.may_offer(kind.capability()))
    }

    /// Drops the URIs and tasks that the member has declined. Keeps the URIs of a member that is down, since they are
    /// subscribed again later.
    fn retain_accepted(&mut self, attempt: &Attempt) {
        let is_accepted = |key: &str, own: &Value| match attempt {
            Attempt::Accepted(_, filter) => filter[key].as_array().is_some_and(|all| all.contains(own)),
            Attempt::Failed => key == URIS,
            Attempt::Unsupported | Attempt::Denied => false,
        };
        self.uris.retain(|uri| is_accepted(URIS, &marks::own_uri(uri).into()));
        self.tasks.retain(|(_, own)| is_accepted(TASKS, own));
    }
}

fn filter(lists: &[(&str, ListKind)], uris: Vec<Value>, tasks: Vec<Value>) -> Value {
    let named = [(URIS, uris), (TASKS, tasks)].into_iter().filter(|(_, values)| !values.is_empty());
    let lists = lists.iter().map(|(key, _)| (*key, Value::from(true)));
    lists.chain(named.map(|(key, values)| (key, values.into()))).collect()
}

fn is_outage(error: &ErrorResponse) -> bool {
    mcp::error_code(error) == Some(NOT_SERVED)
}
