//! Generates the members of a merged route from a seed.

use super::model::{Habit, LISTS, Model, SHARED_NAME};
use crate::modern_client::{CAPABILITIES, Node, next_message};
use crate::world::{Received, Server, World, events, result, status};
use hyper::header::HeaderValue;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use ringway_http::headers::SESSION_ID;
use ringway_http::response::Response;
use ringway_mcp::modern::{MirroredParams, header_mismatch};
use ringway_runtime::MutexExt;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

pub(super) const PATHS: [&str; 4] = ["/a", "/b", "/c", "/d"];
const NEVER_S: u64 = 1_000_000;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum SessionMode {
    Sessions,
    Sessionless,
}

/// The state of members without sessions, by member, caller and capabilities.
type States = Arc<Mutex<BTreeMap<String, Model>>>;

/// How a member's route tells callers apart.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Knows {
    Nothing,
    Header,
    Principal,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct MemberPlan {
    pub(super) habit: Habit,
    pub(super) knows: Knows,
    pub(super) prefix: &'static str,
    pub(super) shared_name: Option<&'static str>,
}

impl MemberPlan {
    pub(super) fn caller(self, key: &str, principal: u8) -> String {
        match self.knows {
            Knows::Nothing => "anyone".into(),
            Knows::Header => key.into(),
            Knows::Principal => principal.to_string(),
        }
    }

    fn server(self, index: usize, mode: SessionMode, states: States) -> Server {
        let settings = match self.knows {
            Knows::Nothing | Knows::Header if mode == SessionMode::Sessionless => {
                "command = ['s']\nenv = { KEY = '${header:X-Key}' }\nsandbox = false\naffinity.principal = true"
            }
            Knows::Nothing => "command = ['server']\nsandbox = false",
            Knows::Header => "command = ['server']\nenv = { KEY = '${header:X-Key}' }\nsandbox = false",
            Knows::Principal => "upstream = 'http://127.0.0.1:1/mcp'",
        };
        let sessions = Mutex::default();
        let server = Server { prefix: self.prefix, settings: Some(settings), ..Server::default() }
            .script(move |request| Some(self.respond(index, &mut sessions.locked(), &states, request)));
        let opening = if mode == SessionMode::Sessions { "initialize" } else { "server/discover" };
        match self.habit {
            Habit::Slow => server.delay(opening, 15).delay("prompts/list", 1).delay("tools/call", 120),
            Habit::Silent => server.delay(opening, NEVER_S),
            Habit::Stuck => LISTS
                .iter()
                .fold(server.delay("tasks/list", NEVER_S), |server, list| server.delay(list.0, NEVER_S)),
            Habit::Dead => server.script(|_| Some(status(503))),
            Habit::WellBehaved | Habit::Malformed | Habit::Noisy | Habit::Incomplete => server,
        }
    }

    fn respond(
        self,
        index: usize,
        sessions: &mut Vec<Model>,
        states: &States,
        request: &Received,
    ) -> Response {
        let header = |name: &str| request.headers.get(name).map_or("", |value| value.to_str().unwrap());
        let (id, params) = (&request.json["id"], &request.json["params"]);
        let caller = self.caller(header("x-key"), request.principal.0[0]);
        if request.method == "initialize" {
            let model = Model::new(index, self.habit, self.shared_name, &caller, params);
            let mut response = result(request, model.initialize_result());
            response.headers_mut().insert(SESSION_ID, HeaderValue::from(sessions.len()));
            sessions.push(model);
            return response;
        }
        if id.is_null() {
            return status(202);
        }
        let (mut messages, result) = if let Some(capabilities) = params["_meta"].get(CAPABILITIES) {
            let body = request.json.to_string();
            assert_eq!(header_mismatch(&request.headers, body.as_bytes(), &MirroredParams::default()), None);
            let new = Model::new(
                index,
                self.habit,
                self.shared_name,
                &caller,
                &json!({ "capabilities": capabilities }),
            );
            let key = format!("{index} {caller} {capabilities}");
            states.locked().entry(key).or_insert(new).answer_modern(&request.method, params)
        } else {
            sessions[header("mcp-session-id").parse::<usize>().unwrap()].answer(&request.method, params)
        };
        if self.habit == Habit::Noisy {
            let log = json!({ "jsonrpc": "2.0", "method": "notifications/message", "params": { "data": 1 } });
            messages.extend(vec![log; if request.method == "tools/call" { 70 } else { 1 }]);
            messages.push(json!({ "jsonrpc": "2.0", "method": "notifications/tools/list_changed" }));
            messages.push(json!({ "jsonrpc": "2.0", "id": id.as_u64().unwrap_or(1) + 1, "result": {} }));
            messages.push("garbage".into());
        }
        messages.push(match result {
            Some(result) => json!({ "jsonrpc": "2.0", "id": id, "result": result }),
            None => json!({ "jsonrpc": "2.0", "id": id, "error": { "code": -32602, "message": "invalid" } }),
        });
        events(messages.iter().map(|message| format!("data: {message}\n\n")).collect())
    }
}

