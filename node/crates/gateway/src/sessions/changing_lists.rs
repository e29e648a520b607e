//! The lists whose changes a session's HTTP server announces. The session's id names them, so that every owner can
//! announce them in the server's place. An HTTP+SSE client gets its id before its server, so its record names them.

use crate::backends::results::await_first_data;
use crate::backends::upstream_session::UpstreamSession;
use bytes::Bytes;
use proto::encoding::{ExtensionFields, Field};
use proto::wire::{Record, Refusal};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, Message, Method};

/// One bit for each of [`Method::LIST_CHANGES`].
#[derive(Clone, Copy, Debug)]
pub(super) struct ChangingLists(u8);

impl ChangingLists {
    /// Reads the response to `initialize`, and returns it whole.
    pub(super) async fn read(
        upstream: &UpstreamSession,
        response: Response,
    ) -> Result<(Self, Response), Refusal> {
        // A bridge keeps the events of an absent client, so its streams have no gaps.
        if upstream.is_bridged() {
            return Ok((Self(0), response));
        }
        let (response, first_data) = await_first_data(response).await?;
        Ok((Self::declared_in(response.headers(), &first_data), response))
    }

    fn declared_in(headers: &Headers, first_data: &[u8]) -> Self {
        if mcp::is_event_stream(headers) {
            Self(mcp::split_events(first_data).fold(0, |bits, event| bits | declared_bits(&event.data)))
        } else {
            Self(declared_bits(first_data))
        }
    }

    pub(super) fn of(record: &Record) -> Self {
        let bits = [&record.birth.fields, &record.fields]
            .into_iter()
            .find_map(|fields| fields.get(Field::ChangingLists));
        Self(bits.unwrap_or(0))
    }

    pub(super) fn write_to(self, fields: &mut ExtensionFields) {
        if self.0 != 0 {
            fields.set(Field::ChangingLists, &self.0);
        }
    }

    /// Returns an event for each list, which says that the list has changed.
    pub(super) fn announcement(self) -> Option<Bytes> {
        let declared = Method::LIST_CHANGES.into_iter().enumerate().filter(|(bit, _)| self.0 & 1 << bit != 0);
        let events =
            Vec::from_iter(declared.map(|(_, (_, change))| mcp::format_event(&Message::signal(change))));
        (!events.is_empty()).then(|| events.concat().into())
    }
}

fn declared_bits(response: &[u8]) -> u8 {
    let Some(capabilities) = mcp::value_at(response, &["result", "capabilities"]) else { return 0 };
    let mut bits = 0;
    for (bit, (kind, _)) in Method::LIST_CHANGES.into_iter().enumerate() {
        if mcp::value_at(capabilities.as_bytes(), &[kind, "listChanged"]) == Some("true") {
            bits |= 1 << bit;
        }
    }
    bits
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::CONTENT_TYPE;
    use ringway_http::headers::{EVENT_STREAM, JSON};

    #[test]
    fn only_declared_lists_are_announced() {
        let capabilities = r#"{"tools":{"listChanged": true},"prompts":{},"resources":{"listChanged":true}}"#;
        let result = format!(r#"{{"id":1,"result":{{"capabilities":{capabilities}}}}}"#);
        for (media_type, body) in
            [(EVENT_STREAM, format!("id: 1\ndata:\n\ndata: {result}\n\n")), (JSON, result)]
        {
            let lists = ChangingLists::declared_in(
                &Headers::from_iter([(CONTENT_TYPE, media_type)]),
                body.as_bytes(),
            );
            assert_eq!(lists.0, 0b101, "clients' ids have these bits");
            let events = String::from_utf8(lists.announcement().expect("events").into()).expect("text");
            let announced = ["tools", "prompts", "resources"]
                .map(|kind| events.contains(&format!("{kind}/list_changed")));
            assert_eq!(announced, [true, false, true]);
        }
        assert_eq!(ChangingLists(0).announcement(), None);
    }
}
