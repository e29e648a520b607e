//! Seeded random traffic through a shared hub. Clients use each other's ids, and the server ignores cancellations and
//! sends messages about calls that have ended.

use super::checker::Checker;
use super::*;
use ringway_state::rng::Rng;
use std::collections::BTreeSet;

/// With at most 200 ms each, the steps end within [`CANCELLED_LINGER`].
const STEPS: usize = 250;
const CALLERS: usize = 3;
const SESSIONS: usize = 4;

struct Client {
    link: FrameLink,
    session: usize,
    caller: u8,
    last_id: u64,
}

struct World {
    rng: Rng,
    checker: Checker,
    refuses_unattributed: bool,
    joins: UnboundedSender<NewSession>,
    clients: Vec<Client>,
    session_count: usize,
    server: FrameLink,
    running: Vec<Value>,
    cancelled_tasks: BTreeSet<String>,
    /// The callers of the calls that have ended.
    past_callers: Vec<Value>,
    /// The id of the call that has asked each question. A question's id is its index.
    askers: Vec<Value>,
}

/// Runs one seed, and returns the kinds of message that were delivered.
pub(super) async fn run(seed: u64) -> BTreeSet<String> {
    let is_serial = seed & 1 == 0;
    let refuses_unattributed = seed.is_multiple_of(3);
    let hub = Hub::new_shared("/mcp", is_serial, false).refusing_unattributed(refuses_unattributed);
    let ([server, _ann, _bob], joins) = start_hub(hub).await;
    let mut world = World {
        rng: Rng::new(seed),
        checker: Checker { seed, is_serial, ..Checker::default() },
        refuses_unattributed,
        joins,
        clients: Vec::new(),
        session_count: 0,
        server,
        running: Vec::new(),
        cancelled_tasks: BTreeSet::new(),
        past_callers: Vec::new(),
        askers: Vec::new(),
    };
    for _ in 0..STEPS {
        while world.clients.len() < SESSIONS {
            world.connect().await;
        }
        match world.rng.below(10) {
            0..4 => world.step_client().await,
            4..7 => world.respond().await,
            7 if world.rng.percent(20) => world.send_late_message().await,
            _ => world.send_from_server().await,
        }
        world.receive().await;
        if world.joins.is_closed() {
            return world.checker.delivered; // the hub has stopped the server
        }
    }

    for _ in 0..4 * STEPS {
        world.checker.running_tasks.clear();
        world.cancelled_tasks.clear();
        if let Some(&question) = world.checker.questions.keys().next() {
            world.answer_by_all(question).await;
        }
        world.respond().await;
        world.receive().await;
        if world.joins.is_closed() {
            return world.checker.delivered;
        }
    }
    world.checker.check_completion();
    world.checker.delivered
}

/// The resource that only `caller` subscribes to. Each URI is a prefix of the next caller's.
fn resource_of(caller: u8) -> String {
    format!("note://1{}", "0".repeat(caller.into()))
}

impl World {
    async fn connect(&mut self) {
        // Only the first caller of a process gets log messages, so some worlds have no other.
        let caller = if self.checker.seed.is_multiple_of(5) { 0 } else { self.rng.below(CALLERS) as u8 };
        let mut link = join(&self.joins, caller);
        send(&link, initialize()).await;
        assert_eq!(next(&mut link).await["id"], "init");
        self.session_count += 1;
        self.clients.push(Client { link, session: self.session_count, caller, last_id: 0 });
    }

    async fn step_client(&mut self) {
        let index = self.rng.below(SESSIONS);
        let Client { link, session, caller, last_id } = &mut self.clients[index];
        let task = json!({ "taskId": self.rng.below(self.checker.tasks.len() + 1).to_string() });
        let (method, mut params) = match self.rng.below(20) {
            0 => {
                self.checker.awaited.retain(|(waiting, _)| waiting != session);
                return drop(self.clients.remove(index));
            }
            1..3 => {
                let id = (*last_id + 1).saturating_sub(self.rng.below(3) as u64);
                self.checker.awaited.remove(&(*session, id));
                return send(
                    link,
                    json!({ "method": "notifications/cancelled", "params": { "requestId": id } }),
                )
                .await;
            }
            3..8 => {
                return self.answer_by_all(self.checker.questions.keys().next().map_or(0, |id| *id)).await;
            }
            8 => ("tasks/get", task),
            9 => ("tasks/cancel", task),
            10 => ("tasks/list", json!({})),
            11..13 => ("tools/list", json!({})),
            13 => ("resources/subscribe", json!({ "uri": resource_of(*caller) })),
            14 => ("tools/call", json!({ "task": {} })),
            _ => ("tools/call", json!({})),
        };

        *last_id += 1;
        params["caller"] = json!(caller);
        params["session"] = json!(session);
        params["request"] = json!(last_id);
        params["_meta"] = json!({ "progressToken": last_id });
        self.checker.awaited.insert((*session, *last_id));
        send(link, json!({ "id": last_id, "method": method, "params": params })).await;
    }

    async fn answer_by_all(&self, question: u64) {
        for Client { link, caller, .. } in &self.clients {
            send(link, json!({ "id": question, "result": { "caller": caller } })).await;
        }
    }

