//! Multiplexes a caller's sessions onto one server, which sees a single client.
//!
//! Each member's requests are renumbered. A closing hub holds new requests, waits for the running ones, and then
//! sends an empty frame, which means that the member's pending requests have not run. A drain closes a hub only while
//! its server has no open work, and reopens it if a running call creates some.

use super::profile::Profile;
use crate::FrameLink;
use bytes::Bytes;
use ringway_mcp::channel::Channel;
use ringway_mcp::modern::{self, MessageTarget, OriginalIds};
use ringway_mcp::work_ledger::{WorkLedger, numbered};
use ringway_mcp::{self as mcp, Calls, Id, NOT_SERVED, NotificationTarget, Rpc};
use serde_json::json;
use serde_json::value::RawValue;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// Minimum time that a hub serves after its server's first response, so that competing clients all make progress. A
/// slow start continues without its client, for the next attempt.
const SERVE_TIME_MIN: Duration = Duration::from_millis(300);
/// How many finished calls still have their progress forwarded, as tasks need.
const FINISHED_MAX: usize = 256;
const OUTBOX_MAX: usize = 1_024;
/// A member that does not read for this long is dropped, so that it can't block the others.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a server's request that blocks other members, since a client may vanish without ending its session.
const SERVER_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a draining hub checks whether its open work has expired.
const WORK_POLL: Duration = Duration::from_millis(250);

type MemberId = u64;

struct HubMember {
    link: FrameLink,
    subscriptions: BTreeSet<String>,
}

struct HubCall {
    member: MemberId,
    original_ids: OriginalIds,
    is_endless: bool,
    is_tool: bool,
}

/// A server's request that awaits a client's response.
struct PendingServerRequest {
    id: Box<RawValue>,
    member: MemberId,
    since: Instant,
}

#[derive(Default)]
enum HandshakeState {
    #[default]
    NotSent,
    /// The id of the in-flight `initialize`, and the other members that wait for its response.
    Sent(u64, Vec<HubCall>),
    Done(Bytes),
}

#[derive(Default)]
pub(super) struct Hub {
    profile: Profile,
    is_serial: bool,
    server_requests: Vec<PendingServerRequest>,
    members: BTreeMap<MemberId, HubMember>,
    calls: BTreeMap<u64, HubCall>,
    finished: BTreeMap<u64, HubCall>,
    last_number: u64,
    handshake: HandshakeState,
    is_initialized: bool,
    is_closing: bool,
    /// The requests that arrived while closing.
    held: Vec<(MemberId, Id, Bytes)>,
    work: WorkLedger,
    /// Cancelled when another node should take the server over.
    pub(super) draining: CancellationToken,
    /// Messages queued for the server.
    outbox: VecDeque<Bytes>,
}

impl Hub {
    pub(super) fn new(profile: Profile, is_serial: bool) -> Self {
        Self { profile, is_serial, ..Self::default() }
    }

    /// Serves until the last member has left, the server has ended, or `joins` is closed.
    pub(super) async fn run(
        mut self,
        server: Channel,
        mut joins: mpsc::UnboundedReceiver<FrameLink>,
        start_timeout: Duration,
    ) {
        let Channel { to, mut from } = server;
        let mut tenure_ends = Instant::now() + start_timeout.min(Duration::from_secs(3_600));
        let mut is_asked_to_close = false;
        let draining = self.draining.clone();
        loop {
            let is_draining = draining.is_cancelled();
            let is_unwanted =
                is_asked_to_close || self.members.is_empty() || (is_draining && self.work.open().is_empty());
            if self.is_closing && !is_unwanted {
                self.reopen().await;
            }
            let is_running = |call: &HubCall| !call.is_endless && self.members.contains_key(&call.member);
            if self.is_closing && !self.calls.values().any(is_running) {
                break;
            }
            let question_ends =
                self.blocking_server_request().map(|question| question.since + SERVER_REQUEST_TIMEOUT);
            tokio::select! {
                biased;
                join = joins.recv(), if !is_asked_to_close => match join {
                    Some(link) => {
                        self.last_number += 1;
                        self.members.insert(self.last_number, HubMember { link, subscriptions: BTreeSet::new() });
                    }
                    None => is_asked_to_close = true,
                },
                () = sleep_until(tenure_ends), if is_unwanted && !self.is_closing => self.is_closing = true,
                () = draining.cancelled(), if !is_draining => {}
                () = sleep(WORK_POLL), if is_draining && !is_unwanted => {}
                () = sleep_until(question_ends.unwrap_or(tenure_ends)), if question_ends.is_some() => {
                    self.fail_server_requests(|question| question.since.elapsed() >= SERVER_REQUEST_TIMEOUT);
                }
                Ok(permit) = to.reserve(), if !self.outbox.is_empty() => {
                    permit.send(self.outbox.pop_front().unwrap_or_default().into());
                }
                message = from.recv() => {
                    let Some(message) = message else { return };
                    tenure_ends = tenure_ends.min(Instant::now() + SERVE_TIME_MIN);
                    self.handle_server_message(&message).await;
                }
                (member, message) = next_message(&mut self.members), if self.outbox.len() < OUTBOX_MAX => match message {
                    Some(message) => self.handle_member_message(member, message).await,
                    None => self.remove(member),
                },
            }
        }
        self.outbox.into_iter().for_each(|message| _ = to.try_send(message.into()));
        drop((to, from));
        joins.close();
        let late = std::iter::from_fn(|| joins.try_recv().ok());
        for link in self.members.into_values().map(|member| member.link).chain(late) {
            ringway_runtime::spawn(async move { link.send(Bytes::new()).await });
        }
    }

