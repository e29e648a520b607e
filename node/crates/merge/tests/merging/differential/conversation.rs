//! One client's visit. Each request goes to the merged route, and to a second instance of the member alone. The
//! client knows only the names, URIs and task ids that it has been given.

use super::model::{Habit, LISTS, Model, SHARED_NAME, TASKS};
use super::scenario::{Knows, MemberPlan, PATHS, Scenario, SessionMode};
use crate::client::Session;
use crate::modern_client::Node;
use crate::world::{Caller, SECOND};
use ringway_runtime::MutexExt;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Codex allows 10 s for `initialize`, and for listing tools.
const PATIENCE: Duration = Duration::from_secs(9);

/// A name, URI or task id, as the member and as the merged route gave it.
#[derive(Clone, PartialEq)]
struct Handle {
    member: usize,
    alone: Value,
    merged: Value,
}

pub(super) struct Conversation<'a> {
    scenario: &'a mut Scenario,
    visit: usize,
    session: Option<Session>,
    /// The notifications of requests without a session.
    inbox: Vec<Value>,
    alone: Vec<Model>,
    lists: [Vec<Handle>; 4],
    /// The lists for which a change has been announced.
    changed: [bool; 4],
    links: Vec<Handle>,
    tasks: Vec<Handle>,
}

impl<'a> Conversation<'a> {
    pub(super) async fn run(scenario: &'a mut Scenario, visit: usize) {
        let capabilities = if scenario.below(4) == 0 { json!({ "sampling": {} }) } else { json!({}) };
        let caller = Caller {
            key: ["ann", "bob"][scenario.below(2)],
            principal: [1, 2][scenario.below(2)],
            initialize: json!({ "protocolVersion": "2025-11-25", "capabilities": capabilities }),
        };
        scenario.story.push(format!("{caller:?}"));
        *scenario.world.caller.locked() = caller;
        scenario.states.locked().clear();
        if scenario.mode == SessionMode::Sessions && scenario.below(2) == 0 {
            Self::check_instant_start(scenario, visit).await;
        }
        let mut conversation = Self::open(scenario, visit, PATIENCE).await;
        for _ in 0..conversation.scenario.below(30) {
            conversation.step().await;
        }
        conversation.settle().await;
    }

    /// After one brief session, the next has all tools at once, and opens no working member.
    async fn check_instant_start(scenario: &mut Scenario, visit: usize) {
        drop(Conversation::open(scenario, visit, PATIENCE).await);
        scenario.world.end_session();
        sleep(25 * SECOND).await;
        let (world, plans) = (scenario.world.clone(), scenario.members.clone());
        // An HTTP member may be due for its check.
        let stdio = || {
            plans.iter().zip(PATHS).filter(|(plan, _)| plan.habit.works() && plan.knows != Knows::Principal)
        };
        let opened = || stdio().map(|(_, path)| world.received(path, "initialize").len()).sum::<usize>();
        let before = opened();
        let mut second = Conversation::open(scenario, visit, SECOND / 9).await;
        second.check_complete(0, Habit::works);
        second.scenario.check(opened() == before, "start: a known member stays closed", visit);
    }

    async fn open(scenario: &'a mut Scenario, visit: usize, patience: Duration) -> Self {
        let Caller { key, principal, initialize } = scenario.world.caller.locked().clone();
        let plans = scenario.members.iter().enumerate();
        let alone: Vec<_> = plans
            .map(|(at, plan)| {
                Model::new(at, plan.habit, plan.shared_name, &plan.caller(key, principal), &initialize)
            })
            .collect();
        let began = Instant::now();
        let session = match scenario.mode {
            SessionMode::Sessions => Some(scenario.world.connect_anew().await),
            SessionMode::Sessionless => None,
        };
        let handshake = match &session {
            Some(session) => session.initialize_response["result"].clone(),
            None => scenario.post("server/discover", json!({})).await.0["result"].take(),
        };
        scenario.check(began.elapsed() <= PATIENCE, "2: a client connects in time", &handshake);
        // The first list waits for a process until 10 s after the session's start.
        let is_late = |plan: &MemberPlan| {
            matches!(plan.habit, Habit::Slow | Habit::Silent) && plan.knows != Knows::Principal
        };
        let awaits_process = patience == PATIENCE && scenario.members.iter().any(is_late);
        let offered = &handshake["capabilities"];
        let tasks = if session.is_some() { &offered["tasks"] } else { &offered["extensions"][TASKS] };
        // Each node learns of a stalled member by itself.
        let patience = if session.is_some() {
            patience + u32::from(awaits_process) * SECOND * 101 / 100
        } else {
            2 * patience
        };
        scenario.check(tasks.is_object(), "1: tasks are offered", &handshake);
        for line in
            handshake["instructions"].as_str().unwrap().lines().filter(|line| line.starts_with("signed"))
        {
            let is_own = alone.iter().any(|model| model.initialize_result()["instructions"] == line);
            scenario.check(is_own, "3: instructions are the caller's", line);
        }
        let (lists, links, tasks) = Default::default();
        let mut conversation = Self {
            scenario,
            visit,
            session,
            inbox: Vec::new(),
            alone,
            lists,
            changed: [true; 4],
            links,
            tasks,
        };
        conversation.list(0).await;
        let took = began.elapsed();
        conversation.scenario.check(took <= patience, "2: a session starts in time", format!("{took:?}"));
        conversation
    }

