use super::*;
use crate::pipe::ServerBoundMessage;
use ringway_mcp::{Message, RawObject};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const LONG: Duration = Duration::from_secs(600);

struct Client(Pipe);

struct Server {
    input: mpsc::Receiver<ServerBoundMessage>,
    output: mpsc::Sender<Message>,
}

fn encode(mut message: Value) -> Message {
    message["jsonrpc"] = "2.0".into();
    Message::parse(message.to_string().into()).expect("JSON-RPC")
}

fn decode(message: &[u8]) -> Value {
    serde_json::from_slice(message).expect("JSON")
}

impl Client {
    async fn send(&self, message: Value) {
        self.0.to.send(encode(message).into()).await.expect("the translator runs");
    }

    async fn ask(&self, method: &str, params: Value) {
        self.send(json!({"id": "c", "method": method, "params": params})).await;
    }

    async fn cancel(&self) {
        self.send(json!({"method": "notifications/cancelled", "params": {"requestId": "c"}})).await;
    }

    async fn next(&mut self) -> Value {
        decode(&timeout(LONG, self.0.from.recv()).await.expect("in time").expect("a message"))
    }

    async fn accept(&mut self) -> Value {
        let question = self.next().await;
        self.send(json!({"id": question["id"], "result": {"action": "accept"}})).await;
        question
    }
}

impl Server {
    async fn take(&mut self, method: &str) -> Value {
        let message = decode(&timeout(LONG, self.input.recv()).await.expect(method).expect(method).message);
        assert_eq!(message["method"], method, "{message}");
        message
    }

    async fn send(&self, message: Value) {
        self.output.send(encode(message)).await.expect("the translator runs");
    }

    /// Answers the next request, and returns its parameters.
    async fn answer(&mut self, method: &str, result: Value) -> Value {
        let mut request = self.take(method).await;
        self.send(json!({"id": request["id"], "result": result})).await;
        request["params"].take()
    }

    async fn acknowledge(&mut self) -> Value {
        let listen = self.take("subscriptions/listen").await;
        let params = json!({"_meta": {"io.modelcontextprotocol/subscriptionId": listen["id"]}});
        self.send(json!({"method": "notifications/subscriptions/acknowledged", "params": params})).await;
        listen
    }

    async fn assert_idle(&mut self) {
        timeout(LONG, self.input.recv()).await.expect_err("no message for the server");
    }
}

async fn discover(found: Value) -> (Result<Pipe, OpenPipeError>, Server) {
    let ((to, input), (output, from)) = (mpsc::channel(8), mpsc::channel(8));
    let mut server = Server { input, output };
    let params = json!({"protocolVersion": "2025-06-18", "capabilities": {"roots": {}, "tasks": {}}, "clientInfo": {"name": "c"}});
    let translator = Translator {
        initialize: Message::request(0, "initialize", params).into_bytes(),
        target: String::new(),
        headers: Headers::new(),
    };
    let (pipe, _) =
        tokio::join!(translator.over_stdio(Pipe::new(to, from)), server.answer("server/discover", found));
    (pipe, server)
}

async fn open(capabilities: Value) -> (Client, Server) {
    let meta = json!({"io.modelcontextprotocol/serverInfo": {"name": "s"}});
    let found = json!({"supportedVersions": ["2026-07-28"], "capabilities": capabilities, "instructions": "i", "_meta": meta});
    let (pipe, server) = discover(found).await;
    (Client(pipe.expect("a session")), server)
}

/// Opens a session with a call that the server has answered with `result`.
async fn call(result: Value) -> (Client, Server) {
    let (client, mut server) = open(json!({})).await;
    client.ask("tools/call", json!({"name": "t", "_meta": {"progressToken": 7}})).await;
    server.answer("tools/call", result).await;
    (client, server)
}

fn questions() -> Value {
    json!({"sure": {"method": "elicitation/create", "params": {"mode": "url"}}})
}

fn input_required() -> Value {
    json!({"resultType": "input_required", "inputRequests": questions(), "requestState": "s1"})
}

fn task() -> Value {
    json!({"resultType": "task", "taskId": "t1", "status": "working", "pollIntervalMs": 5_000})
}

