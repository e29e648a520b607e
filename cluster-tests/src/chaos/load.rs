//! The clients: MCP sessions that are called through any node, each with at most one counting call in flight.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::answers;
use super::context::RunContext;
use super::ledger::{
    Call, CallKind, FollowUp, Outcome, Ownership, RecoveryGoal, RunTime, SILENT_OWNER_LIMIT, SessionNo,
};
use super::options::Upstreams;
use crate::dice::SeededRng;
use crate::real::http::{self, HttpResponse};
use crate::real::mcp::{self, Session};

/// Concurrency when opening sessions, and for the final check.
const CONCURRENCY: usize = 32;

/// Concurrency of recovery probes after a fault: all sessions of a small run, but no flood in a large one.
const PROBES_MAX: usize = 512;

/// Bounds of the backoff before an unserved session is called again.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// The client looks up the session's owner after one in this many calls.
const CALLS_PER_LOOK_UP: usize = 50;

/// A session is abandoned after this many consecutive "gone" responses, spanning at least this time.
const GONE_RESPONSES: u32 = 5;
const GONE_AFTER: Duration = Duration::from_secs(5);

/// How long each session is retried in the final check.
const FINAL_TIMEOUT: Duration = Duration::from_secs(20);

/// A stream counts as silent if an expected event takes this long; events take milliseconds.
const EVENT_TIMEOUT: Duration = Duration::from_secs(3);

/// Calls are sent in small batches, since the timer can't resolve shorter times.
const TICK: Duration = Duration::from_millis(2);

/// A client with its session.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) no: SessionNo,
    pub(super) session: Session,
    /// Held during each call whose order matters.
    turn: Arc<tokio::sync::Mutex<()>>,
    next_id: AtomicU64,
    is_abandoned: AtomicBool,
    /// When the consecutive "gone" responses started, and their count.
    gone: Mutex<Option<(RunTime, u32)>>,
    /// The number of events received on the client's stream, if it has one.
    pub(super) events: AtomicU64,
}

impl Client {
    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }

    pub(super) fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }
}

/// The load generator, with all its clients.
#[derive(Debug)]
pub(super) struct Load {
    context: Arc<RunContext>,
    upstreams: Upstreams,
    /// All clients ever opened.
    clients: Mutex<BTreeMap<SessionNo, Arc<Client>>>,
    /// The clients that are still being called, unordered.
    in_use: Mutex<Vec<Arc<Client>>>,
    probe_permits: Semaphore,
}

impl Load {
    pub(super) fn new(context: Arc<RunContext>, upstreams: Upstreams) -> Load {
        let (clients, in_use) = (Mutex::default(), Mutex::default());
        Load { context, upstreams, clients, in_use, probe_permits: Semaphore::new(PROBES_MAX) }
    }

    pub(super) async fn open_all(self: &Arc<Self>, count: u32) -> anyhow::Result<Vec<Arc<Client>>> {
        let mut opening = JoinSet::new();
        let mut opened = Vec::new();
        for _ in 0..count {
            if opening.len() >= CONCURRENCY {
                opened.extend(opening.join_next().await.transpose()?.transpose()?);
            }
            let load = self.clone();
            opening.spawn(async move { load.open().await });
        }
        while let Some(client) = opening.join_next().await {
            opened.push(client??);
        }
        Ok(opened)
    }

    /// Calls random sessions at `rate` per second until the future is dropped.
    pub(super) async fn generate_calls(self: Arc<Self>, rate: u32, mut rng: SeededRng) {
        let mut ticks = tokio::time::interval(TICK);
        let mut due = 0.0;
        let mut before = Instant::now();
        loop {
            ticks.tick().await;
            due += before.elapsed().as_secs_f64() * f64::from(rate);
            before = Instant::now();
            while due >= 1.0 {
                due -= 1.0;
                let Some(client) = self.random_client(&mut rng) else { continue };
                let kind = match rng.below(10) {
                    0 => CallKind::WhoAmI,
                    1 | 2 => CallKind::Read,
                    _ => CallKind::Count,
                };
                // A client with a call in flight sends no other.
                if let Ok(turn) = client.turn.clone().try_lock_owned() {
                    let load = self.clone();
                    let looks_up = rng.below(CALLS_PER_LOOK_UP) == 0;
                    tokio::spawn(async move {
                        load.send_call(&client, kind, &[]).await;
                        drop(turn);
                        if looks_up {
                            load.look_up_owner(&client).await;
                        }
                    });
                }
            }
        }
    }