    async fn step(&mut self) -> Option<()> {
        match self.scenario.below(15) {
            kind @ 0..4 => self.list(kind).await,
            4..7 => {
                let tool = self.scenario.pick(&self.lists[0])?;
                let task = tool.alone.as_str()?.starts_with("job").then(|| json!({}));
                let arguments = json!({ "visit": self.visit });
                self.compare(
                    "tools/call",
                    &tool,
                    |name| json!({ "name": name, "arguments": arguments, "task": task }),
                )
                .await;
            }
            7 => {
                let prompt = self.scenario.pick(&self.lists[1])?;
                self.compare("prompts/get", &prompt, |name| json!({ "name": name })).await;
            }
            8 | 9 => {
                let resource = self.scenario.pick(&[&self.links[..], &self.lists[2]].concat())?;
                let method = self.scenario.pick(&["resources/read", "resources/subscribe"])?;
                if method == "resources/subscribe" && self.session.is_none() {
                    let params = |uri: &Value| json!({ "notifications": { "resourceSubscriptions": [uri] } });
                    self.compare("subscriptions/listen", &resource, params).await;
                } else {
                    self.compare(method, &resource, |uri| json!({ "uri": uri })).await;
                }
            }
            10 => {
                let mut template = self.scenario.pick(&self.lists[3])?;
                let params = |uri: &Value| json!({ "ref": { "type": "ref/resource", "uri": uri } });
                self.compare("completion/complete", &template, params).await;
                for uri in [&mut template.alone, &mut template.merged] {
                    *uri = uri.as_str()?.replace("{id}", "1").into();
                }
                self.links.push(template);
            }
            11 => {
                let task = self.scenario.pick(&self.tasks)?;
                let mode_specific = if self.session.is_some() { "tasks/result" } else { "tasks/update" };
                let method = self.scenario.pick(&["tasks/get", mode_specific, "tasks/cancel"])?;
                self.compare(method, &task, |id| json!({ "taskId": id })).await;
                if self.session.is_some() {
                    self.list_tasks().await;
                }
            }
            13 => self.get_shared_prompt().await,
            12 => self.settle().await,
            _ if self.session.is_none() => {
                self.scenario.story.push("node 0 restarts".into());
                self.scenario.nodes[0] = Node::new(self.scenario.world.new_node());
            }
            _ => {
                let is_cold = self.scenario.below(2) == 0;
                self.scenario.story.push(format!("takeover, by a new node: {is_cold}"));
                if is_cold {
                    self.scenario.world = self.scenario.world.new_node();
                }
                self.session = Some(self.scenario.world.connect().await);
                self.changed = [true; 4]; // the node announces that
            }
        }
        Some(())
    }

    async fn request(&mut self, method: &str, params: Value, patience: Duration) -> Value {
        self.scenario.story.push(format!("> {method} {params}"));
        let began = Instant::now();
        let response = match &mut self.session {
            Some(session) => session.request(method, params).await,
            None => {
                let (response, notifications) = self.scenario.post(method, params).await;
                self.inbox = notifications;
                response
            }
        };
        let took = began.elapsed();
        self.scenario.story.push(format!("< {took:?} {response}"));
        self.scenario.check(took <= patience, "2: a request ends in time", format!("{method} {took:?}"));
        response
    }

