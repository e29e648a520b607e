//! The background work for one member: opens its session, reads its notifications, keeps the session alive, and
//! replaces it when it is lost.

use crate::challenge::is_denial;
use crate::context::{Context, Outgoing};
use crate::gateway::{CallerRejected, MemberEvent};
use crate::list_items::ListKind;
use crate::member::{Member, SessionState, is_lost};
use crate::reply::{Failure, Messages, error_message};
use crate::timers::{
    BLOCKING_MESSAGE_WAIT, LISTEN_PAUSE_MAX, LISTEN_PAUSE_MIN, MESSAGE_TIMEOUT, OPEN_PAUSE_MAX,
    OPEN_PAUSE_MIN, PING_PAUSE_MAX, PREFETCH_TIMEOUT, REMOVAL_WAIT, STABLE_AFTER,
};
use crate::{capabilities, marks};
use bytes::Bytes;
use hyper::StatusCode;
use proto::protocol::OnLoss;
use proto::wire::{MemberSession, Reason};
use ringway_http::headers::{Headers, SESSION_ID};
use ringway_mcp::{self as mcp, Message, Method, ResumableStream, StreamStep};
use ringway_runtime::{Backoff, MutexExt};
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::{Instant, sleep, timeout};

/// Creates a member and starts its background task. The member continues the session `resumed`, or else opens a new
/// session, either at once or when a request needs it.
pub(crate) fn start(context: &Arc<Context>, path: &str, resumed: Option<MemberSession>) -> Arc<Member> {
    let resumed = resumed.map(Arc::new);
    let member =
        Member::new(context, path, resumed.clone().map_or(SessionState::Opening, SessionState::Open));
    member.init_from_cache();
    ringway_runtime::spawn(run(member.clone(), resumed));
    member
}

/// Serves one session after another until the member is stopped. The steps that an idle member does not wait in are
/// boxed, since each session has this future for each member.
async fn run(member: Arc<Member>, mut resumed: Option<Arc<MemberSession>>) {
    let context = &member.context;
    tokio::select! {
        () = Box::pin(member.announce_changes_while_idle()) => {}
        () = stopped(&member) => {}
    }

    let mut backoff = Backoff::with_immediate_retry(OPEN_PAUSE_MIN, OPEN_PAUSE_MAX);
    loop {
        // Only a session that replaces a lost one has subscriptions to restore.
        let is_used = member.startup.borrow().is_used;
        let subscriptions = if is_used { member.subscriptions.locked().clone() } else { BTreeSet::new() };
        let is_new = resumed.is_none();
        let enrollment = context.client.enrollment(&member.path).await;
        let session = match resumed.take() {
            Some(session) => Some(session),
            None => Box::pin(open_with_retries(&member)).await,
        };

        let Some(session) = session else { break };
        if member.has_unreported_loss.load(Ordering::Relaxed) {
            Box::pin(member.save_loss()).await;
        }
        // The account may have become readable while the member was retried.
        let enrollment =
            if enrollment.is_some() { enrollment } else { context.client.enrollment(&member.path).await };
        let since = Instant::now();
        let serving = async {
            let restoring = async {
                if is_new {
                    Box::pin(restore(&member, subscriptions)).await;
                }
            };
            let listening = async {
                Box::pin(listen(&member, &session)).await;
                keep_alive(&member, &session).await;
            };
            tokio::join!(restoring, listening, deliver(&member, &session));
        };

        tokio::select! {
            biased;
            () = stopped(&member) => {
                Box::pin(release(&member, &session)).await;
                break;
            }
            () = context.client.account_changed(&member.path, enrollment) => {
                Box::pin(retire(&member, &session)).await;
                member.record_account_change(enrollment);
                continue;
            }
            () = member.wait_until_opening() => {}
            () = serving => {}
        }

        member.startup.send_modify(|startup| startup.is_used = true); // the next session gets the subscriptions
        if context.client.current_route().on_loss == OnLoss::Expire {
            let detail = "its session has ended, and so does the merged one";
            context.report(&member.path, MemberEvent::SessionLost, detail);
            context.stop.cancel();
            break;
        }

        member.record_loss();
        let detail = "its session was lost with its state, and is opened anew";
        context.warn(&member.path, MemberEvent::SessionLost, detail).await;
        context.ledger.remove(&session).await;
        if since.elapsed() >= STABLE_AFTER {
            backoff = Backoff::with_immediate_retry(OPEN_PAUSE_MIN, OPEN_PAUSE_MAX);
        }
        sleep(backoff.next_delay()).await;
    }

    member.state.send_replace(SessionState::Failed(member_stopped_error()));
    if member.removed.is_cancelled() {
        member.announce_lists(member.capabilities().unwrap_or_default()).await;
        context.ledger.remove_idle(&member.path).await;
    }
}

