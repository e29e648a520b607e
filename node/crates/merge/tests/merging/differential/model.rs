//! A deterministic server. All instances use the same URIs and task ids, and sign what they return.

use serde_json::{Value, json};

pub(super) const RELATED_TASK: &str = "io.modelcontextprotocol/related-task";
pub(super) const TASKS: &str = "io.modelcontextprotocol/tasks";
/// The method, the result's field, and the key of an item.
pub(super) const LISTS: [(&str, &str, &str); 4] = [
    ("tools/list", "tools", "name"),
    ("prompts/list", "prompts", "name"),
    ("resources/list", "resources", "uri"),
    ("resources/templates/list", "resourceTemplates", "uriTemplate"),
];

/// The merged name of a tool and a prompt that several members have. All prefixes fit the name.
pub(super) const SHARED_NAME: &str = "web_x_shared";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Habit {
    WellBehaved,
    /// Starts in 15 s, takes 1 s to list prompts, and 2 min for a tool call.
    Slow,
    Dead,
    /// Never answers `initialize`.
    Silent,
    /// Never answers a request for a list.
    Stuck,
    /// Also lists items that clients refuse, or that can't run. Their title is "unusable".
    Malformed,
    /// Sends list changes, logs, stray responses and garbage with its results.
    Noisy,
    /// Lists no resources or templates, and has no `tasks/list`.
    Incomplete,
}

impl Habit {
    pub(super) fn works(self) -> bool {
        !matches!(self, Self::Dead | Self::Silent | Self::Stuck)
    }
}

/// The server's side of one session.
pub(super) struct Model {
    index: usize,
    habit: Habit,
    /// The server's own form of [`SHARED_NAME`].
    shared_name: Option<&'static str>,
    /// Everything that the server knows about its client.
    client: String,
    /// What calls have added to the lists.
    notes: Vec<String>,
    calls: usize,
    tasks: Vec<Value>,
}

impl Model {
    pub(super) fn new(
        index: usize,
        habit: Habit,
        shared_name: Option<&'static str>,
        caller: &str,
        initialize: &Value,
    ) -> Self {
        let client = format!("{caller} {}", initialize["capabilities"]);
        Self { index, habit, shared_name, client, notes: Vec::new(), calls: 0, tasks: Vec::new() }
    }

    pub(super) fn initialize_result(&self) -> Value {
        let mut capabilities =
            json!({ "tools": {}, "prompts": {}, "resources": { "subscribe": true }, "completions": {} });
        if self.habit != Habit::Malformed {
            capabilities["tasks"] = json!({ "cancel": {}, "requests": { "tools": { "call": {} } } });
            if self.habit != Habit::Incomplete {
                capabilities["tasks"]["list"] = json!({});
            }
        }
        let instructions = format!("signed {} for {}", self.index, self.client);
        json!({ "protocolVersion": "2025-11-25", "capabilities": capabilities, "instructions": instructions })
    }

    /// Each item's title identifies it, whatever a merged route calls the item.
    pub(super) fn list(&self, kind: usize) -> Vec<Value> {
        let (index, key) = (self.index, LISTS[kind].2);
        let keys: Vec<String> = match key {
            "name" => {
                let notes = self.notes.iter().map(String::as_str);
                let names = ["job", "note", "web_x_find", "x_get"].into_iter().chain(notes);
                names
                    .map(|name| format!("{name}_{index}"))
                    .chain(self.shared_name.map(str::to_owned))
                    .collect()
            }
            _ if self.habit == Habit::Incomplete => Vec::new(),
            "uri" => vec!["config://settings".into(), format!("own://{index}")],
            _ => vec!["artifact://{id}".into()],
        };
        let item = |own: &str| {
            let title = format!("{index} {own} for {}", self.client);
            let mut item =
                json!({ "name": own, key: own, "title": title, "inputSchema": { "type": "object" } });
            if kind == 0 && own.starts_with("job") {
                item["execution"] = json!({ "taskSupport": "required" });
                if self.habit == Habit::Malformed {
                    item["title"] = "unusable".into();
                }
            }
            item
        };
        let mut items: Vec<_> = keys.iter().map(|own| item(own)).collect();
        if self.habit == Habit::Malformed {
            let field = ["inputSchema", "arguments", "name", "name"][kind];
            // The first has the name of another member's item.
            for (own, field) in [(format!("x_get_{}", index ^ 1), field), ("odd:x".into(), "description")] {
                let mut item = item(&own);
                (item["title"], item[field]) = ("unusable".into(), json!({}));
                items.push(item);
            }
        }
        items
    }

