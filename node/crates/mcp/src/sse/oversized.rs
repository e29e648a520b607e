//! Follows an event that is forwarded before its end has arrived.

use super::fields::IdReader;
use crate::{BodyFormat, Calls, Summarizer};

/// Ends a partly sent event at any position, so that other events can follow. Clients skip the event for its type, and
/// its data is never valid JSON. The colon keeps the first line from being empty, which would end the event too early.
pub const TRUNCATION: &[u8] = b":\ndata: !\nevent: truncated\n\n";

/// The key `result` follows at most an event id and a request id.
const HEAD_LEN: usize = 512;

/// Reads an event's id and the calls that the event answers, in constant memory.
#[derive(Debug)]
pub struct OversizedEvent {
    /// `None` if the event is the only call's result. Most large events are, and need no further reading.
    summarizer: Option<Summarizer>,
    ids: IdReader,
    unanswered: Calls,
}

impl OversizedEvent {
    /// Reads the event's first part. A stream that `is_replayed` may have the responses to other calls.
    pub fn begin(beginning: &[u8], unanswered: Calls, is_replayed: bool) -> Self {
        let summarizer = Some(Summarizer::new(BodyFormat::Events));
        let mut event = Self { summarizer, ids: IdReader::default(), unanswered };
        let (head, rest) = beginning.split_at(HEAD_LEN.min(beginning.len()));
        event.feed(head);
        let has_sole_call = matches!(event.unanswered, Calls::One(_)) && !is_replayed;
        if has_sole_call && event.summarizer.as_ref().is_some_and(Summarizer::is_in_result) {
            event.summarizer = None;
            event.unanswered = Calls::None;
        }
        event.feed(rest);
        event
    }

    pub fn feed(&mut self, part: &[u8]) {
        let Some(summarizer) = &mut self.summarizer else { return };
        self.ids.feed(part);
        if !self.unanswered.ids().is_empty() {
            summarizer.feed(part, |message| {
                if let Some(id) = message.response_id() {
                    self.unanswered.remove(id);
                }
            });
        }
    }

    /// Returns the complete event's id, and the calls that remain unanswered.
    pub fn finish(self) -> (Option<Vec<u8>>, Calls) {
        (self.ids.id, self.unanswered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{is_json, peek, split_events};

    #[test]
    fn finds_id_and_answer_at_any_cut() {
        let calls = peek(br#"{"jsonrpc":"2.0","id":7,"method":"m"}"#, false).expect("a request").calls;
        for (text, is_replayed, id, is_answer) in [
            ("\u{feff}id:1\r\ndata: {'method':'m','id':7}\r\n\r\n", false, Some("1"), false),
            ("data: {'params':{'result':{}},'method':'m'}\nid: 2\n\n", false, Some("2"), false),
            ("data: {'result':{},'id':7}\n\n", false, None, true),
            ("data: {'error':{},'id':7}\n\n", false, None, true),
            ("data: {'result':{},'id':8}\n\n", true, None, false),
        ] {
            let text = text.replace('\'', "\"");
            for cut in 0..text.len() {
                let mut event = OversizedEvent::begin(&text.as_bytes()[..cut], calls.clone(), is_replayed);
                event.feed(&text.as_bytes()[cut..]);
                let (found, unanswered) = event.finish();
                assert_eq!(
                    (found, unanswered.ids().is_empty()),
                    (id.map(Vec::from), is_answer),
                    "{text} {cut}"
                );
            }
        }
    }

    #[test]
    fn truncated_event_is_no_message() {
        let text = b"event: message\r\ndata: {\"id\":7}\r\n";
        for cut in 1..=text.len() {
            let stream = [&text[..cut], TRUNCATION].concat();
            let [event] = &Vec::from_iter(split_events(&stream))[..] else { panic!("cut at {cut}") };
            assert!(event.name == Some(b"truncated") && !is_json(&event.data), "cut at {cut}");
        }
    }
}