    /// Retries each unrecovered session through unaffected nodes until it is served. Uses read-only calls, so that the
    /// counting calls keep their order.
    pub(super) fn probe_until_served(self: &Arc<Self>, wait: RecoveryGoal, without: &[String]) {
        for no in self.context.ledger().waiting(wait) {
            let Some(client) = self.clients().get(&no).cloned() else { continue };
            let load = self.clone();
            let without = without.to_vec();
            tokio::spawn(async move {
                let mut pause = RETRY_MIN;
                loop {
                    let Ok(permit) = load.probe_permits.acquire().await else { return };
                    // Another call may have succeeded meanwhile, or the fault may be over.
                    if !load.context.ledger().is_waiting(wait, no) {
                        return;
                    }
                    load.send_call(&client, CallKind::Read, &without).await;
                    drop(permit);
                    sleep(pause).await;
                    pause = (pause * 3 / 2).min(RETRY_MAX);
                }
            });
        }
    }

    /// Calls every session once more after all faults. Returns the number of streams that missed the resulting event.
    pub(super) async fn final_check(self: &Arc<Self>) -> anyhow::Result<u32> {
        let clients: Vec<Arc<Client>> = self.clients().values().cloned().collect();
        let mut calls = JoinSet::new();
        let mut silent = 0;
        for client in clients {
            if calls.len() >= CONCURRENCY {
                silent += calls.join_next().await.transpose()?.map_or(0, u32::from);
            }
            let load = self.clone();
            calls.spawn(async move { load.final_check_one(&client).await });
        }
        while let Some(is_silent) = calls.join_next().await {
            silent += u32::from(is_silent?);
        }
        Ok(silent)
    }

    /// Identifies the sessions in a server process, and notifies the ledger that they will lose their state.
    pub(super) async fn expect_loss_of(self: &Arc<Self>, pid: libc::pid_t) -> anyhow::Result<()> {
        self.locate_all().await?;
        self.context.ledger().expect_server_kill(pid);
        Ok(())
    }

    /// Calls every session until the ledger knows its server and its counter, and so any state that it has lost.
    pub(super) async fn locate_all(self: &Arc<Self>) -> anyhow::Result<()> {
        let clients = self.active_clients().clone();
        for batch in clients.chunks(CONCURRENCY) {
            let locating: JoinSet<_> =
                batch.iter().map(|client| self.clone().locate(client.clone())).collect();
            timeout(FINAL_TIMEOUT, locating.join_all())
                .await
                .context("a session does not name its server")?;
        }
        Ok(())
    }

    /// Retries a counting call in every session until it succeeds or the time is `until`. Unlike a read, such a call
    /// needs the session's state.
    pub(super) async fn count_all(self: &Arc<Self>, until: RunTime, without: &[String]) {
        let mut counting = JoinSet::new();
        for client in self.active_clients().clone() {
            let (load, without) = (self.clone(), without.to_vec());
            counting.spawn(async move {
                let _permit = load.probe_permits.acquire().await;
                let _turn = client.turn.lock().await;
                while !load.send_call(&client, CallKind::Count, &without).await.is_success()
                    && load.context.now() < until
                {
                    sleep(RETRY_MIN).await;
                }
            });
        }
        counting.join_all().await;
    }

