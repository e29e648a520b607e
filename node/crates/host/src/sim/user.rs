//! An orderly client that keeps one session, and the part of a node that opens, evicts and wakes that session.

use super::checker::Invariant;
use super::client::{start_session, translate};
use super::node::Node;
use super::world::{Phase, World, server_size};
use super::{decode, encode};
use crate::{Clients, IdleServers, Idleness, LaunchSpec, Need, Priority, ServerFacts, StartError, stub};
use proto::id::{Principal, RouteId};
use proto::wire::StateRef;
use ringway_config::StateScope;
use ringway_mcp::channel::{Channel, Usage};
use ringway_runtime::MutexExt;
use ringway_state::caller_state_id;
use ringway_state::rng::Rng;
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

/// Room is lasting if it exists for this long before and after a call. Above the delay of gossip.
const LASTING: Duration = Duration::from_secs(8);
/// How many peers may refuse one start.
const REFUSALS_MAX: usize = 4;
/// How often a server may start from one call to the next: for the call, and twice for each of two changes of nodes.
const STARTS_MAX: usize = 5;

#[derive(Debug)]
pub(super) enum Failure {
    NoRoom,
    Other(String),
}

struct User {
    world: Arc<World>,
    rng: Rng,
    caller: u8,
    launch: LaunchSpec,
    saved: Option<StateRef>,
    /// The session's channel, and whether it leads to a stub.
    connection: Option<(Channel, bool)>,
    /// The process that has answered the latest call at this owner, and its node.
    latest: Option<(Value, Arc<Node>)>,
}

/// Makes calls until the steady phase ends. The session gets another owner when its owner leaves.
pub(super) async fn run(world: Arc<World>, scope: Option<StateScope>, caller: u8) {
    let (rng, launch) = (world.new_rng(), world.launch(scope, caller));
    let mut user = User { world, rng, caller, launch, saved: None, connection: None, latest: None };
    while user.world.phase() == Phase::Steady {
        let owner = user.choose_owner().await;
        let _session = owner.sessions.token();
        owner.dead.run_until_cancelled(Box::pin(user.work_at(&owner))).await;
        (user.connection, user.latest) = (None, None);
    }
}

impl User {
    /// Returns whether the session's first process has yet to start, which only the owner can do.
    fn needs_home(&self) -> bool {
        self.launch.command.state.scope == Some(StateScope::Session) && self.saved.is_none()
    }

    async fn choose_owner(&self) -> Arc<Node> {
        let entry = self.world.pick_node(&self.rng);
        if !self.needs_home() {
            return entry;
        }
        let route = RouteId::from_path(&self.launch.route);
        let home = entry.launcher.placement.choose(route, &[self.caller], Priority::Call, &[]).await;
        self.world.nodes().into_iter().find(|node| Some(node.id) == home).unwrap_or(entry)
    }

    async fn work_at(&mut self, owner: &Node) {
        let idle = Arc::new(IdleSession { launch: self.launch.clone(), offer: Mutex::default() });
        owner.launcher.permits.register(&idle);
        while self.world.phase() == Phase::Steady && !owner.leaving.is_cancelled() {
            let began = Instant::now();
            self.world.record(format_args!(
                "user {} of {} calls at {}",
                self.caller, self.launch.route, owner.name
            ));
            let outcome = self.call(owner).await;
            self.world.record(format_args!("user {} gets {outcome:?}", self.caller));
            self.check_effort();
            match outcome {
                Ok(result) => self.check_result(&result),
                Err(Failure::NoRoom) if self.needs_home() => return sleep(LASTING).await,
                Err(Failure::NoRoom) => self.check_refusal(began).await,
                Err(Failure::Other(cause)) => self.check_failure(&cause),
            }

            let pause = self.rng.millis(if self.rng.percent(30) { 1..1_000 } else { 1_000..50_000 });
            self.pause(owner, &idle, Instant::now() + pause).await;
        }
    }

    /// Offers the session's own process for eviction. After a move, the next process starts at once.
    async fn pause(&mut self, owner: &Node, idle: &IdleSession, until: Instant) {
        let (since, caller) = (Instant::now(), Some(self.caller));
        // Some calls are timed to cross the notice of a stop.
        let (mut released, races) = (self.world.released_caller.subscribe(), self.rng.percent(40));

        loop {
            let (evict, evicted) = oneshot::channel();
            *idle.offer.locked() = matches!(self.connection, Some((_, false))).then_some((since, evict));
            let release = async { while released.changed().await.is_ok() && *released.borrow() != caller {} };
            let need = tokio::select! {
                biased;
                Ok(need) = evicted => need,
                () = owner.leaving.cancelled() => break,
                _ = release, if races => break,
                () = sleep_until(until) => break,
            };
            self.connection = None;
            if need == Need::Balance {
                let _ = self.connect(owner, Priority::Listener).await;
            }
        }
        *idle.offer.locked() = None;
    }

    async fn call(&mut self, owner: &Node) -> Result<Value, Failure> {
        self.connection.take_if(|(channel, _)| channel.from.is_closed());
        if self.connection.is_none() {
            self.connect(owner, Priority::Call).await?;
        }
        let params = json!({ "caller": self.caller, "call": self.world.next_number() });
        let (channel, _) = self.connection.as_mut().expect("a connection");
        request(channel, "tools/call", params).await
    }

