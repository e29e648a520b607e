//! Keeps the callers of a shared server apart.
//!
//! Over stdio, a server's requests and log messages name no call. Such a message is delivered only if all work that
//! could have caused it belongs to one caller. Calls take turns by default, which makes that the normal case.
//!
//! [`from_clients`] and [`from_server`] screen the two directions, and [`owners`] records who may use a task.
//! [`eras`] lets clients of all revisions use one process.

mod eras;
mod from_clients;
mod from_server;
mod owners;
#[cfg(test)]
mod tests;
mod turns;

use super::{HandshakeState, Hub, HubCall, SessionNumber, release};
use bytes::Bytes;
use from_server::DeferredRequest;
use owners::{Owner, Owners};
use ringway_mcp::{self as mcp, Id, LOG_LEVELS};
use serde::de::DeserializeOwned;
use serde_json::json;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// How long a cancellation is withheld from the server. Servers don't respond to cancelled calls, and only a response
/// proves that a call has stopped writing and asking.
const CANCEL_DELAY: Duration = Duration::from_secs(2);
/// How long a server is assumed to keep working on a call after its cancellation.
const CANCELLED_LINGER: Duration = Duration::from_secs(60);
/// The session of the hub's own `initialize`. Real sessions count from 1.
const NO_SESSION: SessionNumber = 0;

const CLIENT_CAPABILITIES: [&str; 3] = ["sampling", "elicitation", "roots"];
const PROGRESS_TOKEN: [&str; 3] = ["params", "_meta", "progressToken"];
const RELATED_TASK: [&str; 4] = ["params", "_meta", "io.modelcontextprotocol/related-task", "taskId"];

/// The settings of a session that the hub applies in place of the server.
#[derive(Default)]
pub(super) struct ClientSettings {
    /// The kinds of server request that the client supports. `None` if the client has not sent `initialize`.
    capabilities: Option<Vec<&'static str>>,
    supports_url_elicitation: bool,
    /// An index into [`LOG_LEVELS`].
    log_level: usize,
}

#[derive(Default)]
pub(super) struct Isolation {
    route: String,
    /// Requests that have not been sent to the server, oldest first.
    queue: VecDeque<QueuedRequest>,
    /// The calls that the server may be working on, except subscriptions and `initialize`.
    calls: BTreeMap<u64, TrackedCall>,
    owners: Owners,
    deferred: Vec<DeferredRequest>,
    last_warning: Option<Instant>,
}

struct QueuedRequest {
    session: SessionNumber,
    id: Id,
    method: String,
    message: Bytes,
}

struct TrackedCall {
    owner: Owner,
    method: String,
    /// The task that the call reads or changes.
    task: Option<String>,
    creates_task: bool,
    stage: CallStage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CallStage {
    Running,
    /// The client has cancelled the call or left, and the server has not been told yet.
    Abandoned {
        until: Instant,
    },
    Cancelled {
        until: Instant,
    },
}

impl TrackedCall {
    fn has_turn(&self) -> bool {
        needs_turn(&self.method) && !matches!(self.stage, CallStage::Cancelled { .. })
    }

    fn deadline(&self) -> Option<Instant> {
        match self.stage {
            CallStage::Running => None,
            CallStage::Abandoned { until } | CallStage::Cancelled { until } => Some(until),
        }
    }
}

impl Isolation {
    /// Returns whether another session waits for a call of `session`.
    pub(super) fn is_blocking_others(&self, session: SessionNumber) -> bool {
        self.calls.values().any(|call| call.has_turn() && call.owner.session == session)
            && self.queue.iter().any(|request| request.session != session)
    }
}

impl Hub {
    /// Creates a hub for all callers of a route. The handshake does not depend on any client.
    pub(in crate::server) fn new_shared(route: &str, is_serial: bool, is_sessionless: bool) -> Self {
        let isolation = Isolation { route: route.to_owned(), ..Isolation::default() };
        let mut hub = Self { is_serial, is_shared: true, isolation, ..Self::default() };
        let context = HubCall { session: NO_SESSION, is_streaming: false, is_tool: false };
        if is_sessionless {
            hub.handshake = HandshakeState::Done(eras::initialize_refusal());
        } else if let Some((call, request)) = hub.calls.renumber(&eras::initialize_request(), context) {
            hub.handshake = HandshakeState::Sent(call.number, Vec::new());
            hub.calls.start(call);
            hub.outbox.push_back(request);
        }
        hub
    }

