//! An MCP client that pings through every node, and repeats its workload through random ones.

use super::expectation::{Expectation, ToolWatch};
use super::tally::{Outcome, Seen};
use super::traffic::Traffic;
use super::workload::{Workload, invoke, is_from_server, new_id};
use crate::connector::{McpClient, with_timeout};
use crate::timers::SESSION_CLOSE_TIMEOUT;
use crate::tool_call::ToolCall;
use ringway_chaos::dice::SeededRng;
use ringway_client::Error;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use tokio::time::Instant;

/// Among more nodes, sessions keep their entry nodes and pause longer, so that the test's load does not grow with the cluster.
pub(super) const FULL_LOAD_NODES_MAX: usize = 12;

/// A replacement causes one refusal, and a call can meet a few replacements in a rollout. A further refusal is a failure.
const REFUSALS_MAX: usize = 3;

pub(super) struct Session {
    index: usize,
    client: McpClient,
    workload: Arc<Workload>,
    expected: Option<Expectation>,
    /// Whether a call was refused since the last check of the state.
    is_told: bool,
    traffic: Arc<Traffic>,
    rng: SeededRng,
    tools: ToolWatch,
    /// The node that got the last request.
    entry: String,
}

#[derive(Clone, Copy)]
enum Request<'a> {
    /// Goes to the named node, if that still gets requests.
    Ping(&'a str),
    List,
    Call(&'a ToolCall, &'a str),
}

struct Failed {
    outcome: Outcome,
    is_from_server: bool,
}

/// The step of a session whose state is compared with a snapshot. All sessions take each step before any takes the next.
#[derive(Clone, Copy)]
pub(super) enum SnapshotStep {
    Forget,
    Write,
    Read,
}

impl Session {
    pub(super) fn new(
        client: McpClient,
        workload: Arc<Workload>,
        traffic: Arc<Traffic>,
        rng: SeededRng,
    ) -> Self {
        let index = traffic.tally.locked().add_session(&workload.listing.path, client.node());
        let expected = workload.read.as_ref().map(|(_, blank)| blank.clone());
        // Don't watch a merged route's tool list, which omits members that are restarting. The members are tested in
        // sessions of their own.
        let tools = if workload.listing.members.is_empty() { ToolWatch::NoneYet } else { ToolWatch::Off };
        let entry = client.node().unwrap_or_default().to_owned();
        Self { tools, index, client, workload, expected, is_told: false, traffic, rng, entry }
    }

    pub(super) async fn run_round(&mut self) -> Outcome {
        let began = Instant::now();
        let outcome = Box::pin(self.send_requests()).await.err().unwrap_or(Outcome::Served);
        self.traffic.end_round(self.index, began, outcome);
        outcome
    }

    pub(super) async fn renew_snapshot(&mut self, step: SnapshotStep) {
        // Failures are already recorded in the tally.
        match step {
            SnapshotStep::Forget => self.expected = Some(Expectation::Unchanged(None)),
            SnapshotStep::Write => _ = self.write().await,
            SnapshotStep::Read => _ = self.read().await,
        }
    }

    pub(super) fn uses_snapshots(&self) -> bool {
        matches!(self.expected, Some(Expectation::Unchanged(_)))
    }

    /// Returns whether the session has ended.
    pub(super) async fn close(&mut self) -> bool {
        self.pick_entry(None);
        let closed = with_timeout(SESSION_CLOSE_TIMEOUT, self.client.close()).await;
        matches!(closed, Ok(()) | Err(Error::Status { status: 404, .. }))
    }

    async fn send_requests(&mut self) -> Result<(), Outcome> {
        let mut nodes = self.traffic.entry_nodes();
        if nodes.len() > FULL_LOAD_NODES_MAX {
            nodes = vec![self.entry.clone()];
        }
        let mut requests = Vec::from_iter(nodes.iter().map(|node| Request::Ping(node)));
        requests.push(Request::List);
        for request in requests {
            self.send(request).await.map_err(|failed| failed.outcome)?;
        }
        // Read first, since a write could hide a loss.
        if self.expected.as_ref().is_some_and(|expected| !expected.has_no_writes()) {
            self.read().await?;
        }
        if self.uses_snapshots() { Ok(()) } else { self.write().await }
    }

