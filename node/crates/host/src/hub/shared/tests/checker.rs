//! Checks the messages that leave a shared hub. Each message has `caller` fields, which the hub does not read.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Checker {
    pub(super) seed: u64,
    pub(super) is_serial: bool,
    /// The session and the id of each request that its client still waits for.
    pub(super) awaited: BTreeSet<(usize, u64)>,
    /// The caller of each request of the server that has no response yet.
    pub(super) questions: BTreeMap<u64, Value>,
    /// The caller of each task.
    pub(super) tasks: BTreeMap<String, Value>,
    /// The tasks that the server is working on, even if they were cancelled.
    pub(super) running_tasks: Vec<String>,
    /// The kinds of message that have passed the hub.
    pub(super) delivered: BTreeSet<String>,
}

impl Checker {
    pub(super) fn check_client_input(&mut self, session: usize, caller: u8, message: &Value) {
        let context = format!("seed {}: session {session} of caller {caller} got {message}", self.seed);
        if message["params"]["logger"] == "ringway" {
            self.delivered.insert("log notice".to_owned());
            return;
        }

        let tasks = message["result"]["tasks"].as_array().into_iter().flatten();
        for part in tasks.chain(message.get("params")).chain(message.get("result")) {
            assert_eq!(part["caller"], caller, "{context}");
        }

        if message["method"].is_null() {
            assert!(self.awaited.remove(&(session, message["id"].as_u64().expect("an id"))), "{context}");
            assert!(
                message.get("result").is_none_or(|result| result["request"] == message["id"]),
                "{context}"
            );
        }
        self.delivered.insert(message["method"].as_str().unwrap_or("response").to_owned());
    }

    /// `running` are the requests that the server has not responded to.
    pub(super) fn check_server_input(&mut self, message: &Value, running: &[Value]) {
        let context = format!("seed {}: the server got {message}", self.seed);
        let params = &message["params"];
        if self.is_serial && message["method"] == "tools/call" {
            // Each call and task may write back what it has read, which would undo a write in between.
            let is_writing = running.iter().any(|call| call["method"] == "tools/call");
            assert!(!is_writing && self.running_tasks.is_empty(), "{context} during other work");
        }

        if message["method"].is_null() {
            let asked = self.questions.remove(&message["id"].as_u64().expect("an id")).expect(&context);
            if let Some(answer) = message.get("result") {
                assert_eq!(answer["caller"], asked, "{context}");
                self.delivered.insert("answer".to_owned());
            }
        } else if let Some(task) = params["taskId"].as_str() {
            assert_eq!(self.tasks.get(task), Some(&params["caller"]), "{context}");
            self.delivered.extend(message["method"].as_str().map(str::to_owned));
        } else if let Some(cancelled) = running.iter().find(|call| call["id"] == params["requestId"]) {
            let number = |key| cancelled["params"][key].as_u64().expect("a number");
            assert!(!self.awaited.contains(&(number("session") as usize, number("request"))), "{context}");
        }
    }

    pub(super) fn check_completion(&self) {
        assert!(self.awaited.is_empty(), "seed {}: no response to {:?}", self.seed, self.awaited);
        assert!(self.questions.is_empty(), "seed {}: no answer to {:?}", self.seed, self.questions);
    }
}
