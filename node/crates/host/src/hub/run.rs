//! A hub's event loop: dispatches the messages of both sides, and decides when the hub closes.

use super::{
    HandshakeState, Hub, HubCall, HubSession, NewSession, SERVER_REQUEST_TIMEOUT, SessionNumber, release,
    restore_call_ids,
};
use bytes::Bytes;
use ringway_mcp::channel::Channel;
use ringway_mcp::multiplexer::Routed;
use ringway_mcp::{Id, Json, NotificationTarget, Rpc};
use ringway_state::FrameLink;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

/// Minimum time that a hub serves after its server's first response, so that competing clients all make progress. A
/// slowly starting server keeps running after its client has left, so that the next attempt can use it.
pub(super) const SERVE_TIME_MIN: Duration = Duration::from_millis(300);
/// Sessions are not read while this many messages wait for the server.
const OUTBOX_MAX: usize = 1_024;
/// How often a draining hub checks whether its open work has expired.
const WORK_POLL: Duration = Duration::from_millis(250);

impl Hub {
    /// Serves until the last session has left, the server has ended, or `joins` is closed. If a shared server fails to
    /// start, returns the links of the sessions that were waiting for it.
    pub(crate) async fn run(
        mut self,
        server: Channel,
        mut joins: mpsc::UnboundedReceiver<NewSession>,
        start_timeout: Duration,
    ) -> Vec<FrameLink> {
        let Channel { to, mut from } = server;
        let start_deadline = Instant::now() + start_timeout.min(Duration::from_secs(3_600));
        let mut may_close_at = start_deadline;
        let mut is_asked_to_close = false;
        let mut has_request = false;
        let draining = self.draining.clone();
        loop {
            let is_draining = draining.is_cancelled();
            // Close without waiting for the server's first response: clients don't retry at a draining node, and a
            // server that got no request never responds.
            if is_draining || (is_asked_to_close && !has_request) {
                may_close_at = may_close_at.min(Instant::now() + SERVE_TIME_MIN);
            }
            let is_leaving = is_asked_to_close || is_draining;
            let should_close = self.sessions.is_empty() || (is_leaving && !self.has_open_work());
            if self.is_closing && !should_close {
                self.reopen().await;
            }

            let isolation_deadline = if self.is_shared { self.advance_shared().await } else { None };

            let is_running = |call: &HubCall| !call.is_streaming && self.sessions.contains_key(&call.session);
            if (self.is_closing && !self.running_calls().any(is_running)) || self.isolation.check_restart() {
                break;
            }

            let answer_deadline =
                self.blocking_server_request().map(|request| request.since + SERVER_REQUEST_TIMEOUT);
            tokio::select! {
                biased;
                join = joins.recv(), if !is_asked_to_close => match join {
                    Some(session) => self.add(session),
                    None => is_asked_to_close = true,
                },
                () = sleep_until(may_close_at), if should_close && !self.is_closing => self.is_closing = true,
                () = sleep_until(start_deadline), if has_request && self.is_starting() => {
                    return into_links(self.sessions, joins);
                }
                () = draining.cancelled(), if !is_draining => {}
                () = sleep(WORK_POLL), if is_leaving && !should_close => {}
                () = sleep_until(answer_deadline.unwrap_or(may_close_at)), if answer_deadline.is_some() => {
                    self.fail_blocking_server_requests();
                }
                () = sleep_until(isolation_deadline.unwrap_or(may_close_at)), if isolation_deadline.is_some() => {}
                Ok(permit) = to.reserve(), if !self.outbox.is_empty() => {
                    if !std::mem::replace(&mut has_request, true) && !is_draining {
                        may_close_at = start_deadline; // wait for the first response, however slowly the server starts
                    }
                    permit.send(crate::typed(self.outbox.pop_front().unwrap_or_default()).into());
                }
                message = from.recv() => {
                    let Some(message) = message else { return self.handle_exit(joins) };
                    self.handle_server_message(&message).await;
                    if !matches!(self.handshake, HandshakeState::Sent(..)) {
                        may_close_at = may_close_at.min(Instant::now() + SERVE_TIME_MIN);
                    }
                }
                (session, message) = next_message(&mut self.sessions), if self.outbox.len() < OUTBOX_MAX => match message {
                    Some(message) => self.handle_session_message(session, message).await,
                    None => self.remove(session),
                },
            }
        }

        if self.is_shared {
            self.announce_list_changes().await;
        }
        if self.isolation.has_tasks() {
            self.interrupted.cancel();
        }
        for message in self.outbox {
            let _ = to.try_send(crate::typed(message).into());
        }

        drop((to, from));
        into_links(self.sessions, joins).into_iter().for_each(release);
        Vec::new()
    }