    /// Finishes a call, unless it waits for an answer.
    async fn respond(&mut self) {
        let index = self.rng.below(self.running.len());
        let is_asking =
            |call: &Value| self.checker.questions.keys().any(|id| self.askers[*id as usize] == call["id"]);
        if self.running.get(index).is_none_or(is_asking) {
            return;
        }

        let call = self.running.remove(index);
        let mut result = call["params"].clone();
        self.past_callers.push(result["caller"].clone());
        let tasks = &mut self.checker.tasks;
        if call["method"] == "tasks/list" {
            result["tasks"] =
                tasks.iter().map(|(id, caller)| json!({ "taskId": id, "caller": caller })).collect();
        } else if call["method"] == "tasks/cancel" {
            let id = result["taskId"].as_str().expect("a task").to_owned();
            self.cancelled_tasks.insert(id.clone());
            result["status"] = json!(self.task_status(&id));
        } else if result["task"].is_object() {
            let id = tasks.len().to_string();
            result["task"] = json!({ "taskId": id, "pollInterval": 100 });
            tasks.insert(id.clone(), result["caller"].clone());
            self.checker.running_tasks.push(id);
        }
        send(&self.server, json!({ "id": call["id"], "result": result })).await;
    }

    fn task_status(&self, id: &str) -> &'static str {
        if !self.checker.running_tasks.iter().any(|running| running == id) {
            "completed"
        } else if self.cancelled_tasks.contains(id) {
            "cancelled"
        } else {
            "working"
        }
    }

    /// Sends a message on behalf of a call that has ended. A question is recognized only if the running calls are short.
    async fn send_late_message(&mut self) {
        let Some(caller) = self.past_callers.get(self.rng.below(self.past_callers.len())).cloned() else {
            return;
        };
        let mut message = json!({ "method": "notifications/message", "params": { "caller": caller } });
        let can_finish = self.checker.questions.is_empty() && self.checker.tasks.is_empty();
        let starts_task = self.running.iter().any(|call| call["params"]["task"].is_object());
        // A hub that guesses is right only if the running calls end soon after a late request.
        let guesses = !self.refuses_unattributed;
        if (guesses && (!can_finish || starts_task)) || self.rng.percent(50) {
            return send(&self.server, message).await;
        }

        message["method"] = json!("sampling/createMessage");
        message["id"] = json!(self.askers.len());
        self.checker.questions.insert(self.askers.len() as u64, caller);
        self.askers.push(Value::Null);
        send(&self.server, message).await;
        while guesses && !self.running.is_empty() {
            self.respond().await;
        }
    }

    /// Sends a notification or a request on behalf of a running call or task.
    async fn send_from_server(&mut self) {
        let index = self.rng.below(self.checker.running_tasks.len() + self.running.len());
        let task = self.checker.running_tasks.get(index).cloned();
        let (mut params, call) = match &task {
            Some(task) => (json!({ "caller": self.checker.tasks[task] }), Value::Null),
            None => {
                let Some(call) = self.running.get(index - self.checker.running_tasks.len()) else { return };
                (json!({ "caller": call["params"]["caller"] }), call["id"].clone())
            }
        };
        if task.is_some() && self.rng.percent(50) {
            params["_meta"][RELATED_TASK[2]]["taskId"] = json!(task);
        }

        let mut message = json!({});
        let method = match self.rng.below(8) {
            0..2 if task.is_some() => {
                params["taskId"] = json!(self.checker.running_tasks.remove(index));
                params["status"] = json!("completed");
                "notifications/tasks/status"
            }
            0..2 => {
                params["progressToken"] = call;
                "notifications/progress"
            }
            2 => {
                let caller = self.rng.below(CALLERS) as u8;
                params = json!({ "caller": caller, "uri": resource_of(caller) });
                "notifications/resources/updated"
            }
            3 => {
                let Some((id, caller)) = self.checker.questions.pop_last() else { return };
                params = json!({ "caller": caller, "requestId": id });
                "notifications/cancelled"
            }
            4..6 => "notifications/message",
            _ => {
                message["id"] = json!(self.askers.len());
                self.checker.questions.insert(self.askers.len() as u64, params["caller"].clone());
                self.askers.push(call);
                ["elicitation/create", "sampling/createMessage", "roots/list"][self.rng.below(3)]
            }
        };
        message["method"] = json!(method);
        message["params"] = params;
        send(&self.server, message).await;
    }

    /// Lets the hub run, and checks its output.
    async fn receive(&mut self) {
        sleep(self.rng.millis(1..200)).await;
        // A timer of the hub may have expired in the same millisecond.
        for _ in 0..3 {
            tokio::task::yield_now().await;
        }

        if self.joins.is_closed() {
            return;
        }

        let parse = |frame: Bytes| serde_json::from_slice::<Value>(&frame).expect("JSON");
        for Client { link, session, caller, .. } in &mut self.clients {
            while let Ok(message) = link.from.try_recv().map(parse) {
                self.checker.check_client_input(*session, *caller, &message);
            }
        }
        while let Ok(message) = self.server.from.try_recv().map(parse) {
            if message["id"].is_string() {
                let id = message["params"]["taskId"].as_str().expect("the hub's own poll");
                let result = json!({ "taskId": id, "status": self.task_status(id) });
                send(&self.server, json!({ "id": message["id"], "result": result })).await;
                continue;
            }
            self.checker.check_server_input(&message, &self.running);
            if message["id"].is_number() && message["method"].is_string() {
                self.running.push(message);
            }
        }
    }
}