    /// After the server has died, releases the sessions whose calls were all still queued.
    pub(super) fn release_waiting_sessions(mut self) {
        // Sessions would retry forever at a server that can't start.
        if matches!(self.handshake, HandshakeState::Sent(..)) {
            return;
        }
        for (number, session) in std::mem::take(&mut self.sessions) {
            let is_waiting = self.isolation.queue.iter().any(|request| request.session == number);
            if is_waiting && !self.running_calls().any(|call| call.session == number && !call.is_streaming) {
                release(session.link);
            }
        }
    }

    /// Tells the sessions of a closing hub to list again, since the next process may run another command.
    pub(super) async fn announce_list_changes(&mut self) {
        let HandshakeState::Done(handshake) = &self.handshake else { return };
        let is_offered = |kind: &&str| mcp::value_at(handshake, &["result", "capabilities", kind]).is_some();
        let kinds: Vec<_> = ["tools", "prompts", "resources"].into_iter().filter(is_offered).collect();
        for session in Vec::from_iter(self.sessions.keys().copied()) {
            for kind in &kinds {
                let message =
                    json!({ "jsonrpc": "2.0", "method": format!("notifications/{kind}/list_changed") });
                self.send_to_session(session, message.to_string().into()).await;
            }
        }
    }

    pub(super) fn track_call(&mut self, number: u64, session: SessionNumber, method: &str, request: &[u8]) {
        let Some(owner) = self.owner_of(session).filter(|_| !mcp::is_streaming_method(method)) else {
            return;
        };
        let task = method.starts_with("tasks/").then(|| parse_at(request, &["params", "taskId"])).flatten();
        let creates_task = mcp::value_at(request, &["params", "task"]).is_some();
        let call =
            TrackedCall { owner, method: method.to_owned(), task, creates_task, stage: CallStage::Running };
        self.isolation.calls.insert(number, call);
    }

    /// Returns whether the server must not be told of a call's cancellation yet. See [`CANCEL_DELAY`].
    pub(super) fn defer_cancellation(&mut self, number: u64) -> bool {
        let Some(call) = self.isolation.calls.get_mut(&number) else { return false };
        match call.stage {
            CallStage::Running => call.stage = CallStage::Abandoned { until: Instant::now() + CANCEL_DELAY },
            CallStage::Abandoned { .. } => return true,
            CallStage::Cancelled { .. } => return false,
        }

        // A call that waits for an answer can't finish.
        let session = call.owner.session;
        let is_running =
            |call: &TrackedCall| call.owner.session == session && call.stage == CallStage::Running;
        if call.has_turn() && !self.isolation.calls.values().any(is_running) {
            self.fail_server_requests(|request| request.session == session);
        }
        true
    }

    fn owner_of(&self, session: SessionNumber) -> Option<Owner> {
        Some(Owner { caller: self.sessions.get(&session)?.caller, session })
    }
}

/// Returns `false` for the requests that a client needs to connect, listen and poll during another client's long call.
fn needs_turn(method: &str) -> bool {
    let is_setup = matches!(
        method,
        "initialize"
            | "server/discover"
            | "ping"
            | "logging/setLevel"
            | "resources/subscribe"
            | "resources/unsubscribe"
    );
    let is_lookup =
        method.ends_with("/list") || method.starts_with("tasks/") || method == "completion/complete";
    !(is_setup || is_lookup || mcp::is_streaming_method(method))
}

fn parse_at<T: DeserializeOwned>(message: &[u8], path: &[&str]) -> Option<T> {
    serde_json::from_str(mcp::value_at(message, path)?).ok()
}

fn id_at(message: &[u8], path: &[&str]) -> Option<Id> {
    parse_at::<Box<_>>(message, path).as_deref().map(Id::from_raw)
}

fn log_level_at(message: &[u8], path: &[&str]) -> Option<usize> {
    let name: String = parse_at(message, path)?;
    LOG_LEVELS.iter().position(|level| *level == name)
}
