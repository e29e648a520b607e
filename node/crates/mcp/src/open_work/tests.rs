use super::*;
use serde_json::{Value, json};
use tokio::time::advance;

const SECOND: Duration = Duration::from_secs(1);

impl WorkTracker {
    fn client_sends(&mut self, method: &str, params: Value) -> bool {
        let request = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params});
        self.on_request(|| numeric_id(1), request.to_string().as_bytes(), Instant::now())
    }

    fn server_sends(&mut self, mut message: Value) {
        message["jsonrpc"] = json!("2.0");
        self.on_server_message(
            &Message::parse(message.to_string().into()).expect("JSON-RPC"),
            Instant::now(),
        );
    }

    fn reply(&mut self, result: Value) {
        self.server_sends(json!({"id": 1, "result": result}));
    }

    fn poll(&mut self, status: &str) {
        self.client_sends("tasks/get", json!({"taskId": "t"}));
        self.reply(json!({"resultType": "complete", "taskId": "t", "status": status}));
    }
}

fn with_task(ttl_ms: Option<u64>, poll_ms: u64) -> WorkTracker {
    let mut tracker = WorkTracker::default();
    tracker.reply(json!({"resultType": "task", "taskId": "t", "ttlMs": ttl_ms, "pollIntervalMs": poll_ms}));
    tracker
}

#[tokio::test(start_paused = true)]
async fn polled_task_is_open_until_its_result_is_fetched() {
    let mut tracker = with_task(None, 1_000);
    for _ in 0..60 {
        advance(60 * SECOND).await;
        tracker.poll("working");
        assert_eq!(tracker.open(Instant::now()).tasks, 1);
    }
    tracker.poll("completed");
    assert!(tracker.open(Instant::now()).is_empty());
}

#[test]
fn task_of_a_session_is_open_until_tasks_result() {
    let mut tracker = WorkTracker::default();
    tracker.reply(json!({"task": {"taskId": "t", "status": "working", "ttl": 60_000}}));
    tracker.client_sends("tasks/get", json!({"taskId": "t"}));
    tracker.reply(json!({"taskId": "t", "status": "completed"}));
    assert_eq!(tracker.open(Instant::now()).tasks, 1);
    tracker.client_sends("tasks/result", json!({"taskId": "t"}));
    tracker.reply(json!({"content": []}));
    assert!(tracker.open(Instant::now()).is_empty());
}

#[tokio::test(start_paused = true)]
async fn task_closes_when_it_expires_or_is_abandoned_or_cancelled() {
    let mut cancelled = with_task(None, 1_000);
    cancelled.client_sends("tasks/cancel", json!({"taskId": "t"}));
    cancelled.reply(json!({"resultType": "complete"}));
    let trackers =
        [cancelled, with_task(Some(20_000), 1_000), with_task(None, 1_000), with_task(None, 200_000)];
    let began = Instant::now();

    for (tracker, seconds) in trackers.iter().zip([5, 20, 300, 600]) {
        advance((seconds - 1) * SECOND - began.elapsed()).await;
        assert_eq!(tracker.open(Instant::now()).tasks, 1, "{seconds}");
        advance(SECOND).await;
        assert!(tracker.open(Instant::now()).is_empty(), "{seconds}");
    }
}

#[tokio::test(start_paused = true)]
async fn subscription_keeps_its_task_open() {
    let mut tracker = with_task(None, 1_000);
    tracker.client_sends("subscriptions/listen", json!({"notifications": {"taskIds": ["t"]}}));
    advance(10 * ABANDONED_AFTER).await;
    assert_eq!(tracker.open(Instant::now()).tasks, 1);
    tracker.server_sends(
        json!({"method": "notifications/tasks", "params": {"taskId": "t", "status": "completed"}}),
    );
    assert!(tracker.open(Instant::now()).is_empty());
}

#[tokio::test(start_paused = true)]
async fn questions_are_open_until_answered_or_abandoned() {
    let mut tracker = WorkTracker::default();
    for _ in 0..2 {
        tracker.reply(json!({"resultType": "input_required", "requestState": "s"}));
    }

    tracker.server_sends(json!({"id": 7, "method": "elicitation/create"}));
    tracker.server_sends(json!({"id": 8, "method": "ping"}));
    assert_eq!(tracker.open(Instant::now()).questions, 3);
    tracker.on_answer(numeric_id(7));
    tracker.client_sends("tools/call", json!({"name": "x", "requestState": "s"}));
    tracker.reply(json!({"resultType": "complete"}));
    assert_eq!(tracker.open(Instant::now()).questions, 1);
    advance(ABANDONED_AFTER).await;
    assert!(tracker.open(Instant::now()).is_empty());
}

#[test]
fn question_ends_with_the_last_call_unless_a_task_is_open() {
    for (mut tracker, questions) in [(WorkTracker::default(), 0), (with_task(None, 1_000), 1)] {
        tracker.server_sends(json!({"id": 7, "method": "elicitation/create"}));
        tracker.on_last_call_cancelled(Instant::now());
        assert_eq!(tracker.open(Instant::now()).questions, questions);
    }
}

#[test]
fn only_unknown_work_counts_as_foreign() {
    let mut tracker = with_task(None, 1_000);
    assert!(tracker.client_sends("tasks/update", json!({"taskId": "other"})));
    assert!(!tracker.client_sends("tasks/update", json!({"taskId": "t"})));
    tracker.poll("completed");
    assert!(
        !tracker.client_sends("tasks/get", json!({"taskId": "t"})),
        "the server may have dropped it since"
    );
}

#[test]
fn closed_items_are_forgotten_first() {
    let mut tracker = with_task(None, 1_000);
    for id in (0..2 * ITEMS_MAX).map(|id| id.to_string()) {
        tracker.reply(json!({"resultType": "task", "taskId": id}));
        tracker.reply(json!({"resultType": "complete", "taskId": id, "status": "failed"}));
    }
    assert!(tracker.items.len() <= ITEMS_MAX);
    assert_eq!(tracker.open(Instant::now()).tasks, 1);
}
