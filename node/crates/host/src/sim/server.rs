//! A server's process, which appends each tool call to a file in its state folder. It ignores cancellations, and sends
//! messages about calls that have ended.

use super::checker::Invariant;
use super::world::{CALLERS, Era, Phase, REVISION, World, resource_of};
use super::{PlantedFault, decode, encode};
use ringway_mcp::channel::ServerBoundMessage;
use ringway_mcp::{INVALID_PARAMS, METHOD_NOT_FOUND, Message, UNSUPPORTED_VERSION};
use ringway_state::rng::Rng;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

pub(super) struct Server<'a> {
    pub(super) world: &'a World,
    pub(super) rng: &'a Rng,
    pub(super) name: String,
    pub(super) number: u64,
    pub(super) node: char,
    pub(super) is_shared: bool,
    pub(super) notes: File,
    pub(super) memory: Memory,
}

#[derive(Default)]
pub(super) struct Memory {
    /// Like many real servers, this one keeps to the era of its first accepted request.
    era: Option<Era>,
    running: Vec<Value>,
    /// The caller and the asking call's id of each question without an answer, even if it was withdrawn.
    questions: BTreeMap<u64, (Value, Value)>,
    /// The status and the caller of each task.
    tasks: BTreeMap<String, Value>,
    /// The tasks that the server is working on, even if they were cancelled.
    running_tasks: BTreeSet<String>,
    past_callers: Vec<Value>,
    /// Until this time, all calls end at once.
    hurries_until: Option<Instant>,
    outbox: Vec<Value>,
}

