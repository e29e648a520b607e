//! Concurrent writers for each state, and the verification of their writes.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use super::client::Client;
use super::ledger::Violation;
use super::reads::{RECOVERY_TIMEOUT, Reader, SharedLedger, ensure_no_problems};
use super::servers::Server;
use crate::dice::SeededRng;

/// Writers per state.
const WRITERS: usize = 3;
/// How many of a caller's writers are sessionless in each round between checks. A mix is rare because the server
/// restarts whenever the kind of client changes.
const SESSIONLESS: [usize; 9] = [0, 0, 1, WRITERS, WRITERS, WRITERS, 0, 0, 0];
/// Outside of bursts, all writers of a state start a call together at this interval.
const PERIOD: Duration = Duration::from_millis(300);

/// The writers of all states, which run until this is dropped.
#[derive(Debug)]
pub struct Workload {
    states: Vec<Arc<State>>,
    traffic: watch::Sender<Traffic>,
    writers: JoinSet<()>,
    rng: SeededRng,
}

#[derive(Debug)]
struct Traffic {
    nodes: Vec<SocketAddr>,
    burst_end: Instant,
    checks: usize,
}

impl Traffic {
    fn client<'a>(&self, state: &'a State, writer: usize) -> &'a Client {
        let is_sessionless = writer < SESSIONLESS[self.checks % SESSIONLESS.len()];
        state.sessionless.as_ref().filter(|_| is_sessionless).unwrap_or(&state.clients[writer])
    }

    fn reader(&self, state: &State, writer: usize) -> Reader {
        let client = self.client(state, writer).clone();
        Reader { name: client.path().to_owned(), client, ledger: state.ledger.clone() }
    }

    fn pick(&self, rng: &mut SeededRng) -> Option<SocketAddr> {
        self.nodes.get(rng.below(self.nodes.len())).copied()
    }
}

impl Workload {
    pub fn new(nodes: Vec<SocketAddr>, seed: u64) -> Workload {
        let traffic = watch::Sender::new(Traffic { nodes, burst_end: Instant::now(), checks: 0 });
        Workload { states: Vec::new(), traffic, writers: JoinSet::new(), rng: SeededRng::new(seed) }
    }

    /// Starts writing to a caller's state or, without an API key, to a new session's.
    pub async fn add(&mut self, server: Server, api_key: Option<&str>) -> anyhow::Result<()> {
        let sessionless = Client::new(server, api_key);
        let first = sessionless.open(self.node()?).await?;
        let clients = match api_key {
            Some(_) => [first.clone(), first, sessionless.open(self.node()?).await?],
            None => [first.clone(), first.clone(), first],
        };
        self.add_writers(clients, api_key.map(|_| sessionless));
        Ok(())
    }

    /// Starts writing through clients that share one state.
    pub fn add_writers(&mut self, clients: [Client; WRITERS], sessionless: Option<Client>) {
        let start = Instant::now() + self.rng.duration(PERIOD);
        let state = Arc::new(State {
            clients,
            sessionless,
            start,
            ledger: SharedLedger::default(),
            history: Mutex::default(),
        });
        for writer in 0..WRITERS {
            let rng = SeededRng::new(self.rng.next_u64());
            self.writers.spawn(state.clone().run_writer(writer, self.traffic.subscribe(), rng));
        }
        self.states.push(state);
    }

    /// Sends further calls to these nodes.
    pub fn set_nodes(&self, nodes: Vec<SocketAddr>) {
        self.traffic.send_modify(|traffic| traffic.nodes = nodes);
    }

    /// Makes all writers call back to back for `length`. Their last calls are still in flight when this returns.
    pub async fn burst(&self, length: Duration) {
        self.traffic.send_modify(|traffic| traffic.burst_end = Instant::now() + length);
        sleep(length).await;
    }

    /// Waits up to `limit` until every state has acknowledged a write sent from now on. Returns how many have.
    pub(super) async fn wait_for_writes(&self, limit: Duration) -> usize {
        let deadline = Instant::now() + limit;
        let mut waiting: Vec<_> =
            self.states.iter().map(|state| (state, state.ledger.lock().sent())).collect();
        while !waiting.is_empty() && Instant::now() < deadline {
            sleep(PERIOD / 10).await;
            waiting.retain(|(state, sent)| !state.ledger.lock().has_acknowledged_after(*sent));
        }
        self.states.len() - waiting.len()
    }