    async fn write(&mut self) -> Result<(), Outcome> {
        let Some(write) = &self.workload.clone().write else { return Ok(()) };
        let id = new_id();
        self.send(Request::Call(write, &id)).await.map_err(|failed| failed.outcome)?;
        if let Some(expected) = &mut self.expected {
            expected.record_write(id);
        }
        Ok(())
    }

    async fn read(&mut self) -> Result<(), Outcome> {
        let Some((read, _)) = &self.workload.clone().read else { return Ok(()) };
        let ids = self.expected.as_ref().map(Expectation::lookup_ids).unwrap_or_default();
        let mut text = String::new();
        for id in &ids {
            match self.send(Request::Call(read, id)).await {
                Ok(result) => text += &result,
                // Many servers report missing data as an error.
                Err(Failed { is_from_server: true, .. }) => {}
                Err(Failed { outcome, .. }) => return Err(outcome),
            }
        }

        let Some(expected) = &mut self.expected else { return Ok(()) };
        let before = expected.clone();
        let is_told = std::mem::take(&mut self.is_told);
        if !expected.check(&text) {
            self.observe(Instant::now(), Seen::Loss { mismatch: before.describe_mismatch(&text), is_told });
        }
        Ok(())
    }

    /// Sends a request, and records the outcome. Repeats a refused call, as a model does.
    async fn send(&mut self, request: Request<'_>) -> Result<String, Failed> {
        let mut refusals = 0;
        loop {
            let began = Instant::now();
            match self.send_once(request).await {
                Ok(text) => {
                    self.observe(began, Seen::Result { owner: self.client.node().map(str::to_owned) });
                    return Ok(text);
                }
                Err(Error::Refused(_)) if refusals < REFUSALS_MAX => {
                    refusals += 1;
                    self.is_told = true;
                    self.observe(began, Seen::Refusal { has_session: self.client.session_id().is_some() });
                }
                Err(error) => {
                    let is_from_server = is_from_server(&error);
                    let outcome = self.observe(began, Seen::Error { entry: self.entry.clone(), error });
                    return Err(Failed { outcome, is_from_server });
                }
            }
        }
    }

    async fn send_once(&mut self, request: Request<'_>) -> Result<String, Error> {
        let entry = self.pick_entry(match request {
            Request::Ping(node) => Some(node),
            Request::List | Request::Call(..) => None,
        });
        let response = Box::pin(async {
            match request {
                Request::Ping(_) => self.client.ping().await.map(|()| String::new()),
                Request::List => {
                    self.tools.check(self.client.list_tools().await?.len()).map(|()| String::new())
                }
                Request::Call(call, id) => invoke(&mut self.client, call, id).await,
            }
        });
        self.traffic.await_response(&entry, response).await
    }

    fn observe(&self, began: Instant, seen: Seen) -> Outcome {
        self.traffic.observe(self.index, began, seen)
    }

    /// Points the client at `first` and then the other nodes in random order, and returns the first node's name.
    fn pick_entry(&mut self, first: Option<&str>) -> String {
        let mut nodes = Vec::from_iter(self.traffic.rotation.locked().clone());
        self.rng.shuffle(&mut nodes);
        let first = first.or((nodes.len() > FULL_LOAD_NODES_MAX).then_some(&self.entry));
        if let Some(index) = nodes.iter().position(|(name, _)| Some(name.as_str()) == first) {
            nodes.swap(0, index);
        }
        self.client.transport.urls =
            nodes.iter().map(|(_, origin)| format!("{origin}{}", self.workload.listing.path)).collect();
        self.entry = nodes.into_iter().next().unwrap_or_default().0;
        self.entry.clone()
    }
}