    /// Returns notifications, and the result unless the request is invalid.
    pub(super) fn answer(&mut self, method: &str, params: &Value) -> (Vec<Value>, Option<Value>) {
        let mut notifications = Vec::new();
        let notify = |method: &str, params: Value| {
            let method = format!("notifications/{method}");
            notifications.push(json!({ "jsonrpc": "2.0", "method": method, "params": params }));
        };
        let result = self.result(method, params, notify);
        (notifications, result)
    }

    /// Like [`Self::answer`], in the forms of 2026-07-28. `x_get` asks for a confirmation first.
    pub(super) fn answer_modern(&mut self, method: &str, params: &Value) -> (Vec<Value>, Option<Value>) {
        let mut params = params.clone();
        params.as_object_mut().unwrap().remove("_meta");
        let signature = format!("{} for {}", self.index, self.client);
        let asks = params["name"].as_str().is_some_and(|name| name.starts_with("x_get"));
        if asks && params["requestState"] != signature {
            return (Vec::new(), Some(json!({ "resultType": "input_required", "requestState": signature })));
        }
        let (mut notifications, mut result) = self.answer(method, &params);
        match (method, &mut result) {
            ("server/discover", result) => {
                let discover_result = result.insert(self.initialize_result());
                discover_result["supportedVersions"] = json!(["2026-07-28"]);
                if discover_result["capabilities"]["tasks"].take().is_object() {
                    discover_result["capabilities"]["extensions"][TASKS] = json!({});
                }
            }
            ("subscriptions/listen", _) => {
                let update =
                    json!({ "uri": params["notifications"]["resourceSubscriptions"][0], "by": signature });
                for (method, params) in
                    [("subscriptions/acknowledged", params), ("resources/updated", update)]
                {
                    notifications.push(json!({ "jsonrpc": "2.0", "method": format!("notifications/{method}"), "params": params }));
                }
            }
            ("tools/call", Some(created)) if created["task"].is_object() => *created = created["task"].take(),
            ("tasks/get", Some(task)) => {
                task["result"]["content"] = self.answer("tasks/result", &params).1.unwrap()["content"].take()
            }
            ("tasks/update", result) => *result = Some(json!({ "by": format!("{signature}: {params}") })),
            _ => {}
        }
        (notifications, result)
    }

    fn result(&mut self, method: &str, params: &Value, mut notify: impl FnMut(&str, Value)) -> Option<Value> {
        if let Some(kind) = LISTS.iter().position(|list| list.0 == method) {
            return Some(json!({ LISTS[kind].1: self.list(kind) }));
        }
        self.calls += usize::from(method == "tools/call");
        let text = format!("{} after {} calls of {}: {params}", self.index, self.calls, self.client);
        let link =
            json!({ "type": "resource_link", "name": text, "uri": format!("artifact://{}", self.calls) });
        let task = self.tasks.iter().position(|task| task["taskId"] == params["taskId"]);
        Some(match method {
            "tools/call" if params["task"].is_object() => {
                let id = self.tasks.len().to_string();
                let task = json!({ "taskId": id, "status": "working", "statusMessage": text });
                self.tasks.push(task.clone());
                notify("tasks/status", task.clone());
                json!({ "task": task })
            }
            "tools/call" => {
                if params["name"].as_str()?.starts_with("note") {
                    self.notes.push(format!("secret{}_{}", params["arguments"]["visit"], self.calls));
                    notify("tools/list_changed", json!({}));
                    notify("prompts/list_changed", json!({}));
                }
                json!({ "content": [{ "type": "text", "text": text }, link] })
            }
            "prompts/get" => json!({ "messages": [{ "role": "user", "content": link }] }),
            "resources/read" => json!({ "contents": [{ "uri": params["uri"], "text": text }] }),
            "resources/subscribe" => {
                notify("resources/updated", json!({ "uri": params["uri"] }));
                json!({ "_meta": { "text": text } })
            }
            "completion/complete" => json!({ "completion": { "values": [text] } }),
            "tasks/get" => self.tasks[task?].clone(),
            "tasks/cancel" => {
                self.tasks[task?]["status"] = "cancelled".into();
                self.tasks[task?].clone()
            }
            "tasks/result" => {
                json!({ "content": [link], "_meta": { RELATED_TASK: { "taskId": self.tasks[task?]["taskId"] } } })
            }
            "tasks/list" if self.habit != Habit::Incomplete => json!({ "tasks": self.tasks }),
            _ => return None,
        })
    }
}
