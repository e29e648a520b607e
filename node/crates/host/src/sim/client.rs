//! A client and its bridge. Clients use each other's ids, cancel calls, and leave without notice.

use super::checker::Invariant;
use super::world::{Era, Phase, REVISION, World, resource_of};
use super::{decode, encode};
use crate::{Hubs, LaunchSpec, Server, ServerState, StartError, remote, stub};
use bytes::Bytes;
use proto::id::{Nonce, Principal};
use proto::wire::StateRef;
use ringway_config::StateScope;
use ringway_mcp::Message;
use ringway_mcp::channel::{Channel, ServerBoundMessage};
use ringway_runtime::BoxFuture;
use ringway_state::rng::Rng;
use ringway_state::{OpenMode, SHARED_CALLER, caller_state_id};
use serde_json::{Value, json};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

/// Connects again and again, until a write is acknowledged in the last phase.
pub(super) async fn run(world: Arc<World>, rng: Rng, scope: StateScope, caller: u8) {
    let launch = world.launch(Some(scope), caller);
    let principal = Principal([caller; 16]);
    let mut saved: Option<StateRef> = None;
    loop {
        sleep(rng.millis(1..1_500)).await;
        let node = world.pick_node(&rng);
        let (channel, state) = if scope == StateScope::Session {
            let starting = Box::pin(start_session(&node.hubs, &launch, &mut saved));
            let Some(Ok(server)) = node.dead.run_until_cancelled(starting).await else { continue };
            (server.channel, saved.as_ref().expect("a state").id)
        } else {
            let owner = if scope == StateScope::Shared { SHARED_CALLER } else { principal };
            let channel = stub(node.hubs.clone(), launch.clone(), principal, None, translate);
            (channel, caller_state_id(&launch.route, owner))
        };

        let era =
            rng.pick(if rng.percent(20) { &Era::BOTH } else { world.settings.server_eras }).expect("an era");
        let mut connection = Connection {
            name: format!("{scope:?} client {} of caller {caller} at {}", world.next_number(), node.name),
            world: &world,
            rng: &rng,
            scope,
            caller,
            era,
            state: state.to_string(),
            last_id: 0,
            calls: BTreeMap::new(),
            questions: Vec::new(),
            outbox: VecDeque::new(),
            is_done: false,
        };
        node.dead.run_until_cancelled(connection.run(channel)).await;
        world.record(format_args!("{} has left", connection.name));
        for call in connection.calls.values() {
            world.checker().awaited.remove(&call.number);
        }
        if connection.is_done {
            return;
        }
    }
}

/// Starts or resumes a session's own server, and stores the session in its state as a node does.
pub(super) async fn start_session(
    hubs: &Arc<Hubs>,
    launch: &LaunchSpec,
    saved: &mut Option<StateRef>,
) -> Result<Server, StartError> {
    if saved.is_some() || launch.command.state.scope.is_none() {
        return Box::pin(remote::resume(hubs, launch, saved.as_ref())).await;
    }

    let (states, server) = (&hubs.launcher.states, hubs.launcher.start_new(launch).await?);
    let ServerState::Durable(id, content) = server.state else { panic!("the route has state") };
    let (me, volume) = (states.network().me(), states.open(id, OpenMode::Existing).await?);
    let mut draft = volume.draft().await;
    draft.head.label.session = id.0.first_chunk().map(|nonce| (Nonce(*nonce), me.node));
    let manifest = draft.manifest().await?;
    draft.save(manifest).await?;
    *saved = Some(StateRef::new(id, content, me.name));
    Ok(server)
}

/// Stands in for the bridge's translator: `initialize` becomes `server/discover`, and requests become sessionless.
pub(super) fn translate(
    _: Bytes,
    Channel { to: server, from }: Channel,
) -> BoxFuture<'static, Option<Channel>> {
    let (to, mut input) = mpsc::channel::<ServerBoundMessage>(1);
    tokio::spawn(async move {
        while let Some(mut message) = input.recv().await.map(|input| decode(&input.message)) {
            match message["method"].as_str() {
                None | Some("notifications/initialized") => continue,
                Some("initialize") => message["method"] = json!("server/discover"),
                Some(_) => {}
            }
            mark_sessionless(&mut message["params"], true);
            let _ = server.send(encode(message).into()).await;
        }
    });
    Box::pin(async { Some(Channel { to, from }) })
}

/// A caller's process must run without a session for a client that takes questions.
pub(super) fn mark_sessionless(params: &mut Value, takes_questions: bool) {
    params["_meta"][REVISION] = json!("2026-07-28");
    if takes_questions {
        params["_meta"]["io.modelcontextprotocol/clientCapabilities"]["elicitation"] = json!({});
    }
}

struct Call {
    number: u64,
    method: &'static str,
    phase: Phase,
    cancelled_at: Option<Instant>,
}

struct Connection<'a> {
    name: String,
    world: &'a World,
    rng: &'a Rng,
    scope: StateScope,
    caller: u8,
    era: Era,
    state: String,
    last_id: u64,
    /// The calls without an answer, by id.
    calls: BTreeMap<u64, Call>,
    questions: Vec<Value>,
    outbox: VecDeque<Value>,
    is_done: bool,
}

