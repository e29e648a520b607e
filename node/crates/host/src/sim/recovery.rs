//! A scenario in which service must return after each fault. Clients of every scope give up on a call, keep their
//! sessions, and call again. A client must be refused exactly if its process was replaced.

use super::checker::{Checker, Invariant, Stall};
use super::client::{mark_sessionless, start_session, translate};
use super::node::{Capacity, Node};
use super::world::{Era, Phase, ROUTES, SETTLE_TIMEOUT, Settings, World};
use super::{PlantedFault, decode, encode};
use crate::memory::{CallerKey, MemoryWatch};
use crate::{LaunchSpec, stub};
use proto::id::{Principal, RouteId};
use proto::wire::StateRef;
use ringway_mcp::Message;
use ringway_mcp::call_signal::CallSignal;
use ringway_mcp::channel::Channel;
use ringway_mcp::loss::{RESTARTED, STATE_LOST};
use ringway_state::rng::Rng;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const CAPACITY: Capacity = Capacity { permits: 10, cores: 4, budget: 2_000 };
const PATIENCE: Duration = Duration::from_secs(5);
/// How long slowness lasts, and how long after a fault a call must succeed.
const A_WHILE: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Hang,
    Starvation,
    /// Servers with one thread work on calls that their clients wait for.
    LongCall,
    Crash,
    BrokenLinks,
}

pub(super) fn run(seed: u64, planted: Option<PlantedFault>) -> Checker {
    let rng = &Rng::new(seed);
    let server_eras = if seed.is_multiple_of(2) { &[Era::Sessions] } else { &[Era::Sessionless] };
    let settings = Settings {
        planted,
        server_eras,
        is_serial: seed % 4 < 2,
        is_pinned: seed % 3 < 2,
        ..Settings::default()
    };
    World::run(seed, settings, async |world| {
        (0..3).for_each(|_| world.add_node(CAPACITY));
        world.maintain_states().await;
        world.set_phase(Phase::Steady);
        let mut clients = Vec::new();
        for scope in ROUTES.repeat(2) {
            let (launch, node) = (world.launch(scope, 1), world.pick_node(rng));
            let key = CallerKey::new(RouteId::from_path(&launch.route), Principal([clients.len() as u8; 16]));
            let mut client = Client {
                world: world.clone(),
                node,
                launch,
                saved: None,
                channel: None,
                process: None,
                key,
                used: None,
                missed: None,
            };
            client.process = client.call().await;
            clients.push(client);
        }

        let mut faults =
            vec![Fault::Hang, Fault::Starvation, Fault::LongCall, Fault::Crash, Fault::BrokenLinks];
        while !faults.is_empty() {
            let fault = faults.swap_remove(rng.below(faults.len()));
            let tasks =
                clients.into_iter().map(|client| Box::pin(client.live_through(fault, rng.percent(50))));
            ((), clients) = tokio::join!(inject(world, fault), JoinSet::from_iter(tasks).join_all());
            world.checker().delivered.insert(format!("{fault:?}"));
        }

        clients.iter_mut().for_each(|client| client.channel = None);
        replace_all_nodes(world).await;
        for client in &mut clients {
            client.node = world.pick_node(rng);
            let is_served = client.call().await.is_some() && client.call().await.is_some();
            world.checker().check(Invariant::Recovery, is_served, "after the rollout");
        }
    })
}

async fn replace_all_nodes(world: &Arc<World>) {
    for node in world.serving_nodes() {
        world.add_node(CAPACITY);
        world.maintain_states().await;
        node.drain(world, A_WHILE).await;
        world.maintain_states().await;
    }
    world.checker().delivered.insert("Rollout".to_owned());
}

async fn inject(world: &World, fault: Fault) {
    world.fail(format_args!("{fault:?}"));
    let stall = match fault {
        Fault::Hang | Fault::LongCall => Stall::Blocked,
        Fault::Starvation => Stall::Starved,
        Fault::Crash => {
            return world.checker().processes.values().for_each(|process| process.killed.cancel());
        }
        Fault::BrokenLinks => return world.breaks_links.notify_waiters(),
    };
    let stalls = world.checker().processes.keys().map(|number| (*number, stall)).collect();
    world.checker().stalls = stalls;
    if fault != Fault::Hang {
        sleep(A_WHILE).await;
        world.checker().stalls.clear();
    }
}

struct Client {
    world: Arc<World>,
    node: Arc<Node>,
    launch: LaunchSpec,
    saved: Option<StateRef>,
    channel: Option<Channel>,
    /// The process that has served the call before the fault.
    process: Option<Value>,
    key: CallerKey,
    /// The process of the latest tool result, unless a refusal has followed.
    used: Option<Value>,
    /// The process whose loss a refusal has reported since the latest tool result.
    missed: Option<Value>,
}