    async fn reopen(&mut self) {
        self.is_closing = false;
        for (member, _, message) in std::mem::take(&mut self.held) {
            if self.members.contains_key(&member) {
                self.handle_member_message(member, message).await;
            }
        }
    }

    /// Returns the server's oldest request, if it blocks another session's call or the hub's shutdown.
    fn blocking_server_request(&self) -> Option<&PendingServerRequest> {
        let question = self.server_requests.first()?;
        let is_queued = |call: &HubCall| self.is_serial && call.is_tool && call.member != question.member;
        (self.is_closing || self.calls.values().any(is_queued)).then_some(question)
    }

    fn fail_server_requests(&mut self, is_selected: impl Fn(&PendingServerRequest) -> bool) {
        for PendingServerRequest { id, .. } in
            self.server_requests.extract_if(.., |question| is_selected(question))
        {
            self.work.on_answer(Id::from_raw(&id));
            self.outbox.push_back(mcp::error_body(
                &Calls::One(id),
                NOT_SERVED,
                "The client did not respond",
                None,
            ));
        }
    }

    async fn handle_member_message(&mut self, member: MemberId, message: Bytes) {
        match Rpc::read(&message) {
            Ok(Rpc::Request { id, .. }) if self.is_closing => {
                self.held.push((member, Id::from_raw(id), message.clone()))
            }
            Ok(Rpc::Request { method, .. }) => self.handle_request(member, &method, &message).await,
            Ok(Rpc::Notification { about: NotificationTarget::Cancelled(id), .. }) => {
                self.held.retain(|(from, held, _)| (*from, held) != (member, &id));
                self.cancel(|call| call.member == member && Id::from_raw(&call.original_ids.id) == id);
            }
            Ok(Rpc::Notification { method, .. }) if method == "notifications/initialized" => {
                if !std::mem::replace(&mut self.is_initialized, true) {
                    self.outbox.push_back(message.clone());
                }
            }
            Ok(Rpc::Response { id }) => {
                self.work.on_answer(Id::from_raw(id));
                self.server_requests.retain(|question| Id::from_raw(&question.id) != Id::from_raw(id));
                self.outbox.push_back(message.clone());
            }
            _ => self.outbox.push_back(message.clone()),
        }
    }

    async fn handle_request(&mut self, member: MemberId, method: &str, message: &Bytes) {
        self.last_number += 1;
        let Some((pieces, original_ids)) = modern::renumber_request(message, self.last_number) else {
            return;
        };
        let call = HubCall {
            member,
            original_ids,
            is_endless: mcp::is_streaming_method(method),
            is_tool: method == "tools/call",
        };
        match (method, &mut self.handshake) {
            ("initialize", HandshakeState::NotSent) => {
                self.handshake = HandshakeState::Sent(self.last_number, Vec::new())
            }
            ("initialize", HandshakeState::Sent(_, waiting)) => return waiting.push(call),
            ("initialize", HandshakeState::Done(response)) => {
                let response = restore_call_ids(response, &call);
                return self.send_to_member(member, response).await;
            }
            ("resources/subscribe", _) => {
                self.members
                    .entry(member)
                    .and_modify(|member| member.subscriptions.extend(mcp::resource_uri(message)));
            }
            ("resources/unsubscribe", _) => {
                let uri = mcp::resource_uri(message).unwrap_or_default();
                self.members.entry(member).and_modify(|member| _ = member.subscriptions.remove(&uri));
                if self.members.values().any(|other| other.subscriptions.contains(&uri)) {
                    return self
                        .send_to_member(member, mcp::result_body(&call.original_ids.id, &json!({})))
                        .await;
                }
            }
            _ => {}
        }
        self.calls.insert(self.last_number, call);
        self.work.on_request(|| numbered(self.last_number), message);
        let renumbered = pieces.concat().into();
        self.outbox.push_back(if method == "initialize" {
            self.profile.rewrite_initialize(renumbered)
        } else {
            renumbered
        });
    }

