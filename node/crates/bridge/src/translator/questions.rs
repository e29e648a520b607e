//! Turns a server's `inputRequests` into requests to the client, and the client's responses into `inputResponses`.

use super::link::{CallError, INVALID, Output};
use crate::connection::send_detached;
use ringway_mcp::{INTERNAL_ERROR, Id, Message, RawObject};
use ringway_runtime::MutexExt;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Mutex;
use tokio::sync::oneshot;

pub(super) struct Questions {
    output: Output,
    pending: Mutex<HashMap<String, oneshot::Sender<Message>>>,
}

/// Withdraws a question that is still pending on drop.
struct WithdrawGuard<'a>(&'a Questions, &'a str);

impl Questions {
    pub(super) fn new(output: Output) -> Self {
        Self { output, pending: Mutex::default() }
    }

    /// Asks one question after another, and returns the answers under the same keys.
    pub(super) async fn ask_all(&self, requests: &RawObject<'_>) -> Result<RawObject<'static>, CallError> {
        let mut answers = RawObject::default();
        for key in requests.keys() {
            answers = answers.with(key, self.ask(&requests.object(key)).await?);
        }
        Ok(answers)
    }

    pub(super) fn on_response(&self, response: Message) {
        if let Id::Text(id) = Id::from_raw(response.id())
            && let Some(to) = self.pending.locked().remove(&*id)
        {
            let _ = to.send(response);
        }
    }

    async fn ask(&self, request: &RawObject<'_>) -> Result<String, CallError> {
        let method: String = request.get("method").ok_or(INVALID)?;
        let id = random_id();
        let mut params = request.object("params");
        // Only 2025-11-25 has this parameter, and requires it.
        if params.raw("mode") == Some(r#""url""#) && params.raw("elicitationId").is_none() {
            params = params.with("elicitationId", Value::from(&*id));
        }
        let (to, response) = oneshot::channel();
        self.pending.locked().insert(id.clone(), to);
        let _guard = WithdrawGuard(self, &id);
        self.output.send(Message::request(Value::from(&*id), &method, params)).await;

        let response = response.await.map_err(|_| INVALID)?;
        response.raw(&["result"]).map(str::to_owned).ok_or_else(|| {
            let cause: String = response.get(&["error", "message"]).unwrap_or_default();
            let text = format!("The server needs an answer to {method}, which failed: {cause}");
            CallError::new(INTERNAL_ERROR, &text)
        })
    }
}

impl Drop for WithdrawGuard<'_> {
    fn drop(&mut self) {
        let Self(questions, id) = *self;
        if questions.pending.locked().remove(id).is_some() {
            send_detached(&questions.output.0, Message::cancellation(Value::from(id)));
        }
    }
}

/// Returns a random request id. With a counter, a late answer meant for the session's previous owner could match
/// another question.
fn random_id() -> String {
    let id = ringway_os::random().expect("the system's random source works");
    format!("ringway-{:x}", u64::from_be_bytes(id))
}