    async fn locate(self: Arc<Self>, client: Arc<Client>) {
        let _turn = client.turn.lock().await;
        // The first two calls settle an earlier loss, so that the ledger can't confuse it with the next one.
        for kind in [CallKind::WhoAmI, CallKind::Count, CallKind::WhoAmI] {
            while !client.is_abandoned() && !self.send_call(&client, kind, &[]).await.is_success() {
                sleep(RETRY_MIN).await;
            }
        }
    }

    /// The number of sessions that are being called.
    pub(super) fn in_use(&self) -> usize {
        self.active_clients().len()
    }

    fn random_client(&self, rng: &mut SeededRng) -> Option<Arc<Client>> {
        let clients = self.active_clients();
        clients.get(rng.below(clients.len())).cloned()
    }

    async fn open(self: &Arc<Self>) -> anyhow::Result<Arc<Client>> {
        let target = self.context.targets.pick(&[]).context("no node to open a session at")?;
        let session = timeout(self.context.deadline, Session::open(&target.url()))
            .await
            .with_context(|| format!("no session from {} in time", target.name))??;
        let no = self.context.ledger().add_session();
        let client = Arc::new(Client {
            no,
            session,
            turn: Arc::default(),
            next_id: AtomicU64::new(2),
            is_abandoned: AtomicBool::new(false),
            gone: Mutex::new(None),
            events: AtomicU64::new(0),
        });
        self.clients().insert(no, client.clone());
        self.active_clients().push(client.clone());
        self.look_up_owner(&client).await;
        self.send_call(&client, CallKind::WhoAmI, &[]).await;
        Ok(client)
    }

    /// Sends one call through any node not in `without`, and records its outcome.
    async fn send_call(
        self: &Arc<Self>,
        client: &Arc<Client>,
        kind: CallKind,
        without: &[String],
    ) -> Outcome {
        // The server with saved state has no name: its processes are interchangeable.
        let kind = if (kind, self.upstreams) == (CallKind::WhoAmI, Upstreams::Saved) {
            CallKind::Read
        } else {
            kind
        };
        let id = client.next_id();
        let message = message(kind, id);
        let begun = Instant::now();
        loop {
            let left = self.context.deadline.saturating_sub(begun.elapsed());
            let Some(target) = self.context.targets.pick(without) else { return Outcome::TimedOut };
            let url = target.url();
            let sent = self.context.now();
            let mut posting = pin!(client.session.post(&url, &message));
            let mut response = timeout(left, &mut posting).await;
            if response.is_err() && self.context.ledger().may_await_owner(client.no, kind, sent) {
                response = timeout_at(begun + SILENT_OWNER_LIMIT, posting).await;
            }
            let (outcome, response) = match response {
                Ok(Ok(answer)) => (answers::outcome(kind, id, &answer), Some(answer)),
                // Nothing was sent, so try the next node as a balancer would.
                Ok(Err(error)) if answers::is_refused(&error) && !left.is_zero() => {
                    self.context.targets.record_refusal(&target.name);
                    sleep(TICK).await;
                    continue;
                }
                Ok(Err(_)) => (Outcome::Broken, None),
                Err(_) => (Outcome::TimedOut, None),
            };
            let header = |name| response.as_ref().and_then(|response: &HttpResponse| response.header(name));
            let call = Call {
                session: client.no,
                kind,
                entry: target.name,
                sent,
                done: self.context.now(),
                owner: header("ringway-node").map(str::to_owned),
                epoch: header("ringway-epoch").and_then(|epoch| epoch.parse().ok()),
                outcome,
            };
            self.context.recent_calls().record(&call);
            let next = self.context.ledger().record_call(&call);
            if next == FollowUp::LookUp {
                self.look_up_owner(client).await;
            }
            self.replace_if_gone(client, &call);
            return call.outcome;
        }
    }