    async fn handle_server_message(&mut self, message: &Bytes) {
        if let Ok(rpc) = Rpc::read(message) {
            self.work.on_server_message(&rpc, message);
        }
        // A server's requests and logs don't identify their call.
        let callers =
            self.calls.values().map(|call| call.member).filter(|member| self.members.contains_key(member));
        let everybody = self.members.keys().copied();
        let receivers: BTreeSet<_> = match modern::message_target(message) {
            MessageTarget::Response { to, is_error } => {
                return self.handle_response(to, is_error, message).await;
            }
            MessageTarget::Request(number) => {
                let Some(call) = self.calls.get(&number).or(self.finished.get(&number)) else { return };
                return self.send_to_member(call.member, restore_call_ids(message, call)).await;
            }
            MessageTarget::Cancel(number) if !self.is_initialized => {
                let Some(call) = self.calls.remove(&number) else { return };
                self.work.on_cancel(&numbered(number));
                return self.send_to_member(call.member, cancel_notification(&call.original_ids.id)).await;
            }
            MessageTarget::ServerRequest(id) => {
                let only_running =
                    self.calls.values().find(|call| self.is_serial && call.is_tool).map(|call| call.member);
                let Some(member) = only_running.or(everybody.chain(callers).next_back()) else { return };
                self.server_requests.truncate(OUTBOX_MAX);
                self.server_requests.push(PendingServerRequest { id, member, since: Instant::now() });
                [member].into()
            }
            MessageTarget::Log if !self.calls.is_empty() => callers.collect(),
            MessageTarget::Log | MessageTarget::Cancel(_) | MessageTarget::Nothing => {
                let is_update =
                    mcp::value_at(message, &["method"]) == Some(r#""notifications/resources/updated""#);
                let updated = mcp::resource_uri(message).filter(|_| is_update);
                let wants = |member: &HubMember| {
                    updated
                        .as_ref()
                        .is_none_or(|uri| member.subscriptions.iter().any(|own| uri.starts_with(own)))
                };
                everybody.filter(|member| wants(&self.members[member])).collect()
            }
        };
        for member in receivers {
            self.send_to_member(member, message.clone()).await;
        }
    }

    async fn handle_response(&mut self, number: u64, is_error: bool, response: &Bytes) {
        let mut calls = Vec::from_iter(self.calls.remove(&number));
        if let HandshakeState::Sent(sent, waiting) = &mut self.handshake
            && *sent == number
        {
            calls.append(waiting);
            self.handshake =
                if is_error { HandshakeState::NotSent } else { HandshakeState::Done(response.clone()) };
        }
        for call in calls {
            self.send_to_member(call.member, restore_call_ids(response, &call)).await;
            self.finished.insert(number, call);
        }
        if self.finished.len() > FINISHED_MAX {
            self.finished.pop_first();
        }
    }

    async fn send_to_member(&mut self, member: MemberId, message: Bytes) {
        if let Some(HubMember { link, .. }) = self.members.get(&member)
            && link.to.send_timeout(message, MEMBER_TIMEOUT).await.is_err()
        {
            self.remove(member);
        }
    }

    fn remove(&mut self, member: MemberId) {
        self.members.remove(&member);
        self.fail_server_requests(|question| question.member == member);
        let is_initialized = !matches!(self.handshake, HandshakeState::Sent(..));
        self.cancel(|call| call.member == member && is_initialized);
    }

    fn cancel(&mut self, is_selected: impl Fn(&HubCall) -> bool) {
        for (number, _) in self.calls.iter().filter(|(_, call)| is_selected(call)) {
            self.work.on_cancel(&numbered(*number));
            self.outbox.push_back(cancel_notification(number));
        }
        let running = self.calls.len();
        self.calls.retain(|_, call| !is_selected(call));
        if self.calls.len() < running && self.calls.values().all(|call| call.is_endless) {
            self.work.on_last_call_cancelled();
        }
    }
}

/// Waits for a message from any member. `None` means that the member has left.
async fn next_message(members: &mut BTreeMap<MemberId, HubMember>) -> (MemberId, Option<Bytes>) {
    poll_fn(|cx| {
        let mut polls = members
            .iter_mut()
            .map(|(id, member)| member.link.from.poll_recv(cx).map(|message| (*id, message)));
        polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await
}

fn restore_call_ids(message: &Bytes, call: &HubCall) -> Bytes {
    modern::restore_ids(message, &call.original_ids).concat().into()
}

fn cancel_notification(id: &impl std::fmt::Display) -> Bytes {
    format!(r#"{{"jsonrpc":"2.0","method":"notifications/cancelled","params":{{"requestId":{id}}}}}"#).into()
}

#[cfg(test)]
mod tests;