/// Makes way for a session with the caller's changed account. The former session ends after its running calls.
async fn retire(member: &Arc<Member>, session: &Arc<MemberSession>) {
    // The client's next list then waits for the new server.
    *member.expected_capabilities.locked() = Some(session.capabilities & MemberSession::TOOLS);
    member.mark_lost(session);
    for kind in ListKind::ALL {
        member.list(kind).send_modify(|list| list.items = None);
    }
    member.context.ledger.remove(session).await;
    member.announce_lists(session.capabilities).await;
    let (member, session) = (member.clone(), session.clone());
    ringway_runtime::spawn(async move {
        // Waiting for the lock would hold back the new session's calls.
        let began = Instant::now();
        while member.running_calls.try_write().is_err() && began.elapsed() < REMOVAL_WAIT {
            sleep(OPEN_PAUSE_MIN).await;
        }
        member.context.client.end(&session, &member.context.latest_headers()).await;
    });
}

fn member_stopped_error() -> Failure {
    Failure::not_run(Reason::NoUpstream, "it is no longer part of this session")
}

/// Completes when the merger stops or the member is removed.
async fn stopped(member: &Member) {
    member.context.stop.run_until_cancelled(member.removed.cancelled()).await;
}

/// Ends a stopped member's session, unless the merged session's next owner may continue it.
async fn release(member: &Member, session: &MemberSession) {
    let context = &member.context;
    let is_removed = member.removed.is_cancelled();
    if is_removed {
        member.state.send_replace(SessionState::Failed(member_stopped_error()));
        member.announce_lists(session.capabilities).await;
        let _ = timeout(REMOVAL_WAIT, member.running_calls.write()).await;
    } else {
        member.await_prefetch(PREFETCH_TIMEOUT).await;
    }
    if is_removed || !context.ledger.is_recorded(session) {
        context.ledger.remove(session).await;
        context.client.end(session, &context.latest_headers()).await;
    }
}

/// Opens a session. Returns `None` if the member is stopped first. A running attempt is never aborted, since that
/// would leave a starting server behind.
async fn open_with_retries(member: &Arc<Member>) -> Option<Arc<MemberSession>> {
    let context = &member.context;
    let mut backoff = Backoff::new(OPEN_PAUSE_MIN, OPEN_PAUSE_MAX);
    let mut has_failed = false;
    while !context.stop.is_cancelled() && !member.removed.is_cancelled() {
        let headers = context.latest_headers();
        let opening = Box::pin(open(member, &headers));
        match member.observe(Method::Initialize, opening).await {
            Ok((session, initialize_response)) => {
                return Some(adopt(member, session, initialize_response, &headers).await);
            }
            Err(failure) => {
                if !has_failed {
                    has_failed = true;
                    // If a running call will return the challenge, only log the failure: a warning to the client would
                    // start the HTTP response that has to carry the challenge.
                    if member.challenge.is_set() && member.running_calls.try_write().is_err() {
                        context.report(&member.path, MemberEvent::OpenFailed, &failure.detail);
                    } else {
                        context.warn(&member.path, MemberEvent::OpenFailed, &failure.detail).await;
                    }
                }
                member.state.send_replace(SessionState::Failed(failure));
            }
        }

        tokio::select! {
            () = member.wait_until_opening() => {}
            () = wait_for_next_attempt(member, &mut backoff, &headers) => member.force_retry(),
            () = stopped(member) => {}
        }
    }
    None
}

/// Waits out an outage, or waits for the client's next request or for the value that the caller has not sent.
async fn wait_for_next_attempt(member: &Member, backoff: &mut Backoff, failed_with: &Arc<Headers>) {
    sleep(backoff.next_delay()).await;
    if member.has_personal_failure() {
        member.context.wait_for_request_after(failed_with).await;
    }
    loop {
        let headers = member.context.latest_headers();
        if !member.awaits_caller_value() {
            return;
        }
        member.context.wait_for_request_after(&headers).await;
    }
}