    /// Waits, notes list changes, and returns the other notifications except for logs.
    async fn notifications(&mut self, seconds: u64) -> Vec<Value> {
        let mut messages = match &mut self.session {
            Some(session) => session.messages_after(seconds).await,
            None => {
                sleep(Duration::from_secs(seconds)).await;
                std::mem::take(&mut self.inbox)
            }
        };
        for message in &messages {
            self.scenario.check(message["method"].is_string(), "2: no stray response arrives", message);
            for (list, has_changed) in LISTS.iter().zip(&mut self.changed) {
                let subject = list.0.split('/').next().unwrap();
                *has_changed |= message["method"] == format!("notifications/{subject}/list_changed");
            }
        }
        messages.retain(names_handle);
        messages
    }

    async fn list(&mut self, kind: usize) {
        let (method, field, key) = LISTS[kind];
        self.changed[kind] = false;
        let response = self.request(method, json!({}), PATIENCE).await;
        let own: Vec<_> = self.own_items(kind).collect();
        self.lists[kind].clear();
        for item in response["result"][field].as_array().unwrap() {
            if item["title"] == "unusable" {
                self.scenario.check(false, &format!("2: {method} has only usable items"), item);
                continue;
            }
            let found = own.iter().find(|(_, own)| own["title"] == item["title"]);
            self.scenario.check(found.is_some(), "3: a listed item is the caller's", item);
            let Some((member, mut own)) = found.cloned() else { continue };
            let alone = std::mem::replace(&mut own[key], item[key].clone());
            self.scenario.check(own == *item, "1: only an item's key changes", item);
            self.lists[kind].push(Handle { member, alone, merged: item[key].clone() });
        }
        self.check_complete(kind, |habit| habit.works() && habit != Habit::Slow);
    }

    fn own_items(&self, kind: usize) -> impl Iterator<Item = (usize, Value)> {
        let models = self.alone.iter().enumerate();
        let items =
            models.flat_map(move |(at, model)| model.list(kind).into_iter().map(move |item| (at, item)));
        items.filter(|(_, item)| item["title"] != "unusable")
    }

    fn check_complete(&mut self, kind: usize, is_due: fn(Habit) -> bool) {
        let (method, _, key) = LISTS[kind];
        let rule = format!("1: {method} is complete");
        for (member, item) in self.own_items(kind).collect::<Vec<_>>() {
            let is_listed = self.lists[kind].iter().any(|one| one.member == member && one.alone == item[key]);
            // A name that matches a longer prefix must be listed only after the member with that prefix has shown that
            // it lacks the name.
            let plan = self.scenario.members[member];
            let is_shared = item[key].as_str() == plan.shared_name;
            let longer = self.scenario.longer_prefixes(member, &item[key]);
            let is_due = is_due(plan.habit) && longer.into_iter().all(|habit| !is_shared && is_due(habit));
            self.scenario.check(is_listed || !is_due, &rule, &item["title"]);
        }
    }

    /// A client that follows `list_changed` ends up with the items of slow members too.
    async fn settle(&mut self) {
        // Without a session the client lists again, once every node has started the slow members.
        for node in self.scenario.nodes.iter().filter(|_| self.scenario.mode == SessionMode::Sessionless) {
            *node.world.caller.locked() = self.scenario.world.caller.locked().clone();
            node.post("server/discover", json!({}), &[]).await;
        }
        for seconds in [0, 20] {
            self.notifications(seconds).await;
            for kind in 0..LISTS.len() {
                if self.changed[kind] || self.session.is_none() {
                    self.list(kind).await;
                }
            }
        }
        (0..LISTS.len()).for_each(|kind| self.check_complete(kind, Habit::works));
    }

    /// The client may know the shared name from a time when all members were up.
    async fn get_shared_prompt(&mut self) {
        let plans = self.scenario.members.iter().zip(PATHS);
        let mut others: Vec<_> =
            plans.filter(|(plan, _)| plan.shared_name.is_some()).map(|(plan, path)| (*plan, path)).collect();
        others.sort_by_key(|(plan, _)| plan.prefix.len());
        // A request waits for a silent member until its route's `start_timeout`, which the fake gateway lacks.
        if others.pop().is_some_and(|(owner, _)| owner.habit == Habit::Silent) {
            return;
        }

        let world = self.scenario.world.clone();
        let count_at_others =
            || others.iter().map(|(_, path)| world.received(path, "prompts/get").len()).sum::<usize>();
        let before = count_at_others();
        let response = self.request("prompts/get", json!({ "name": SHARED_NAME }), 60 * SECOND).await;
        self.scenario.check(
            count_at_others() == before,
            "3: a shared name reaches only its member",
            response,
        );
    }

