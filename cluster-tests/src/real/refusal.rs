//! Recognizes the tool error with which Ringway reports that a used server was replaced.
//!
//! A test states where it expects a refusal, so that a missing one and a needless one both fail it. A refused call returns
//! a [`Refusal`] as its error, which ends a [`wait_for`] instead of being polled away.

use std::fmt;

use serde_json::{Value, json};

use super::cluster::SETTLE_DEADLINE;
use super::mcp::{Session, call, result_text};
use super::wait::wait_for;

/// A refusal, by the mark in its `_meta`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    StateLost,
    Restarted,
}

impl Refusal {
    /// Returns `None` for any other JSON-RPC response, including a marked one whose call has run.
    pub fn of(reply: &Value) -> Option<Refusal> {
        let result = &reply["result"];
        if result["isError"] != true || !result_text(reply)?.starts_with("This call was not run.") {
            return None;
        }
        if result["_meta"]["ringway/stateLost"] == true {
            return Some(Refusal::StateLost);
        }
        result["_meta"]["ringway/restarted"].is_object().then_some(Refusal::Restarted)
    }

    /// Asserts that `reply` is this refusal.
    #[track_caller]
    pub fn assert(self, reply: &Value) {
        assert_eq!(Refusal::of(reply), Some(self), "{reply}");
    }

    /// Asserts that the first tool result of `send` is this refusal. Repeats only calls that get no result, as while a
    /// session has no owner.
    pub async fn wait_for(self, mut send: impl AsyncFnMut() -> anyhow::Result<Value>) {
        let reply = wait_for("a call gets a result", SETTLE_DEADLINE, async || {
            let reply = send().await?;
            anyhow::ensure!(reply["result"].is_object(), "{reply}");
            Ok(reply)
        });
        self.assert(&reply.await);
    }

    /// Fails with the refusal, if `reply` is one.
    pub fn check(reply: &Value) -> anyhow::Result<()> {
        let Some(refusal) = Refusal::of(reply) else { return Ok(()) };
        Err(anyhow::Error::new(refusal).context(result_text(reply).unwrap_or_default().to_owned()))
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "refused with the mark {self:?}")
    }
}

impl std::error::Error for Refusal {}

impl Session {
    /// Asserts that the next call, of `tool` without arguments, gets `refusal` instead of running.
    pub async fn expect_refusal(&self, url: &str, tool: &str, refusal: Refusal) {
        refusal.assert(&self.reply_to(url, tool).await.expect("a reply"));
    }

    /// Like [`Session::expect_refusal`], but first waits until the session is served.
    pub async fn wait_for_refusal(&self, url: &str, tool: &str, refusal: Refusal) {
        refusal.wait_for(async || self.reply_to(url, tool).await).await;
    }

    /// Calls `count` in a session whose server may have been lost, and returns the counter. Asserts that the counter goes
    /// on from `last`, or else starts over after exactly one refusal.
    pub async fn count_across_loss(&self, url: &str, last: u64) -> u64 {
        let (count, expected) = match self.count(url, last + 1).await {
            Err(error) if error.downcast_ref() == Some(&Refusal::StateLost) => (self.count(url, 1).await, 1),
            count => (count, last + 1),
        };
        assert_eq!(count.expect("a count"), expected, "after {last}");
        expected
    }

    async fn reply_to(&self, url: &str, tool: &str) -> anyhow::Result<Value> {
        self.post(url, &call("refused", tool, json!({}))).await?.reply()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_needs_the_error_the_text_and_a_mark() {
        let (lost, restarted) = (json!({"ringway/stateLost": true}), json!({"ringway/restarted": {}}));
        for (is_error, text, meta, expected) in [
            (true, "This call was not run. Why", &lost, Some(Refusal::StateLost)),
            (true, "This call was not run. Why", &restarted, Some(Refusal::Restarted)),
            (true, "This call was not run. Why", &json!({}), None),
            (false, "This call was not run. Why", &lost, None),
            (true, "no such cart", &lost, None),
        ] {
            let reply = json!({"result": {"isError": is_error, "content": [{"text": text}], "_meta": meta}});
            assert_eq!(Refusal::of(&reply), expected, "{reply}");
        }
    }
}