/// Makes a new session available to requests.
async fn adopt(
    member: &Arc<Member>,
    mut session: MemberSession,
    initialize_response: Bytes,
    headers: &Arc<Headers>,
) -> Arc<MemberSession> {
    let context = &member.context;
    session.names.clone_from(&member.names.locked().0);
    let session = Arc::new(session);
    // Record the session before the first call, so that the next owner knows every session that has acknowledged
    // changes.
    context.ledger.add(&session).await;
    context.report(&member.path, MemberEvent::Opened, "its session is open");
    let level = send_first_log_level(member, &session, headers).await;
    let expected = *member.expected_capabilities.locked();
    if expected.is_some() {
        member.hold_calls_for_roots();
    }

    if !member.startup.borrow().is_used {
        member.start_prefetch(&initialize_response, headers);
    }
    let is_late = context.announced.get().is_some();
    *member.initialize_response.locked() = (!is_late).then_some(initialize_response);
    member.state.send_replace(SessionState::Open(session.clone()));
    *member.expected_capabilities.locked() = None;
    let lacks_level = session.offers(MemberSession::LOGGING) && level != *context.log_level.locked();
    member.lacks_log_level.store(lacks_level, Ordering::SeqCst);
    if is_late {
        // Announce only the lists whose capability was unexpected. The prefetch detects changes in the other lists.
        let mut changed = session.capabilities ^ expected.unwrap_or_default();
        for kind in ListKind::ALL {
            if member.list(kind).borrow().hides_names {
                changed |= kind.capability();
            }
        }

        member.announce_lists(changed).await;
    }
    session
}

/// Sends the client's log level ahead of any call. Returns the level if the member has accepted it.
async fn send_first_log_level(
    member: &Member,
    session: &MemberSession,
    headers: &Arc<Headers>,
) -> Option<&'static str> {
    let level = member.context.log_level.locked().filter(|_| session.offers(MemberSession::LOGGING))?;
    let request = member.context.request(Method::SetLevel, json!({ "level": level }), headers.clone());
    let sending = async {
        member.read_response(Some(session), &request, member.post(Some(session), &request).await).await
    };
    let response = timeout(BLOCKING_MESSAGE_WAIT, sending).await.ok()?.ok()?;
    mcp::error_code(&response).is_none().then_some(level)
}

/// Performs the whole handshake, so that a recorded member is always ready for calls. Also returns the response to
/// `initialize`.
pub(crate) async fn open(member: &Member, headers: &Arc<Headers>) -> Result<(MemberSession, Bytes), Failure> {
    let context = &member.context;
    let json = context.initialize.get().cloned().ok_or_else(Failure::unanswered)?;
    let initialize = Outgoing { json, headers: headers.clone() };
    let response = member.post(None, &initialize).await;
    let id = response.headers().get(SESSION_ID).and_then(|id| id.to_str().ok()).map(str::to_owned);
    let revision = mcp::accepted_revision(&initialize.json).to_owned();
    let mut session =
        MemberSession { route: member.path.clone(), id, revision, capabilities: 0, names: Vec::new() };
    let completing = async {
        let initialize_response = member.read_response(Some(&session), &initialize, response).await?;
        let revision = mcp::negotiated_revision(&initialize_response)
            .filter(|name| mcp::Revision::from_name(name).is_some());
        session.revision = revision.ok_or_else(|| {
            let cause = error_message(&initialize_response)
                .unwrap_or_else(|| "its protocol revision is not supported".into());
            let reason = mcp::host_reason(&initialize_response)
                .filter(|reason| !matches!(reason, Reason::StateUnavailable(_)))
                .unwrap_or(Reason::UpstreamUnreachable);
            Failure::not_run(reason, format!("no session could be opened: {cause}"))
                .with_source_of(&initialize_response)
        })?;
        session.capabilities = capabilities::read(&initialize_response);
        let json = Message::notification(Method::Initialized, "{}");
        let status = member.post(Some(&session), &Outgoing { json, headers: headers.clone() }).await.status();
        if status.is_success() {
            Ok(initialize_response.into_bytes())
        } else {
            Err(Failure::from_status(status, &[]))
        }
    };

    let timed_out = Failure::not_run(Reason::UpstreamUnreachable, "it did not complete the handshake");
    match timeout(MESSAGE_TIMEOUT, completing).await.unwrap_or(Err(timed_out)) {
        Ok(initialize_response) => Ok((session, initialize_response)),
        Err(failure) => {
            context.client.delete(&session, headers).await;
            Err(failure)
        }
    }
}