    /// Handles the server's own exit. Returns the result of [`Self::run`].
    fn handle_exit(self, joins: mpsc::UnboundedReceiver<NewSession>) -> Vec<FrameLink> {
        if self.is_starting() {
            return into_links(self.sessions, joins);
        }
        self.release_waiting_sessions();
        Vec::new()
    }

    async fn reopen(&mut self) {
        self.is_closing = false;
        for (session, _, message) in std::mem::take(&mut self.held) {
            if self.sessions.contains_key(&session) {
                self.handle_session_message(session, message).await;
            }
        }
    }

    async fn handle_session_message(&mut self, session: SessionNumber, message: Bytes) {
        if self.is_shared && !self.screen_client_message(session, &message).await {
            return;
        }

        match Rpc::read(Json::valid(&message)) {
            Ok(Rpc::Request { id, .. }) if self.is_closing => {
                self.held.push((session, Id::from_raw(id), message.clone()))
            }
            Ok(Rpc::Request { method, .. }) => self.handle_request(session, &method, &message).await,
            Ok(Rpc::Notification { target: NotificationTarget::Cancelled(id), .. }) => {
                self.held.retain(|(from, held, _)| (*from, held) != (session, &id));
                self.cancel(|call| {
                    call.context.session == session && Id::from_raw(&call.original_ids.id) == id
                });
            }
            Ok(Rpc::Notification { method, .. }) if method == "notifications/initialized" => {
                if !std::mem::replace(&mut self.is_initialized, true) {
                    self.outbox.push_back(message.clone());
                }
            }
            Ok(Rpc::Response { id }) => {
                self.work.on_answer(Id::from_raw(id));
                self.calls.record_answer(&Id::from_raw(id));
                self.outbox.push_back(message.clone());
            }
            _ => self.outbox.push_back(message.clone()),
        }
    }

    async fn handle_server_message(&mut self, message: &Bytes) {
        match Rpc::read(Json::valid(message)) {
            // The hub is the server's client. One session may have been abandoned while others use the server.
            Ok(Rpc::Request { id, method, .. }) if method == "ping" => {
                return self.outbox.push_back(ringway_mcp::result_body(id, &serde_json::json!({})));
            }
            Ok(rpc) if self.is_shared => return self.route_shared(rpc, message).await,
            Ok(_) => {
                _ = self.work.on_server_message(&crate::typed(message.clone()), tokio::time::Instant::now())
            }
            Err(_) if self.is_shared => return,
            Err(_) => {}
        }

        let receivers: BTreeSet<_> = match self.calls.route(message) {
            Routed::Response { number, is_error, call } => {
                return self.handle_response(number, is_error, call, message).await;
            }
            Routed::Notification(call) => {
                let session = call.context.session;
                let notification = restore_call_ids(message, call);
                return self.send_to_session(session, notification).await;
            }
            Routed::Cancellation(number) if !self.is_initialized => {
                return self.end_call_for_server(number).await;
            }
            Routed::Request(request) => return self.forward_server_request(request, message).await,
            Routed::Log => self.log_receivers(),
            Routed::Cancellation(_) | Routed::Unaddressed => self.notification_receivers(message),
            Routed::Stale => return,
        };

        for session in receivers {
            self.send_to_session(session, message.clone()).await;
        }
    }
}

/// Refuses further sessions, and returns the links of all that have joined.
fn into_links(
    sessions: BTreeMap<SessionNumber, HubSession>,
    mut joins: mpsc::UnboundedReceiver<NewSession>,
) -> Vec<FrameLink> {
    joins.close();
    let late = std::iter::from_fn(|| joins.try_recv().ok()).map(|session| session.link);
    sessions.into_values().map(|session| session.link).chain(late).collect()
}

/// Waits for a message from any session. `None` means that the session has left.
async fn next_message(sessions: &mut BTreeMap<SessionNumber, HubSession>) -> (SessionNumber, Option<Bytes>) {
    poll_fn(|cx| {
        let mut polls = sessions
            .iter_mut()
            .map(|(id, session)| session.link.from.poll_recv(cx).map(|message| (*id, message)));
        polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await
}
