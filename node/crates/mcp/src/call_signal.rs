//! Tells the host of a stdio server what has happened to a call's client. Only the host knows whether the call has
//! started, and whether other calls wait for it.
//!
//! A signal has the form of a cancellation of an unknown request, so it follows its call through every hop, and a
//! server that gets it ignores it.

use crate::{Message, Method, NOT_SERVED, error_code, value_at};
use proto::wire::{Reason, Refusal};
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;
use std::fmt::Display;

const KEY: &str = "ringway/signal";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallSignal {
    /// No connection waits for the response, but the client may resume the call.
    ClientLeft,
    ClientReturned,
    /// The route's `call_timeout` has passed. The host cancels the call, and responds with a [`timeout_error`].
    TimedOut,
}

impl CallSignal {
    pub fn to_message(self, call_id: impl Display) -> Message {
        let params = format!(r#"{{"requestId":"{KEY}","_meta":{{"{KEY}":[{},{call_id}]}}}}"#, json!(self));
        Message::notification(Method::Cancelled, params)
    }

    /// Returns the signal in a message, and the id of its call.
    pub fn read(message: &Message) -> Option<(Self, Box<RawValue>)> {
        if message.method() != Method::Cancelled {
            return None;
        }
        message.get(&["params", "_meta", KEY])
    }
}

pub fn timeout_error(call_id: &RawValue, was_sent: bool) -> Message {
    let text = if was_sent {
        "The request got no usable answer; it may have run: the server did not answer within call_timeout"
    } else {
        "The request has not run: the server did not take it within call_timeout"
    };
    Message::not_served(call_id, text, Reason::CallTimeout, was_sent)
}

/// Turns a [`timeout_error`] into a refusal, which the entry node counts as it counts its own timeouts.
pub fn refuse_if_timed_out(response: &[u8]) -> Result<(), Refusal> {
    let field = |name| value_at(response, &["error", "data", name]);
    let reason = Reason::CallTimeout;
    if error_code(response) == Some(NOT_SERVED)
        && field("reason").is_some_and(|word| word.trim_matches('"') == reason.word())
    {
        return Err(Refusal::Undelivered { reason, may_have_run: field("mayHaveRun") != Some("false") });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_cancels_nothing() {
        let message = CallSignal::ClientLeft.to_message(r#""a""#);
        let params = r#"{"requestId":"ringway/signal","_meta":{"ringway/signal":["client_left","a"]}}"#;
        assert_eq!(message.raw(&["params"]), Some(params));
        let (signal, id) = CallSignal::read(&message).expect("a signal");
        assert_eq!((signal, id.get()), (CallSignal::ClientLeft, r#""a""#));
        assert!(CallSignal::read(&Message::cancellation(1)).is_none());
    }
}