/// Gives a new session the client's log level and subscriptions.
async fn restore(member: &Member, uris: BTreeSet<String>) {
    let context = &member.context;
    member.send_log_level(MESSAGE_TIMEOUT).await;
    for uri in uris.iter().filter(|uri| member.subscriptions.locked().contains(*uri)) {
        let params = json!({ "uri": marks::own_uri(uri) });
        let request = context.request(Method::Subscribe, params, context.latest_headers());
        let _ = timeout(MESSAGE_TIMEOUT, member.request(&request)).await;
    }
}

/// Sends the client's notifications and responses.
async fn deliver(member: &Member, session: &Arc<MemberSession>) {
    loop {
        let message = member.dequeue().await;
        Box::pin(member.prepare_for_use()).await;
        let response = Box::pin(timeout(MESSAGE_TIMEOUT, member.post(Some(session), &message))).await;
        if mcp::value_at(&message.json, &["result", "roots"]).is_some() {
            member.startup.send_modify(|startup| startup.has_roots = true);
        }
        if response.is_ok_and(|response| is_lost(session, &response)) {
            member.mark_lost(session);
        }
    }
}

/// Reads the member's standalone stream. The open stream also keeps the session from expiring, without waking a
/// sleeping server. Returns if the session is lost, or the server offers no stream.
async fn listen(member: &Member, session: &Arc<MemberSession>) {
    let context = &member.context;
    let mut stream = ResumableStream::new(LISTEN_PAUSE_MIN, LISTEN_PAUSE_MAX);
    let mut attempted_at = Instant::now();
    let mut is_down = false;
    let mut is_attended = true;
    let watch_client = |is_attended| Box::pin(context.ledger.attendance.changed_from(is_attended));
    let mut client_change = context.client.trusts_read_only(&member.path).then(|| watch_client(true));
    loop {
        if !stream.is_attached() && attempted_at.elapsed() >= STABLE_AFTER {
            stream.reset_backoff();
        }
        let step = tokio::select! {
            biased;
            step = stream.next() => step,
            Some(()) = async { client_change.as_mut()?.await; Some(()) } => {
                stream.detach();
                is_attended = !is_attended;
                client_change = Some(watch_client(is_attended));
                StreamStep::Connect
            }
        };
        match step {
            StreamStep::Connect => {
                member.expire_lists();
                attempted_at = Instant::now();
            }
            StreamStep::Message(json) => {
                if let Ok(message) = Message::parse(json) {
                    Box::pin(member.receive(Some(session), message)).await;
                }
                continue;
            }
            StreamStep::Ended(_) => continue,
        }

        let headers = context.latest_headers();
        let response =
            Box::pin(member.get(Some(session), &headers, stream.last_event_id.as_ref(), is_attended)).await;
        if is_lost(session, &response) {
            return member.mark_lost(session);
        }

        let status = response.status();
        if status.is_success() && mcp::is_event_stream(response.headers()) {
            if is_down {
                is_down = false;
                Box::pin(member.announce_lists(session.capabilities)).await; // changes may have been missed
            }
            Box::pin(member.send_log_level(BLOCKING_MESSAGE_WAIT)).await;
            stream.attach(Messages::new(response));
        } else if is_denial(status) && response.extensions().get::<CallerRejected>().is_some() {
            // The client's token has expired, or lacks a claim that the member requires.
            context.wait_for_request_after(&headers).await;
            stream.reset_backoff();
        } else if status.is_client_error() && stream.last_event_id.is_some() {
            stream.restart(); // the server can't resume from that event
        } else if status.is_success() || status == StatusCode::METHOD_NOT_ALLOWED {
            return;
        } else if !is_down {
            is_down = true;
            let detail = format!("its notifications can't be received ({status})");
            Box::pin(context.warn(&member.path, MemberEvent::StreamLost, &detail)).await;
        }
    }
}

/// Keeps the session of a member without a stream from expiring. No member's idle timeout is shorter than the merged
/// route's.
async fn keep_alive(member: &Member, session: &MemberSession) {
    let context = &member.context;
    if session.id.is_none() {
        return;
    }
    loop {
        sleep(PING_PAUSE_MAX.min(context.client.current_route().idle_timeout / 3)).await;
        let ping = context.request(Method::Ping, "{}", context.latest_headers());
        let _ = Box::pin(timeout(MESSAGE_TIMEOUT, member.request(&ping))).await;
    }
}