impl Connection<'_> {
    /// Runs until either side leaves. Here and below, `None` ends the connection.
    async fn run(&mut self, Channel { to, mut from }: Channel) -> Option<()> {
        if self.era == Era::Sessions {
            let capabilities = json!({ "elicitation": {}, "sampling": {}, "roots": {} });
            let revision = if self.rng.percent(20) { "2025-06-18" } else { "2025-11-25" };
            self.request("initialize", json!({ "protocolVersion": revision, "capabilities": capabilities }));
        } else if self.rng.percent(30) {
            self.request("server/discover", json!({}));
        }

        let mut next_step = Instant::now();
        loop {
            tokio::select! {
                biased;
                message = from.recv() => {
                    // A bridge fails the calls of a closed channel, which only a fault excuses.
                    if message.is_none() && self.is_waiting() && !self.world.has_just_failed() {
                        self.world.checker().check(Invariant::OneAnswer, false, format!("{} is cut off", self.name));
                    }
                    self.receive(&message?)?;
                }
                Ok(permit) = to.reserve(), if !self.outbox.is_empty() => {
                    let message = encode(self.outbox.pop_front()?);
                    self.world.record_message(&self.name, "sends", &message);
                    permit.send(message.into());
                }
                () = sleep_until(next_step) => {
                    next_step += self.rng.millis(1..1_500);
                    self.step()?;
                }
            }
        }
    }

    fn is_waiting(&self) -> bool {
        self.calls.values().any(|call| call.cancelled_at.is_none())
    }

    fn step(&mut self) -> Option<()> {
        if let Some(question) = self.questions.pop() {
            self.answer(&question);
        }
        match self.world.phase() {
            Phase::Work if self.rng.percent(4) => return None,
            _ if self.calls.values().any(|call| call.method == "initialize") => {}
            Phase::Work => self.act(),
            Phase::Verify if !self.is_waiting() => self.request("tools/call", json!({})),
            Phase::Steady | Phase::Idle | Phase::Verify => {}
        }
        Some(())
    }

    fn act(&mut self) {
        let task = json!({ "taskId": self.world.last_task.load(Relaxed).to_string() });
        match self.rng.below(18) {
            0..2 => {
                let id = (self.last_id + 1).saturating_sub(self.rng.below(3) as u64);
                if let Some(call) = self.calls.get_mut(&id) {
                    call.cancelled_at = Some(Instant::now());
                    self.world.checker().awaited.remove(&call.number);
                }
                self.outbox
                    .push_back(json!({ "method": "notifications/cancelled", "params": { "requestId": id } }));
            }
            2..6 => self.answer(&self.world.last_question.load(Relaxed).into()),
            6 => self.request("tasks/get", task),
            7 => self.request("tasks/cancel", task),
            8 => self.request("tasks/list", json!({})),
            9..11 => self.request("tools/list", json!({})),
            11 => self.request("resources/subscribe", json!({ "uri": resource_of(self.caller) })),
            12 => self.request("tools/call", json!({ "task": {} })),
            _ => self.request("tools/call", json!({})),
        }
    }

    fn answer(&mut self, question: &Value) {
        self.outbox.push_back(json!({ "id": question, "result": { "caller": self.caller } }));
    }

    fn request(&mut self, method: &'static str, mut params: Value) {
        let number = self.world.next_number();
        self.last_id += 1;
        params["caller"] = json!(self.caller);
        params["call"] = json!(number);
        params["_meta"]["progressToken"] = json!(self.last_id);
        if self.era == Era::Sessionless {
            mark_sessionless(&mut params, self.rng.percent(10));
        }
        self.world.checker().awaited.insert(number);
        self.calls
            .insert(self.last_id, Call { number, method, phase: self.world.phase(), cancelled_at: None });
        self.outbox.push_back(json!({ "id": self.last_id, "method": method, "params": params }));
    }

    fn receive(&mut self, message: &Message) -> Option<()> {
        if message.memory().is_some() {
            return Some(());
        }
        self.world.record_message(&self.name, "gets", message);
        let message = &decode(message);
        self.world.checker().check_receiver(self.caller, message);
        let Some(method) = message["method"].as_str() else { return self.finish_call(message) };

        self.questions.extend(message.get("id").cloned());
        // Only the shared scope may withhold messages.
        if self.scope == StateScope::Shared && message["params"]["logger"] == "ringway" {
            self.world.checker().delivered.insert("log notice".to_owned());
        } else if self.scope == StateScope::Shared && message["params"]["caller"].is_number() {
            self.world.checker().delivered.insert(method.to_owned());
        }
        Some(())
    }

    fn finish_call(&mut self, response: &Value) -> Option<()> {
        let mut checker = self.world.checker();
        let (result, error) = (&response["result"], &response["error"]);
        let call = response["id"].as_u64().and_then(|id| self.calls.remove(&id));
        let is_expected = call.as_ref().is_some_and(|call| {
            // A session's own server decides whether to answer a cancelled call.
            let is_wanted = self.scope == StateScope::Session
                || call.cancelled_at.is_none_or(|time| time == Instant::now());
            result["call"].is_null() || (result["call"] == call.number && is_wanted)
        });
        checker.check(Invariant::OneAnswer, is_expected, format_args!("{} got {response}", self.name));

        let call = call?;
        checker.awaited.remove(&call.number);
        checker.delivered.extend(error["data"]["reason"].as_str().map(str::to_owned));
        if error["data"]["mayHaveRun"] == false {
            checker.check_first_run(call.number);
        }

        if call.method == "initialize" {
            result.as_object()?;
            self.outbox.push_back(json!({ "method": "notifications/initialized" }));
        } else if call.method == "tools/call" && result["call"].is_number() {
            checker.acknowledged.entry(self.state.clone()).or_default().push(call.number);
            checker.delivered.insert(format!("{:?} write of {:?}", self.scope, self.era));
            self.is_done = call.phase == Phase::Verify;
        }
        // A client whose era the server speaks must succeed without changing it.
        let gives_up = error.is_object() && !self.world.settings.server_eras.contains(&self.era);
        (!self.is_done && !gives_up).then_some(())
    }
}