    async fn look_up_owner(&self, client: &Client) {
        let Some(target) = self.context.targets.pick(&[]) else { return };
        let url = format!("http://{}/v1/ring/lookup?session={}", target.admin, client.session.id);
        let sent = self.context.now();
        let Ok(Ok(response)) = timeout(self.context.deadline, http::get(&url)).await else { return };
        let Ok(found) = response.json() else { return };
        if let Some(owner) = found["owner"].as_str() {
            let session = client.no;
            let done = self.context.now();
            let owner = owner.to_owned();
            let epoch = found["epoch"].as_u64();
            let ownership = Ownership { session, owner, epoch, sent, done, has_served: false };
            self.context.ledger().record_owner(&ownership);
        }
    }

    /// Abandons a session that is repeatedly reported gone, and opens a new one, as a real client would.
    fn replace_if_gone(self: &Arc<Self>, client: &Arc<Client>, call: &Call) {
        let is_abandoned = {
            let mut gone = client.gone.lock().unwrap_or_else(PoisonError::into_inner);
            if !is_session_gone(&call.outcome) {
                *gone = None;
                return;
            }
            let (since, answers) = gone.get_or_insert((call.done, 0));
            *answers += 1;
            *answers >= GONE_RESPONSES && call.done.saturating_sub(*since) >= GONE_AFTER
        };
        if is_abandoned && !client.is_abandoned.swap(true, Ordering::Relaxed) {
            self.context.ledger().mark_lost(client.no, call.outcome.kind());
            self.active_clients().retain(|other| other.no != client.no);
            let load = self.clone();
            tokio::spawn(async move { load.open_replacement().await });
        }
    }

    /// Opens a replacement session. Boxed because it is recursive: opening makes a call, which may find the session
    /// gone.
    fn open_replacement(self: Arc<Self>) -> std::pin::Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            for _ in 0..GONE_RESPONSES {
                if self.open().await.is_ok() {
                    return;
                }
                sleep(RETRY_MIN).await;
            }
        })
    }

    async fn final_check_one(self: &Arc<Self>, client: &Arc<Client>) -> bool {
        let _turn = client.turn.clone().lock_owned().await;
        let end = Instant::now() + FINAL_TIMEOUT;
        let before = client.events.load(Ordering::Relaxed);
        let mut gone = 0;
        loop {
            let outcome = self.send_call(client, CallKind::Count, &[]).await;
            if outcome.is_success() {
                self.context.ledger().mark_regained(client.no);
                break;
            }
            gone = if is_session_gone(&outcome) { gone + 1 } else { 0 };
            if gone >= GONE_RESPONSES || Instant::now() >= end {
                self.context.ledger().mark_lost(client.no, outcome.kind());
                return false;
            }
            sleep(RETRY_MIN).await;
        }
        self.look_up_owner(client).await;
        // The call above must have produced an event on the client's stream.
        let has_stream = before > 0 && !client.is_abandoned();
        let silent_until = Instant::now() + EVENT_TIMEOUT;
        while has_stream && client.events.load(Ordering::Relaxed) == before {
            if Instant::now() >= silent_until {
                return true;
            }
            sleep(RETRY_MIN).await;
        }
        false
    }

    fn clients(&self) -> MutexGuard<'_, BTreeMap<SessionNo, Arc<Client>>> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn active_clients(&self) -> MutexGuard<'_, Vec<Arc<Client>>> {
        self.in_use.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_session_gone(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::NotFound => true,
        Outcome::NotServed { reason, .. } => reason == "owner_lost",
        Outcome::Counted(_)
        | Outcome::Named(_)
        | Outcome::Read
        | Outcome::Refused
        | Outcome::BadGateway
        | Outcome::Broken
        | Outcome::TimedOut
        | Outcome::Unexpected(_) => false,
    }
}

fn message(kind: CallKind, id: u64) -> Value {
    match kind {
        CallKind::Count => mcp::call(id, "count", json!({})),
        CallKind::WhoAmI => mcp::call(id, "whoami", json!({})),
        CallKind::Read => {
            let method = if id.is_multiple_of(2) { "tools/list" } else { "ping" };
            json!({"jsonrpc": "2.0", "id": id, "method": method})
        }
    }
}