    async fn list_tasks(&mut self) {
        let response = self.request("tasks/list", json!({}), PATIENCE).await;
        let listed = response["result"]["tasks"].as_array().into_iter().flatten();
        let mut expected = self.tasks.clone();
        expected.retain(|task| self.scenario.members[task.member].habit != Habit::Incomplete);
        expected.sort_by_key(|task| task.member);
        let is_same = listed.map(|task| &task["taskId"]).eq(expected.iter().map(|task| &task.merged));
        self.scenario.check(is_same, "1: tasks/list is complete", response);
    }

    async fn compare(&mut self, method: &str, handle: &Handle, params: impl Fn(&Value) -> Value) {
        let [mut alone, mut merged] = [&handle.alone, &handle.merged].map(params);
        if let Some(state) = self.compare_round(method, handle, &alone, merged.clone()).await {
            alone["requestState"] = state.alone;
            merged["requestState"] = state.merged;
            self.compare_round(method, handle, &alone, merged).await;
        }
    }

    /// Returns the request state, if the member asks for a confirmation.
    async fn compare_round(
        &mut self,
        method: &str,
        handle: &Handle,
        own_params: &Value,
        params: Value,
    ) -> Option<Handle> {
        let member = handle.member;
        let (world, count) = (self.scenario.world.clone(), self.alone.len());
        let others = || (0..count).filter(|other| *other != member);
        let count_at_others =
            || others().map(|other| world.received(PATHS[other], method).len()).sum::<usize>();
        let before = count_at_others();
        let own_time = if self.scenario.members[member].habit == Habit::Slow { 135 } else { 0 } * SECOND;
        // A node that has not seen an earlier member's resources waits for its start before it places an unmarked URI.
        let is_unmarked_uri = handle.merged == handle.alone && handle.merged.to_string().contains("://");
        let follows_slow = self.scenario.members[..member].iter().any(|plan| plan.habit == Habit::Slow);
        // The same holds for a name under a longer prefix.
        let longer = self.scenario.longer_prefixes(member, &handle.alone);
        let awaits_start = (is_unmarked_uri && follows_slow) || longer.contains(&Habit::Slow);
        let start_time = if self.session.is_none() && awaits_start { 15 } else { 0 } * SECOND;
        let response = self.request(method, params, PATIENCE + own_time + start_time).await;
        self.scenario.check(
            count_at_others() == before,
            "3: a request reaches only its member",
            &handle.merged,
        );

        let answer = if self.session.is_some() { Model::answer } else { Model::answer_modern };
        let (mut notifications, result) = answer(&mut self.alone[member], method, own_params);
        notifications.retain(names_handle);
        let mut alone = json!([result, notifications]);
        let mut heard = self.notifications(0).await;
        // A client that has subscribed to a resource under two URIs is notified for both.
        heard.retain(|message| method != "resources/subscribe" || message["params"]["uri"] == handle.merged);
        let merged = json!([response["result"], heard]);
        let state = alone[0].get_mut("requestState").zip(merged[0].get("requestState"));
        let state = state.map(|(own, merged)| Handle {
            member,
            alone: std::mem::replace(own, merged.clone()),
            merged: merged.clone(),
        });
        self.translate(&mut alone, &merged, &mut vec![handle.clone()]);
        self.scenario.check(alone == merged, &format!("1: {method} has the same outcome"), &response);
        state
    }

    /// Replaces the URIs and task ids in `alone` by their merged forms, and learns those that are not `known`.
    fn translate(&mut self, alone: &mut Value, merged: &Value, known: &mut Vec<Handle>) {
        for (at, value) in alone.as_array_mut().into_iter().flatten().enumerate() {
            self.translate(value, &merged[at], known);
        }
        for (key, value) in alone.as_object_mut().into_iter().flatten() {
            if key != "uri" && key != "taskId" {
                self.translate(value, &merged[key], known);
            } else if let Some(handle) = known.iter().find(|handle| handle.alone == *value) {
                *value = handle.merged.clone();
            } else if merged[key].is_string() {
                let alone = std::mem::replace(value, merged[key].clone());
                let handle = Handle { member: known[0].member, alone, merged: value.clone() };
                known.push(handle.clone());
                if key == "uri" { &mut self.links } else { &mut self.tasks }.push(handle);
            }
        }
    }
}

fn names_handle(notification: &Value) -> bool {
    ["uri", "taskId"].iter().any(|key| notification["params"][key].is_string())
}
