//! Some servers declare an event stream and send plain JSON. Such a body becomes one event, so that clients, tool rules
//! and the audit trail all read the same message.

use bytes::Bytes;
use ringway_http::body::{BodyError, BodyStream, Stage, StageEffect, full, with_prefix};
use ringway_mcp as mcp;
use ringway_text::BYTE_ORDER_MARK;

/// Detects plain JSON at the start of an event stream.
#[derive(Default)]
pub(super) struct BareJsonDetector {
    is_done: bool,
    has_found_json: bool,
}

impl BareJsonDetector {
    /// Returns the bytes to forward for `chunk`. If the chunk starts plain JSON, `rest` is replaced by the rest of the
    /// event.
    pub(super) fn check(&mut self, chunk: Bytes, rest: &mut BodyStream) -> Bytes {
        if self.is_done {
            return chunk;
        }
        let is_content = |byte: &u8| !byte.is_ascii_whitespace() && !BYTE_ORDER_MARK.contains(byte);
        let Some(start) = chunk.iter().position(is_content) else { return chunk };
        self.is_done = true;
        if !matches!(chunk[start], b'{' | b'[') || memchr::memmem::find(&chunk, b"\ndata:").is_some() {
            return chunk;
        }
        self.has_found_json = true;
        let json = with_prefix(chunk.slice(start..), std::mem::replace(rest, full("")));
        *rest = into_event_data(json);
        Bytes::from_static(b"\ndata: ") // leading white space may have started a line
    }

    pub(super) fn has_found_json(&self) -> bool {
        self.has_found_json
    }
}

/// Puts a body on one line, and ends the event after it.
pub(super) fn into_event_data(json: BodyStream) -> BodyStream {
    json.through(EventData { end: Some(Bytes::from_static(b"\n\n")) })
}

struct EventData {
    end: Option<Bytes>,
}

impl Stage for EventData {
    const EFFECT: StageEffect = StageEffect::Rewrites;

    fn on_chunk(&mut self, chunk: Bytes, _: &mut BodyStream) -> Result<Bytes, BodyError> {
        Ok(mcp::to_single_line(chunk))
    }

    fn on_end(&mut self) -> Option<Bytes> {
        self.end.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;

    #[tokio::test]
    async fn json_becomes_one_event_at_any_split_point() {
        for text in ["{\n\n}", "\u{feff} \n {  }", "data: {  }\n\n"] {
            for cut in 0..text.len() {
                let whole = Bytes::from(text);
                let mut body = with_prefix(whole.slice(..cut), full(whole.slice(cut..)));
                let mut detector = BareJsonDetector::default();
                let mut passed = Vec::new();
                while let Some(Ok(frame)) = body.frame().await {
                    passed.extend(detector.check(frame.into_data().expect("data"), &mut body));
                }
                let data: Vec<_> =
                    mcp::split_events(&passed).flat_map(|event| event.data.into_owned()).collect();
                assert_eq!(data, b"{  }", "{text:?} cut at {cut}");
            }
        }
    }
}
