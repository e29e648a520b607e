//! The state of one gate: its queued, running and held calls.

use bytes::Bytes;
use ringway_mcp::channel::ServerBoundMessage;
use ringway_mcp::{self as mcp, Calls, Id, NOT_SERVED};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet, VecDeque};
use std::time::SystemTime;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Duration, Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// How long running calls and a final save may take when the server is stopping.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GatedCallKind {
    /// Forwarded even before the state is loaded.
    Handshake,
    /// A request whose result acknowledges no change, and is therefore forwarded without waiting for a save.
    Unheld,
    Tool,
    Other,
}

impl GatedCallKind {
    pub(super) fn from_method(method: &str) -> Self {
        match method {
            "initialize" | "server/discover" | "ping" => Self::Handshake,
            "tools/call" => Self::Tool,
            "logging/setLevel" | "resources/subscribe" | "resources/unsubscribe" | "completion/complete" => {
                Self::Unheld
            }
            _ if method.ends_with("/list") || mcp::is_streaming_method(method) => Self::Unheld,
            _ => Self::Other,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct GatedCall {
    pub(super) id: Box<RawValue>,
    pub(super) kind: GatedCallKind,
    /// Whether the client expects a task, and would reject a tool's result as malformed.
    pub(super) expects_task: bool,
    /// When the call entered its current stage.
    pub(super) since: Instant,
    /// When the call was sent to the server, in wall-clock time for comparison with file times.
    pub(super) started: SystemTime,
    /// Whether the call was cancelled. The server may still be working on it, but will probably not respond.
    pub(super) is_cancelled: bool,
    /// Whether the state's disk was nearly full during the call.
    pub(super) saw_low_space: bool,
}

impl GatedCall {
    pub(super) fn new(id: &RawValue, kind: GatedCallKind, request: &[u8]) -> Self {
        Self {
            id: id.to_owned(),
            kind,
            expects_task: mcp::work::may_concern_task(request)
                && mcp::value_at(request, &["params", "task"]).is_some(),
            since: Instant::now(),
            started: SystemTime::now(),
            is_cancelled: false,
            saw_low_space: false,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct GateState {
    /// Dropping this sender stops the server.
    pub(super) to_server: Option<mpsc::Sender<ServerBoundMessage>>,
    pub(super) to_client: Option<mpsc::Sender<ringway_mcp::Message>>,
    /// Calls that wait to start, with their requests.
    pub(super) queued: VecDeque<(GatedCall, Bytes)>,
    pub(super) running: HashMap<Id, GatedCall>,
    /// Running requests whose results are forwarded immediately.
    pub(super) unheld: HashSet<Id>,
    /// Finished calls that wait for a save, with their responses.
    pub(super) held: Vec<(GatedCall, Bytes)>,
    /// Pending requests that the gate itself has sent.
    pub(super) internal: HashMap<Id, oneshot::Sender<Bytes>>,

    /// Whether new calls are blocked because the folder is being scanned.
    pub(super) is_paused: bool,
    pub(super) is_serial: bool,
    /// Whether the state's disk was nearly full when it was last measured.
    pub(super) is_space_low: bool,
    /// Until this time, results are forwarded without waiting for a save (`max_state_lag`).
    pub(super) may_lag_until: Option<Instant>,
    /// When the first unsaved result was forwarded.
    pub(super) lagging_since: Option<Instant>,
    /// Whether the next tool call must fail, to report lost changes to the model.
    pub(super) is_loss_unreported: bool,
    /// Whether the next tool call must fail, to report an import or a restore to the model.
    pub(super) is_replacement_unreported: bool,

    pub(super) offers_state: bool,
    /// The client's revision, if it is sessionless.
    pub(super) modern_revision: Option<Value>,
    /// Whether the server has received a call that may have changed its state.
    pub(super) is_used: bool,
    /// When the server was requested to stop.
    pub(super) stopping_since: Option<Instant>,
    pub(super) interrupted: CancellationToken,
    /// Whether the server has closed its output.
    pub(super) has_ended: bool,
}

impl GateState {
    /// The position of the first queued call that may start now.
    pub(super) fn next_to_start(&self) -> Option<usize> {
        if self.is_paused || self.has_ended || self.stopping_since.is_some() {
            return None;
        }
        let is_tool_running =
            self.is_serial && self.running.values().any(|call| call.kind == GatedCallKind::Tool);
        self.queued.iter().position(|(call, _)| !is_tool_running || call.kind != GatedCallKind::Tool)
    }
}

#[derive(Debug)]
pub(super) struct Gate(pub(super) watch::Sender<GateState>);

impl Gate {
    pub(super) fn read<T>(&self, read: impl FnOnce(&GateState) -> T) -> T {
        read(&self.0.borrow())
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut GateState) -> T) -> T {
        let mut result = None;
        self.0.send_modify(|state| result = Some(change(state)));
        result.expect("send_modify calls the closure")
    }

    pub(super) async fn wait_until(&self, condition: impl FnMut(&GateState) -> bool) {
        let _ = self.0.subscribe().wait_for(condition).await;
    }

    /// Resolves [`STOP_TIMEOUT`] after the server was requested to stop.
    pub(super) async fn wait_stop_timeout(&self) {
        self.wait_until(|state| state.stopping_since.is_some()).await;
        sleep_until(self.read(|state| state.stopping_since).unwrap_or_else(Instant::now) + STOP_TIMEOUT)
            .await;
    }

    pub(super) async fn send_to_server(&self, message: Bytes) {
        if let Some(to) = self.read(|state| state.to_server.clone()) {
            let _ = to.send(crate::typed(message).into()).await;
        }
    }

    pub(super) async fn send_to_client(&self, message: Bytes) {
        if let Some(to) = self.read(|state| state.to_client.clone()) {
            let _ = to.send(crate::typed(message)).await;
        }
    }

    /// Fails a call with an error for the model. `response` is the server's result, if that is still true.
    pub(super) async fn fail(&self, call: GatedCall, explanation: &str, response: Option<&[u8]>) {
        if call.kind != GatedCallKind::Tool || call.expects_task {
            let data = json!({ "reason": "state_unavailable", "mayHaveRun": response.is_some() });
            return self
                .send_to_client(mcp::error_body(&Calls::One(call.id), NOT_SERVED, explanation, Some(&data)))
                .await;
        }

        let server_content = response.and_then(|response| mcp::value_at(response, &["result", "content"]));
        let mut content = vec![json!({ "type": "text", "text": explanation })];
        content.extend(
            server_content
                .and_then(|server_content| serde_json::from_str::<Vec<Value>>(server_content).ok())
                .unwrap_or_default(),
        );
        let mut result = json!({ "content": content, "isError": true });
        if self.read(|state| state.modern_revision.is_some()) {
            result["resultType"] = "complete".into();
        }
        self.send_to_client(mcp::result_body(&call.id, &result)).await;
    }
}