impl Client {
    async fn live_through(mut self, fault: Fault, retries_at_once: bool) -> Self {
        let awaited = if fault == Fault::LongCall { self.request("tools/call").await } else { None };
        let method = if awaited.is_some() { "tools/list" } else { "tools/call" };
        if let Some(id) = self.request(method).await
            && timeout(PATIENCE, self.result(id)).await.is_err()
        {
            // A client that only disconnects relies on its next call to free the server.
            let disconnects = fault == Fault::Hang && retries_at_once;
            let farewell =
                if disconnects { CallSignal::ClientLeft.to_message(id) } else { Message::cancellation(id) };
            self.send(decode(&farewell)).await;
        }
        if let Some(id) = awaited {
            self.result(id).await;
        } else if retries_at_once {
            sleep(PATIENCE).await;
            self.call().await;
        }
        sleep(A_WHILE).await;

        let process = self.call().await;
        let (state, context) = (self.launch.command.state, format!("{} after {fault:?}", self.launch.route));
        self.world.checker().check(Invariant::Recovery, process.is_some(), &context);
        // An abandoned write that keeps its turn restarts even a sound server.
        if fault == Fault::LongCall || (fault == Fault::Starvation && !(state.is_shared() && state.is_serial))
        {
            self.world.checker().check(Invariant::SlowIsNotHung, process == self.process, &context);
        }
        Self { process, ..self }
    }

    /// Calls a tool, again after a refusal, and returns the process that has served the call.
    async fn call(&mut self) -> Option<Value> {
        if self.channel.as_ref().is_none_or(|channel| channel.from.is_closed()) {
            self.connect().await?;
        }
        let id = self.request("tools/call").await?;
        let mut result = self.result(id).await?;
        if result["isError"] == true {
            let id = self.request("tools/call").await?;
            result = self.result(id).await?;
        }
        result.get("process").cloned()
    }

    async fn connect(&mut self) -> Option<()> {
        self.channel = Some(if self.launch.command.state.outlives_sessions() {
            stub(self.node.hubs.clone(), self.launch.clone(), Principal([1; 16]), None, translate)
        } else {
            Box::pin(start_session(&self.node.hubs, &self.launch, &mut self.saved)).await.ok()?.channel
        });
        MemoryWatch::new(
            Some(self.node.hubs.caller_memory.record(self.key, Duration::MAX)),
            None,
            Default::default(),
        )
        .spawn(self.channel.as_mut()?);
        if self.world.settings.server_eras == [Era::Sessions] {
            let id = self.request("initialize").await?;
            self.result(id).await?;
            self.send(json!({ "method": "notifications/initialized" })).await?;
        }
        Some(())
    }

    /// Sends a request without a caller, for which the server asks no questions.
    async fn request(&self, method: &str) -> Option<u64> {
        let id = self.world.next_number();
        let mut params = json!({ "call": id, "protocolVersion": "2025-11-25" });
        if self.world.settings.server_eras == [Era::Sessionless] {
            mark_sessionless(&mut params, false);
        }
        self.send(json!({ "id": id, "method": method, "params": params })).await.map(|()| id)
    }

    async fn send(&self, message: Value) -> Option<()> {
        self.world.record(format_args!("a client of {} sends {message}", self.launch.route));
        self.channel.as_ref()?.to.send(encode(message).into()).await.ok()
    }

    fn check_result(&mut self, result: &Value) {
        let process = &result["process"];
        let is_silent = self.used.replace(process.clone()).is_some_and(|used| used != *process);
        let was_needless = self.missed.take().as_ref() == Some(process);
        let context = format_args!("{}: {result}", self.launch.route);
        self.world.checker().check(Invariant::TrueNotice, !is_silent && !was_needless, context);
    }

    fn check_refusal(&mut self, result: &Value) {
        let has_memory = self.world.settings.is_pinned || self.launch.command.state.scope.is_none();
        let (mark, value) = if has_memory {
            (STATE_LOST, json!(true))
        } else {
            (RESTARTED, json!({ "withSavedState": true }))
        };
        self.missed = self.used.take();

        let mut checker = self.world.checker();
        checker.delivered.insert(mark.to_owned());
        let is_true = self.missed.is_some() && result["_meta"] == json!({ mark: value });
        checker.check(Invariant::TrueNotice, is_true, format_args!("{}: {result}", self.launch.route));
    }

    /// Returns `None` for an error, and for a closed channel, which a bridge turns into an error.
    async fn result(&mut self, id: u64) -> Option<Value> {
        loop {
            let received = timeout(SETTLE_TIMEOUT, self.channel.as_mut()?.from.recv()).await;
            let context = format!("call {id} of {} has no answer", self.launch.route);
            self.world.checker().check(Invariant::OneAnswer, received.is_ok(), context);
            let message = decode(&received.ok()??);
            self.world.record(format_args!("a client of {} gets {message}", self.launch.route));
            if message["result"]["method"] == "tools/call" {
                self.check_result(&message["result"]);
            } else if message["result"]["isError"] == true && message["id"] == id {
                // The refusal of an abandoned call reaches nobody.
                self.check_refusal(&message["result"]);
            }
            if message["id"] == id {
                return message.get("result").cloned();
            }
        }
    }
}
