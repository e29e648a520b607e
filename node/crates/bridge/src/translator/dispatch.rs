//! Takes the client's messages, and answers the methods that 2026-07-28 has removed.

use super::call::Call;
use super::link::{CallContext, CallError};
use super::session::Session;
use super::subscriptions::Subscriptions;
use crate::pipe::ServerBoundMessage;
use crate::timers::FLUSH_TIMEOUT;
use ringway_mcp::call_signal::CallSignal;
use ringway_mcp::{
    INVALID_PARAMS, Id, Kind, LOG_LEVELS, METHOD_NOT_FOUND, Message, Method, NotificationTarget, RawObject,
};
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::task::JoinSet;

struct Dispatcher {
    session: Arc<Session>,
    /// The result of `initialize`.
    greeting: String,
    subscriptions: Mutex<Subscriptions>,
}

struct RunningCall {
    /// Dropping this cancels the call.
    cancel: oneshot::Sender<()>,
    signal: watch::Sender<Option<CallSignal>>,
}

/// Serves a session until it or its server ends.
pub(super) async fn run(
    session: Arc<Session>,
    greeting: RawObject<'static>,
    mut messages: mpsc::Receiver<ServerBoundMessage>,
) {
    let subscriptions = Mutex::new(Subscriptions::new(session.clone(), &greeting.object("capabilities")));
    let dispatcher =
        Arc::new(Dispatcher { session: session.clone(), greeting: greeting.to_string(), subscriptions });
    let mut calls = JoinSet::new();
    let mut running = HashMap::<Id, RunningCall>::new();
    // The session's owner replaces an outdated translator: by one at another replica, or by the server's own session.
    while !(session.is_outdated() && calls.is_empty() && messages.is_empty()) {
        let message = tokio::select! {
            message = messages.recv() => message,
            Some(_) = calls.join_next() => {
                running.retain(|_, call| !call.cancel.is_closed());
                continue;
            }
            () = session.exited() => break,
        };
        let Some(message) = message else { return };
        if let Some(origin) = &message.origin {
            session.headers.locked().clone_from(&origin.headers);
        }
        if let Some((signal, id)) = CallSignal::read(&message.message)
            && let Some(call) = running.get(&Id::from_raw(&id))
        {
            call.signal.send_replace(Some(signal));
        }
        match message.message.kind() {
            Kind::Request { id, .. } => {
                let (cancel, cancelled) = oneshot::channel();
                let context = CallContext { origin: message.origin, ..CallContext::default() };
                running.insert(Id::from_raw(id), RunningCall { cancel, signal: context.signal.clone() });
                calls.spawn(dispatcher.clone().serve(message.message, context, cancelled));
            }
            Kind::Response { .. } => session.questions.on_response(message.message),
            Kind::Notification(NotificationTarget::Cancelled(id)) => drop(running.remove(id)),
            Kind::Notification(_) if message.message.memory().is_some() => {
                session.pass_to_host(message.message)
            }
            Kind::Notification(_) => {} // 2026-07-28 has no other notifications from clients
        }
    }
    drop(messages);
    let _ = tokio::time::timeout(FLUSH_TIMEOUT, calls.join_all()).await;
}

impl Dispatcher {
    async fn serve(
        self: Arc<Self>,
        request: Message,
        context: CallContext,
        cancelled: oneshot::Receiver<()>,
    ) {
        let method = request.method_name();
        let mut call = Call::new(&self.session, &method, context);
        let outcome = tokio::select! {
            biased;
            _ = cancelled => return call.close().await,
            outcome = self.answer(&request, &mut call) => outcome,
        };
        let response = match outcome {
            Ok(result) => Message::result(request.id(), result),
            Err(error) => error.into_response(request.id()),
        };
        self.session.output.send(response).await;
        call.close().await;
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the server gets all other methods")]
    async fn answer(&self, request: &Message, call: &mut Call<'_>) -> Result<String, CallError> {
        let invalid = || CallError::new(INVALID_PARAMS, "Invalid params");
        let params = request.raw(&["params"]).filter(|json| *json != "null");
        let params = RawObject::parse(params.unwrap_or("{}")).ok_or_else(invalid)?;
        let text = |key| params.get::<String>(key).ok_or_else(invalid);
        match request.method() {
            Method::Initialize => {
                self.subscriptions.lock().await.renew().await;
                return Ok(self.greeting.clone());
            }
            Method::Ping => {}
            Method::SetLevel => {
                let wanted = text("level")?;
                let level = LOG_LEVELS.into_iter().find(|level| *level == wanted).ok_or_else(invalid)?;
                *self.session.log_level.locked() = Some(level);
            }
            Method::Subscribe => self.subscriptions.lock().await.subscribe(text("uri")?).await?,
            Method::Unsubscribe => self.subscriptions.lock().await.unsubscribe(&text("uri")?).await,
            method if method.is_streaming() || request.method_name().starts_with("tasks/") => {
                return Err(CallError::new(METHOD_NOT_FOUND, "Method not found"));
            }
            // Drop the `task` parameter, as a server without task support ignores it (2025-11-25, tasks).
            Method::CallTool => return call.run(&params.without(|key| key == "task")).await,
            _ => return call.run(&params).await,
        }
        Ok("{}".to_owned())
    }
}