    /// Returns a reader for each state.
    pub(super) fn readers(&self) -> Vec<Reader> {
        self.states.iter().map(|state| self.traffic.borrow().reader(state, 0)).collect()
    }

    /// Reads every state back, and waits until every writer has had a new write acknowledged.
    pub async fn verify(&mut self) -> anyhow::Result<()> {
        self.traffic.send_modify(|traffic| traffic.checks += 1);
        let mut checks = JoinSet::new();
        for state in self.states.clone() {
            let node = self.node()?;
            let reader = self.traffic.borrow().reader(&state, self.rng.below(WRITERS));
            checks.spawn(async move {
                let error = state.verify(node, &reader).await.err()?;
                Some(format!("{}: {error:#}", reader.name))
            });
        }
        ensure_no_problems(checks.join_all().await.into_iter().flatten())
    }

    fn node(&mut self) -> anyhow::Result<SocketAddr> {
        self.traffic.borrow().pick(&mut self.rng).context("no node is running")
    }
}

impl Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut errors = BTreeMap::<String, usize>::new();
        for state in &self.states {
            let history = state.history();
            let path = state.clients[0].path();
            let acknowledged = state.ledger.lock().acknowledged();
            writeln!(f, "{path:<20} {acknowledged:>7} writes acknowledged, {} failed", history.errors.len())?;
            history.errors.iter().for_each(|error| *errors.entry(error.clone()).or_default() += 1);
        }
        errors.iter().try_for_each(|(error, count)| writeln!(f, "{count:>7} x {error}"))
    }
}

#[derive(Debug)]
struct State {
    clients: [Client; WRITERS],
    /// The sessionless client; only for a caller's state.
    sessionless: Option<Client>,
    /// When the writers make their first calls.
    start: Instant,
    ledger: SharedLedger,
    history: Mutex<History>,
}

#[derive(Debug, Default)]
struct History {
    has_progressed: [bool; WRITERS],
    errors: Vec<String>,
    /// The first violation that a writer has seen.
    violation: Option<Violation>,
}

impl State {
    async fn run_writer(
        self: Arc<Self>,
        writer: usize,
        mut traffic: watch::Receiver<Traffic>,
        mut rng: SeededRng,
    ) {
        let mut ticks = interval_at(self.start, PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                Ok(()) = traffic.changed() => {}
            }
            loop {
                let Some(node) = traffic.borrow().pick(&mut rng) else { break };
                let client = traffic.borrow().client(&self, writer);
                self.write(writer, client, node).await;
                if Instant::now() >= traffic.borrow().burst_end {
                    break;
                }
            }
        }
    }

    async fn write(&self, writer: usize, client: &Client, node: SocketAddr) {
        let number = self.ledger.lock().next_number();
        let outcome = client.write(node, number).await;
        let mut history = self.history();
        match outcome.map_err(anyhow::Error::downcast) {
            Ok(()) => {
                self.ledger.lock().acknowledge(number);
                history.has_progressed[writer] = true;
            }
            Err(Ok(violation)) => _ = history.violation.get_or_insert(violation),
            Err(Err(error)) => history.errors.push(error.root_cause().to_string()),
        }
    }

    async fn verify(&self, node: SocketAddr, reader: &Reader) -> anyhow::Result<()> {
        self.history().has_progressed = [false; WRITERS];
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        reader.check(node, deadline).await?;
        while !self.has_progressed()? {
            ensure!(
                Instant::now() < deadline,
                "a writer makes no progress: {:?}",
                self.history().errors.last()
            );
            sleep(PERIOD / 10).await;
        }
        Ok(())
    }

    fn has_progressed(&self) -> Result<bool, Violation> {
        let history = self.history();
        history.violation.clone().map_or(Ok(history.has_progressed == [true; WRITERS]), Err)
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("no writer panics")
    }
}