    async fn connect(&mut self, owner: &Node, priority: Priority) -> Result<(), Failure> {
        let launch = LaunchSpec { priority, ..self.launch.clone() };
        let (mut channel, has_stub) = if launch.command.state.outlives_sessions() {
            (stub(owner.hubs.clone(), launch, Principal([self.caller; 16]), None, translate), true)
        } else {
            match Box::pin(start_session(&owner.hubs, &launch, &mut self.saved)).await {
                Ok(server) => (server.channel, server.has_stub),
                Err(StartError::NoRoom(_)) => return Err(Failure::NoRoom),
                Err(StartError::State(error)) => return Err(Failure::Other(error.to_string())),
            }
        };

        let capabilities = json!({ "elicitation": {}, "sampling": {}, "roots": {} });
        let params = json!({ "protocolVersion": "2025-11-25", "capabilities": capabilities, "call": 0 });
        request(&mut channel, "initialize", params).await?;
        let _ = channel.to.send(encode(json!({ "method": "notifications/initialized" })).into()).await;
        self.connection = Some((channel, has_stub));
        Ok(())
    }

    fn check_effort(&self) {
        let mut checker = self.world.checker();
        let effort = checker.efforts.remove(&self.caller).unwrap_or_default();
        let context = format!("user {}: {effort:?}", self.caller);
        checker.check(Invariant::BoundedSearch, effort.refusals <= REFUSALS_MAX, &context);
        checker.check(Invariant::Calm, effort.starts <= STARTS_MAX, &context);
    }

    fn check_result(&mut self, result: &Value) {
        let node = self.world.node(serde_json::from_value(result["node"].clone()).expect("a name"));
        let earlier = self.latest.replace((result["process"].clone(), node.clone()));
        let stopped =
            earlier.filter(|(process, node)| *process != result["process"] && !node.leaving.is_cancelled());

        let mut checker = self.world.checker();
        let Some(scope) = self.launch.command.state.scope else {
            return checker.check(
                Invariant::KeepsUnsaved,
                stopped.is_none(),
                format_args!("user {}", self.caller),
            );
        };
        if stopped.is_some_and(|(_, earlier)| earlier.name != node.name) {
            checker.delivered.insert(format!("{scope:?} move"));
        }
        let of_caller = caller_state_id(&self.launch.route, Principal([self.caller; 16]));
        let state = self.saved.as_ref().map_or(of_caller, |state| state.id);
        checker.acknowledged.entry(state.to_string()).or_default().extend(result["call"].as_u64());
    }

    async fn check_refusal(&self, began: Instant) {
        sleep(LASTING).await;
        let (size, mut checker) = (server_size(self.launch.command.state.scope), self.world.checker());
        checker.delivered.insert("overloaded".to_owned());
        for node in self.world.serving_nodes() {
            let is_full =
                checker.peak_use(node.name, began - LASTING) + size >= node.capacity.budget * 8 / 10;
            let is_excused = node.launcher.permits.is_disk_full() || self.world.settings.overstates_room;
            checker.check(
                Invariant::UsesRoom,
                is_full || is_excused,
                format_args!("{} had room for user {}", node.name, self.caller),
            );
        }
    }

    fn check_failure(&self, cause: &str) {
        // An unsaved server ends with its node's drain.
        let has_lost_node = self.launch.command.state.scope.is_none()
            && self.latest.as_ref().is_some_and(|(_, node)| node.leaving.is_cancelled());
        let is_excused = has_lost_node || self.world.has_just_failed();
        self.world.checker().check(
            Invariant::NoFailure,
            is_excused,
            format_args!("user {}: {cause}", self.caller),
        );
    }
}

/// Returns a request's result, and answers the server's questions meanwhile.
pub(super) async fn request(channel: &mut Channel, method: &str, params: Value) -> Result<Value, Failure> {
    let _ = channel
        .to
        .send(encode(json!({ "id": params["call"], "method": method, "params": params })).into())
        .await;
    while let Some(mut message) = channel.from.recv().await.map(|message| decode(&message)) {
        match (message["method"].is_string(), message.get("id")) {
            (_, None) => {}
            (true, Some(id)) => {
                let answer = json!({ "id": id, "result": { "caller": params["caller"] } });
                let _ = channel.to.send(encode(answer).into()).await;
            }
            _ if message["error"]["data"]["reason"] == "overloaded" => return Err(Failure::NoRoom),
            _ if message["error"].is_object()
                || message["result"]["isError"] == true
                || message["id"] != params["call"] =>
            {
                return Err(Failure::Other(message.to_string()));
            }
            _ => return Ok(message["result"].take()),
        }
    }
    Err(Failure::Other("the channel has closed".to_owned()))
}

/// Stands in for the node's table of sessions.
struct IdleSession {
    launch: LaunchSpec,
    /// Set while the session is idle, and holds a process at its owner.
    offer: Mutex<Option<(Instant, oneshot::Sender<Need>)>>,
}

impl IdleServers for IdleSession {
    fn idlest(&self, route: RouteId, need: Need) -> Option<Idleness> {
        let (command, idle_time) = (&self.launch.command, self.offer.locked().as_ref()?.0.elapsed());
        let server = ServerFacts {
            is_saved: command.state.scope.is_some(),
            has_helpers: false,
            is_renewable: false,
            usage: Usage::Changed,
            clients: Clients::Sessions,
            has_stream: false,
        };
        (need.allows(command, server, idle_time) && route == RouteId::from_path(&self.launch.route))
            .then_some(Idleness { is_unnoticed: false, time: idle_time })
    }

    fn stop_idlest(&self, _: RouteId, need: Need) {
        let (_, evict) = self.offer.locked().take().expect("an idle session");
        let _ = evict.send(need);
    }
}
