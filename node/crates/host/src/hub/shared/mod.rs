//! Keeps the callers of a shared server apart.
//!
//! [`from_clients`] and [`from_server`] screen the two directions. [`attribution`] finds the caller of a message that
//! names no call, and [`owners`] records who may use a task. [`turns`] keeps calls and [`tasks`] from overlapping, and
//! [`lists`] answers for a busy server. [`revisions`] lets clients of all revisions use one process. [`advance`] runs
//! the steps that have been waiting.

mod advance;
mod attribution;
mod from_clients;
mod from_server;
mod lists;
mod own_requests;
mod owners;
mod revisions;
mod tasks;
#[cfg(test)]
mod tests;
mod turns;

use super::{HandshakeState, Hub, HubCall, SessionNumber, release};
use attribution::{DeferredRequest, ProcessHistory};
use bytes::Bytes;
use lists::KnownLists;
use own_requests::OwnRequests;
use owners::{Owner, Owners};
use ringway_mcp::{self as mcp, Id, Json, LOG_LEVELS};
use serde::de::DeserializeOwned;
use serde_json::json;
use serde_json::value::RawValue;
use std::collections::{BTreeMap, VecDeque};
use tokio::time::Instant;
use turns::TrackedCall;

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
    /// Whether the client has been told that log messages are withheld.
    has_log_notice: bool,
}

#[derive(Default)]
pub(super) struct Isolation {
    route: String,
    /// Whether a request of the server is refused unless its caller is certain.
    refuses_unattributed: bool,
    /// Requests that have not been sent to the server, oldest first.
    queue: VecDeque<QueuedRequest>,
    /// The calls and tasks that the server may be working on, except subscriptions and `initialize`.
    calls: BTreeMap<u64, TrackedCall>,
    owners: Owners,
    deferred: Vec<DeferredRequest>,
    history: ProcessHistory,
    lists: KnownLists,
    own_requests: OwnRequests,
    last_task_end: Option<Instant>,
    has_responded: bool,
}

struct QueuedRequest {
    session: SessionNumber,
    id: Id,
    method: String,
    message: Bytes,
}

impl Hub {
    /// Creates a hub for all callers of a route. The handshake does not depend on any client.
    pub(crate) fn new_shared(route: &str, is_serial: bool, is_sessionless: bool) -> Self {
        let isolation = Isolation { route: route.to_owned(), ..Isolation::default() };
        let mut hub = Self { is_serial, is_shared: true, isolation, ..Self::default() };
        let context = HubCall { session: NO_SESSION, is_streaming: false, is_tool: false };
        if is_sessionless {
            hub.handshake = HandshakeState::Done(revisions::initialize_refusal());
        } else if let Some((call, request)) = hub.calls.renumber(&revisions::initialize_request(), context) {
            hub.handshake = HandshakeState::Sent(call.number, Vec::new());
            hub.calls.start(call);
            hub.outbox.push_back(request);
        }
        hub
    }

    pub(crate) fn refusing_unattributed(mut self, refuses: bool) -> Self {
        self.isolation.refuses_unattributed = refuses;
        self
    }

    /// Returns whether a shared server has sent no response yet, and has got no call that may have run.
    pub(super) fn is_starting(&self) -> bool {
        self.is_shared
            && !self.isolation.has_responded
            && !self.isolation.calls.values().any(|call| needs_turn(&call.method))
    }

    /// After the server has died, releases the sessions whose calls were all still queued.
    pub(super) fn release_waiting_sessions(mut self) {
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
    serde_json::from_str(mcp::value_at(Json::valid(message), path)?).ok()
}

fn elements_at<'a>(message: &'a [u8], path: &[&str]) -> Vec<&'a str> {
    let elements = mcp::value_at(Json::valid(message), path)
        .and_then(|json| serde_json::from_str::<Vec<&RawValue>>(json).ok());
    elements.into_iter().flatten().map(RawValue::get).collect()
}

fn id_at(message: &[u8], path: &[&str]) -> Option<Id> {
    parse_at::<Box<_>>(message, path).as_deref().map(Id::from_raw)
}

fn log_level_at(message: &[u8], path: &[&str]) -> Option<usize> {
    let name: String = parse_at(message, path)?;
    LOG_LEVELS.iter().position(|level| *level == name)
}