#[tokio::test(start_paused = true)]
async fn translator_answers_methods_that_the_server_lacks() {
    let (mut client, mut server) =
        open(json!({"tools": {}, "extensions": {session::TASKS: {}, "a/b": {}}})).await;
    client.ask("initialize", json!({})).await;
    let capabilities = json!({"tools": {}, "extensions": {"a/b": {}}});
    assert_eq!(
        client.next().await["result"],
        json!({"protocolVersion": "2025-06-18", "capabilities": capabilities, "serverInfo": {"name": "s"}, "instructions": "i"})
    );
    client.send(json!({"method": "notifications/initialized"})).await;
    client.ask("ping", Value::Null).await;
    assert_eq!(client.next().await, json!({"jsonrpc": "2.0", "id": "c", "result": {}}));
    for (method, code) in
        [("logging/setLevel", -32602), ("resources/subscribe", -32601), ("tasks/get", -32601)]
    {
        client.ask(method, json!({"level": "loud", "uri": "u"})).await;
        assert_eq!(client.next().await["error"]["code"], code, "{method}");
    }
    server.assert_idle().await;
}

#[tokio::test(start_paused = true)]
async fn server_of_another_revision_gets_no_session() {
    let (pipe, mut server) = discover(json!({"supportedVersions": ["2030-01-01"]})).await;
    assert!(matches!(pipe, Err(OpenPipeError::Response(_))));
    assert!(server.input.recv().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn requests_carry_the_sessions_settings() {
    let (mut client, mut server) = open(json!({"logging": {}})).await;
    for level in ["debug", "error"] {
        client.ask("tools/call", json!({"task": {}, "_meta": {"progressToken": 7}})).await;
        let meta = json!({
            "progressToken": 7,
            "io.modelcontextprotocol/protocolVersion": "2026-07-28",
            "io.modelcontextprotocol/clientCapabilities": {"roots": {}, "extensions": {session::TASKS: {}}},
            "io.modelcontextprotocol/clientInfo": {"name": "c"},
            "io.modelcontextprotocol/logLevel": level,
        });
        assert_eq!(server.answer("tools/call", json!({})).await, json!({"_meta": meta}));
        client.next().await;
        client.ask("logging/setLevel", json!({"level": "error"})).await;
        client.next().await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_client_gets_all_progress_before_the_result() {
    let (mut client, mut server) = open(json!({})).await;
    client.ask("tools/call", json!({})).await;
    let id = server.take("tools/call").await["id"].take();
    tokio::spawn(async move {
        for step in 0..500 {
            let params = json!({"progressToken": 1, "progress": step});
            server.send(json!({"method": "notifications/progress", "params": params})).await;
        }
        server.send(json!({"id": id, "result": {}})).await;
    });
    sleep(LONG).await;
    for step in 0..500 {
        assert_eq!(client.next().await["params"]["progress"], step);
    }
    assert_eq!(client.next().await["result"], json!({}));
    assert!(client.0.from.recv().await.is_none(), "the session ends with its server");
}

#[tokio::test(start_paused = true)]
async fn each_input_round_sends_only_its_own_responses_and_state() {
    let (mut client, mut server) = call(input_required()).await;
    sleep(LONG).await;
    assert!(client.accept().await["params"]["elicitationId"].is_string());
    let second =
        server.answer("tools/call", json!({"resultType": "input_required", "requestState": "s2"})).await;
    assert_eq!((&second["name"], &second["requestState"]), (&json!("t"), &json!("s1")));
    assert_eq!(second["inputResponses"], json!({"sure": {"action": "accept"}}));
    let third = server.answer("tools/call", json!({"resultType": "complete", "content": []})).await;
    assert_eq!((&third["requestState"], third.get("inputResponses")), (&json!("s2"), None));
    assert_eq!(client.next().await["result"], json!({"content": []}));
}

#[tokio::test(start_paused = true)]
async fn input_request_accepts_only_its_own_response() {
    let earlier = call(input_required()).await.0.next().await;
    let (mut client, mut server) = call(input_required()).await;
    let question = client.next().await;
    client.send(json!({"id": earlier["id"], "result": {"action": "accept"}})).await;
    client.send(json!({"id": question["id"], "error": {"code": -1, "message": "no user"}})).await;
    assert!(client.next().await["error"]["message"].to_string().contains("no user"));
    server.assert_idle().await;
}

#[tokio::test(start_paused = true)]
async fn cancellation_ends_pending_input_request_call_and_task() {
    let (mut client, mut server) = call(input_required()).await;
    let question = client.next().await;
    client.cancel().await;
    assert_eq!(client.next().await["params"]["requestId"], question["id"]);
    client.send(json!({"id": question["id"], "result": {"action": "accept"}})).await;
    server.assert_idle().await;

    let (client, mut server) = call(task()).await;
    let poll = server.take("tasks/get").await;
    client.cancel().await;
    assert_eq!(server.take("notifications/cancelled").await["params"]["requestId"], poll["id"]);
    assert_eq!(server.answer("tasks/cancel", json!({})).await["taskId"], "t1");
    server.assert_idle().await;
}

#[tokio::test(start_paused = true)]
async fn task_requests_input_once_and_survives_a_failed_poll() {
    let (mut client, mut server) = call(task()).await;
    let began = Instant::now();
    let waiting = json!({"status": "input_required", "inputRequests": questions()});
    server.answer("tasks/get", waiting.clone()).await;
    client.accept().await;
    assert_eq!(server.answer("tasks/update", json!({})).await["inputResponses"]["sure"]["action"], "accept");
    for polls in 1..=60 {
        assert_eq!(client.next().await["params"], json!({"progressToken": 7, "progress": polls}));
        server.answer("tasks/get", waiting.clone()).await;
    }
    assert_eq!(began.elapsed().as_secs(), 300);
    client.next().await;
    let poll = server.take("tasks/get").await;
    server.send(json!({"method": "notifications/cancelled", "params": {"requestId": poll["id"]}})).await;
    server.answer("tasks/get", json!({"status": "completed", "result": {"content": []}})).await;
    assert_eq!(client.next().await["result"], json!({"content": []}));
    server.assert_idle().await;
}

#[tokio::test(start_paused = true)]
async fn failed_or_unknown_outcome_is_an_error() {
    for (status, code) in [("failed", 5), ("cancelled", -32603), ("completed", -31001), ("odd", -31001)] {
        let (mut client, mut server) = call(task()).await;
        server.answer("tasks/get", json!({"status": status, "error": {"code": 5}})).await;
        assert_eq!(client.next().await["error"]["code"], code, "{status}");
    }
    let (mut client, _server) = call(json!({"resultType": "odd"})).await;
    let expected = json!({"reason": "upstream_invalid", "mayHaveRun": true});
    assert_eq!(client.next().await["error"]["data"], expected);
}

#[tokio::test(start_paused = true)]
async fn subscription_is_replaced_without_a_gap_and_renewed() {
    let (mut client, mut server) =
        open(json!({"tools": {"listChanged": true}, "resources": {"subscribe": true}})).await;
    client.ask("initialize", json!({})).await;
    let first = server.acknowledge().await;
    client.next().await;
    client.ask("resources/subscribe", json!({"uri": "a"})).await;
    let second = server.acknowledge().await;
    assert_eq!(server.take("notifications/cancelled").await["params"]["requestId"], first["id"]);
    assert_eq!(client.next().await["result"], json!({}));

    client.ask("resources/subscribe", json!({"uri": "refused"})).await;
    let refused = server.take("subscriptions/listen").await;
    server.send(json!({"id": refused["id"], "error": {"code": 5}})).await;
    assert_eq!(client.next().await["error"]["code"], 5);
    server.assert_idle().await;

    server.send(json!({"id": second["id"], "result": {}})).await;
    let filter = json!({"toolsListChanged": true, "resourceSubscriptions": ["a"]});
    assert_eq!(server.acknowledge().await["params"]["notifications"], filter);
    assert_eq!(client.next().await["method"], "notifications/tools/list_changed");
    assert_eq!(client.next().await["params"]["uri"], "a");

    client.ask("resources/unsubscribe", json!({"uri": "a"})).await;
    assert_eq!(server.acknowledge().await["params"]["notifications"], json!({"toolsListChanged": true}));
    drop(client);
    while timeout(LONG, server.input.recv()).await.expect("the server ends with its session").is_some() {}
}

#[test]
fn structured_output_becomes_an_object() {
    for (method, result, expected) in [
        ("tools/call", r#"{"structuredContent":[1.10]}"#, r#"{"structuredContent":{"result":[1.10]}}"#),
        (
            "tools/call",
            r#"{"structuredContent":{"b":1,"a":1e999}}"#,
            r#"{"structuredContent":{"b":1,"a":1e999}}"#,
        ),
        ("tools/call", r#"{"structuredContent":null}"#, "{}"),
        (
            "tools/list",
            r#"{"ttlMs":0,"tools":[{"outputSchema":{"type":"array"}},{"outputSchema":{"type":"object"}}]}"#,
            r#"{"tools":[{},{"outputSchema":{"type":"object"}}]}"#,
        ),
    ] {
        let result = RawObject::parse(result).expect("an object");
        assert_eq!(results::downgrade_result(ringway_mcp::Method::from_name(method), result), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn server_requests_get_a_response() {
    let (_client, mut server) = open(json!({})).await;
    for (method, outcome) in [("ping", "result"), ("roots/list", "error")] {
        server.send(json!({"id": 7, "method": method})).await;
        let response =
            decode(&timeout(LONG, server.input.recv()).await.expect(method).expect(method).message);
        assert!(response["id"] == 7 && response[outcome].is_object(), "{response}");
    }
}