pub(super) struct Scenario {
    runner: TestRunner,
    pub(super) members: Vec<MemberPlan>,
    pub(super) world: Arc<World>,
    pub(super) mode: SessionMode,
    /// Each request without a session goes to one of these.
    pub(super) nodes: [Node; 2],
    pub(super) states: States,
    pub(super) story: Vec<String>,
    /// The first violation of each rule.
    pub(super) violations: BTreeMap<String, String>,
}

impl Scenario {
    pub(super) fn generate(seed: u32, mode: SessionMode) -> Self {
        use Habit::{Dead, Incomplete, Malformed, Noisy, Silent, Slow, Stuck, WellBehaved};
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(8));
        let mut scenario = Self {
            runner: TestRunner::new_with_rng(Config::default(), rng),
            members: Vec::new(),
            world: Arc::default(),
            mode,
            nodes: Default::default(),
            states: States::default(),
            story: Vec::new(),
            violations: BTreeMap::new(),
        };
        let mut prefixes = vec!["", "", "", "web_", "web_x_"];
        let count = 2 + scenario.below(3);
        let healthy = scenario.below(count);
        for (index, path) in PATHS[..count].iter().enumerate() {
            let habit =
                [WellBehaved, Slow, Dead, Silent, Stuck, Malformed, Noisy, Incomplete][scenario.below(8)];
            let mut plan = MemberPlan {
                habit: if index == healthy { WellBehaved } else { habit },
                knows: [Knows::Nothing, Knows::Header, Knows::Principal][scenario.below(3)],
                prefix: prefixes.remove(scenario.below(prefixes.len())),
                shared_name: None,
            };
            // Between equal prefixes, a shared name would be ambiguous.
            if scenario.members.iter().all(|other| other.prefix != plan.prefix) {
                plan.shared_name = SHARED_NAME.strip_prefix(plan.prefix);
            }
            scenario.story.push(format!("{path}: {plan:?}"));
            scenario.members.push(plan);
        }
        scenario.world = World::new(
            scenario
                .members
                .iter()
                .enumerate()
                .map(|(index, plan)| plan.server(index, mode, scenario.states.clone())),
        );
        if mode == SessionMode::Sessionless {
            // Otherwise a member that has never answered would make the client open a session.
            scenario.world.configure(&PATHS[..count], "sessionless = true");
            scenario.nodes = [(); 2].map(|()| Node::new(scenario.world.new_node()));
        }
        scenario
    }

    /// Sends a request without a session. A subscription is read until the first update from a member.
    pub(super) async fn post(&mut self, method: &str, params: Value) -> (Value, Vec<Value>) {
        let at = self.below(2);
        self.story.push(format!("at node {at}"));
        let node = &self.nodes[at];
        *node.world.caller.locked() = self.world.caller.locked().clone();
        if method != "subscriptions/listen" {
            return node.request(method, params).await;
        }
        let mut stream = node.post(method, params, &[]).await.unwrap();
        for _ in 0..5 {
            if let Some(update) =
                next_message(&mut stream).await.filter(|one| one["params"]["by"].is_string())
            {
                return (Value::Null, vec![update]);
            }
        }
        Default::default()
    }

    /// Returns the habits of the members whose longer prefixes fit the merged form of a member's `name`.
    pub(super) fn longer_prefixes(&self, member: usize, name: &Value) -> Vec<Habit> {
        let prefix = self.members[member].prefix;
        let name = format!("{prefix}{}", name.as_str().unwrap());
        let longer = self.members.iter().filter(|plan| plan.prefix.len() > prefix.len());
        longer.filter(|plan| name.starts_with(plan.prefix)).map(|plan| plan.habit).collect()
    }

    pub(super) fn below(&mut self, count: usize) -> usize {
        (0..count).new_tree(&mut self.runner).unwrap().current()
    }

    pub(super) fn pick<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        items.get(self.below(items.len().max(1))).cloned()
    }

    pub(super) fn check(&mut self, holds: bool, rule: &str, detail: impl std::fmt::Display) {
        if !holds {
            self.story.push(format!("VIOLATED {rule}: {detail}"));
            self.violations.entry(rule.into()).or_insert_with(|| detail.to_string());
        }
    }
}