impl Server<'_> {
    /// Serves until `stdin` closes.
    pub(super) async fn run(
        mut self,
        mut stdin: mpsc::Receiver<ServerBoundMessage>,
        stdout: mpsc::Sender<Message>,
    ) {
        let mut next_step = Instant::now();
        loop {
            let is_silent = self.world.phase() == Phase::Steady && self.memory.running.is_empty();
            match if is_silent { Ok(stdin.recv().await) } else { timeout_at(next_step, stdin.recv()).await } {
                Ok(None) => return,
                Ok(Some(input)) => {
                    // Let the clients first see the event that caused the message, such as a broken link.
                    sleep(Duration::from_millis(1)).await;
                    self.world.record_message(&self.name, "gets", &input.message);
                    self.receive(decode(&input.message));
                }
                Err(_) => {
                    next_step = Instant::now() + self.world.delay(self.rng, 1);
                    self.step();
                }
            }

            while self.world.checker().stalls.contains_key(&self.number) {
                if stdin.is_closed() {
                    return; // by its warden's signal
                }
                sleep(Duration::from_millis(500)).await;
            }
            while self.is_hurried() && !self.memory.running.is_empty() {
                self.respond();
            }
            for message in self.memory.outbox.drain(..).map(encode) {
                self.world.record_message(&self.name, "sends", &message);
                let _ = stdout.send(message).await;
            }
        }
    }

    fn is_hurried(&self) -> bool {
        self.memory.hurries_until.is_some_and(|until| Instant::now() < until)
    }

    fn receive(&mut self, message: Value) {
        let context = &self.name;
        let (memory, params) = (&mut self.memory, &message["params"]);
        let mut checker = self.world.checker();
        let Some(method) = message["method"].as_str() else {
            let question = message["id"].as_u64().and_then(|id| memory.questions.remove_entry(&id));
            checker.check(Invariant::OneAnswer, question.is_some() || !self.is_shared, context);
            let Some((id, (caller, _))) = question else { return };
            checker.awaited.remove(&id);
            if let Some(answer) = message.get("result") {
                checker.check(Invariant::Isolation, answer["caller"] == caller, context);
                checker.delivered.extend(self.is_shared.then(|| "answer".to_owned()));
            }
            return;
        };
        if message["id"].is_null() {
            if let Some(call) = memory.running.iter_mut().find(|call| call["id"] == params["requestId"]) {
                let is_awaited = checker.awaited.iter().any(|number| call["params"]["call"] == *number);
                checker.check(Invariant::Isolation, !is_awaited, context);
                call["hasLostTurn"] = json!(!self.is_shared);
            }
            return;
        }

        if method == "ping" && self.number.is_multiple_of(3) {
            return; // some servers ignore methods that they don't know
        }

        let era = if params["_meta"][REVISION].is_null() { Era::Sessions } else { Era::Sessionless };
        let may_open = self.world.settings.server_eras.contains(&era)
            && (era == Era::Sessionless || method == "initialize");
        if !memory.era.map_or(may_open, |own| own == era && method != "initialize") {
            let code = if era == Era::Sessions { UNSUPPORTED_VERSION } else { METHOD_NOT_FOUND };
            return memory.outbox.push(json!({ "id": message["id"], "error": { "code": code } }));
        }
        memory.era = Some(era);

        if method == "tools/call" {
            checker.check_first_run(params["call"].as_u64().expect("a number"));
            // Each call and task may write back what it has read, which would undo a write in between.
            let has_turn = |call: &Value| call["method"] == method && call["hasLostTurn"] != true;
            let is_writing =
                memory.running.iter().any(has_turn) || (self.is_shared && !memory.running_tasks.is_empty());
            checker.check(Invariant::OneWriter, !(self.world.settings.is_serial && is_writing), context);
        } else if let Some(task) =
            params["taskId"].as_str().filter(|_| self.is_shared && params["caller"].is_number())
        {
            let is_own = memory.tasks.get(task).is_some_and(|task| task["caller"] == params["caller"]);
            checker.check(Invariant::Isolation, is_own, context);
            checker.delivered.insert(method.to_owned());
        }
        memory.running.push(message);
    }

    fn step(&mut self) {
        match self.rng.below(20) {
            0 if self.world.phase() == Phase::Work => self.send_late_message(),
            0..8 => self.send_for_running_work(),
            _ => self.respond(),
        }
    }

    /// Finishes a call, unless it waits for an answer.
    fn respond(&mut self) {
        let may_start_task = !self.is_hurried();
        let memory = &mut self.memory;
        let index = self.rng.below(memory.running.len());
        let is_asking = |call: &Value| memory.questions.values().any(|(_, asker)| *asker == call["id"]);
        if memory.running.get(index).is_none_or(is_asking) {
            return;
        }

        let mut call = memory.running.remove(index);
        if let Some(other) =
            memory.running.first_mut().filter(|_| self.world.has(PlantedFault::ServerSwapsIds))
        {
            std::mem::swap(&mut call["id"], &mut other["id"]);
        }
        let (method, params) = (&call["method"], &call["params"]);
        let mut result = json!({ "method": method, "caller": params["caller"], "call": params["call"] });
        (result["process"], result["node"]) = (json!(self.name), json!(self.node));
        memory.past_callers.extend(params.get("caller").cloned());
        if method == "tools/call" && !self.world.has(PlantedFault::DiskDropsWrite) {
            self.notes.write_all(format!("{}\n", params["call"]).as_bytes()).expect("a writable folder");
        }

        if method == "initialize" {
            result = json!({ "protocolVersion": params["protocolVersion"], "capabilities": { "tools": {} } });
        } else if method == "server/discover" {
            result = json!({ "supportedVersions": ["2026-07-28"] });
        } else if method == "tasks/list" {
            result["tasks"] = memory.tasks.values().cloned().collect();
        } else if let Some(id) = params["taskId"].as_str() {
            let Some(task) = memory.tasks.get_mut(id) else {
                return memory.outbox.push(json!({ "id": call["id"], "error": { "code": INVALID_PARAMS } }));
            };
            if method == "tasks/cancel" && task["status"] == "working" {
                task["status"] = json!("cancelled");
            }
            result = task.clone();
            result["call"] = params["call"].clone();
        } else if params["task"].is_object() && may_start_task {
            let number = self.world.next_number();
            self.world.last_task.store(number, Relaxed);
            let id = number.to_string();
            result["task"] =
                json!({ "taskId": id, "caller": params["caller"], "status": "working", "ttl": 60_000 });
            memory.tasks.insert(id.clone(), result["task"].clone());
            memory.running_tasks.insert(id);
        }
        memory.outbox.push(json!({ "id": call["id"], "result": result }));
    }

    /// Sends a message on behalf of a call that has ended.
    fn send_late_message(&mut self) {
        let memory = &mut self.memory;
        let Some(caller) = memory.past_callers.get(self.rng.below(memory.past_callers.len())) else { return };
        let params = json!({ "caller": caller });
        // A host that guesses is right only if the running calls end soon after a late request.
        let guesses = self.is_shared && !self.world.settings.refuses_unattributed;
        let can_hurry =
            memory.questions.is_empty() && memory.tasks.is_empty() && !self.world.settings.has_faults;
        if (guesses && !can_hurry) || self.rng.percent(70) {
            return self.notify("message", params);
        }
        memory.hurries_until = guesses.then(|| Instant::now() + Duration::from_secs(1));
        self.ask(params, Value::Null);
    }

    /// Sends a notification or a request on behalf of a running call or task.
    fn send_for_running_work(&mut self) {
        let memory = &mut self.memory;
        let calls = memory
            .running
            .iter()
            .filter(|call| call["method"] != "initialize" && call["method"] != "server/discover");
        let tasks =
            memory.running_tasks.iter().map(|id| (&memory.tasks[id]["caller"], &Value::Null, Some(id)));
        let work: Vec<_> =
            calls.map(|call| (&call["params"]["caller"], &call["id"], None)).chain(tasks).collect();
        let Some((caller @ Value::Number(_), call, task)) = self.rng.pick(&work) else { return };
        let (mut params, call, task) = (json!({ "caller": caller }), call.clone(), task.cloned());
        if task.is_some() && self.rng.percent(50) {
            params["_meta"]["io.modelcontextprotocol/related-task"]["taskId"] = json!(task);
        }

        match (self.rng.below(8), task) {
            (0..2, Some(id)) => {
                memory.running_tasks.remove(&id);
                memory.tasks.get_mut(&id).expect("a task")["status"] = json!("completed");
                self.notify("tasks/status", self.memory.tasks[&id].clone());
            }
            (0..2, None) => {
                self.notify("progress", json!({ "caller": params["caller"], "progressToken": call }))
            }
            (2, _) if self.is_shared => {
                let caller = 1 + self.rng.below(CALLERS) as u8;
                self.notify("resources/updated", json!({ "caller": caller, "uri": resource_of(caller) }));
            }
            (3, _) => {
                let Some((id, (caller, asker))) = memory.questions.iter_mut().next_back() else { return };
                *asker = Value::Null;
                self.world.checker().awaited.remove(id);
                let params = json!({ "caller": caller, "requestId": id });
                self.notify("cancelled", params);
            }
            (2..6, _) => self.notify("message", params),
            _ => self.ask(params, call),
        }
    }

    fn notify(&mut self, kind: &str, params: Value) {
        self.memory.outbox.push(json!({ "method": format!("notifications/{kind}"), "params": params }));
    }

    fn ask(&mut self, params: Value, call: Value) {
        if self.memory.era == Some(Era::Sessions) {
            let id = self.world.next_number();
            let method = self.rng.pick(&["elicitation/create", "sampling/createMessage", "roots/list"]);
            self.world.last_question.store(id, Relaxed);
            self.world.checker().awaited.insert(id);
            self.memory.questions.insert(id, (params["caller"].clone(), call));
            self.memory.outbox.push(json!({ "id": id, "method": method, "params": params }));
        }
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        self.world.checker().awaited.retain(|id| !self.memory.questions.contains_key(id));
    }
}
