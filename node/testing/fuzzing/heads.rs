//! Fuzz target for the HTTP/1 response parser of the upstream fast path: the result is independent of chunk boundaries,
//! and no body byte is lost or invented.

use super::cuts::split_into_chunks;
use bytes::BytesMut;
use ringway_http::response;
use ringway_upstream::framing::{Framing, parse_head};

pub(super) const TOKENS: &[&str] = &[
    "HTTP/1.1 200 OK\r\n",
    "HTTP/1.0 204 \r\n",
    "HTTP/1.1 100 Continue\r\n\r\n",
    "content-length: ",
    "4",
    "\r\n",
    "\r\n\r\n",
    "transfer-encoding: chunked\r\n",
    "gzip, chunked",
    "3\r\nabc\r\n",
    "0\r\n\r\n",
    ";x=y",
    "\n",
    "+",
    "ffffffffffffffff\r\n",
    "t: 1\r\n",
];

#[derive(Debug, PartialEq)]
struct ParsedResponse {
    head: Option<StatusAndHeaders>,
    body: Vec<u8>,
    end: ResponseEnd,
}

type StatusAndHeaders = (u16, Vec<(String, Vec<u8>)>);

#[derive(Debug, PartialEq)]
enum ResponseEnd {
    /// The parser expects more bytes, or the end of the connection.
    Open,
    Complete,
    Malformed,
}

pub fn heads(input: &[u8]) {
    let (text, chunks) = split_into_chunks(input);
    let whole = read(&[text]);
    let split = read(&chunks);
    assert_eq!(whole.head, split.head, "the same head wherever it is cut");
    assert_eq!(whole.end, split.end, "the same end wherever it is cut");
    assert_eq!(whole.body, split.body, "the same body wherever it is cut");
    // The body must be a subsequence of the input.
    let mut left = text.iter();
    assert!(whole.body.iter().all(|byte| left.any(|sent| sent == byte)), "bytes that nobody sent");
}

fn read(chunks: &[&[u8]]) -> ParsedResponse {
    let mut buffer = BytesMut::new();
    let mut response = ParsedResponse { head: None, body: Vec::new(), end: ResponseEnd::Open };
    let mut framing: Option<Framing> = None;
    for chunk in chunks {
        buffer.extend_from_slice(chunk);
        while framing.is_none() {
            match parse_head(&mut buffer) {
                Ok(Some(head)) if head.status.is_informational() => {}
                Ok(Some(head)) => {
                    response.head = Some(status_and_headers(&head));
                    match Framing::from_head(&head) {
                        Ok(parsed) => framing = Some(parsed),
                        Err(_) => return ParsedResponse { end: ResponseEnd::Malformed, ..response },
                    }
                }
                Ok(None) => break,
                Err(_) => return ParsedResponse { end: ResponseEnd::Malformed, ..response },
            }
        }

        let Some(framing) = &mut framing else { continue };
        loop {
            match framing.next_chunk(&mut buffer) {
                Ok(Some(data)) => {
                    assert!(!data.is_empty(), "an empty chunk would make the reader spin");
                    response.body.extend_from_slice(&data);
                }
                Ok(None) => break,
                Err(_) => return ParsedResponse { end: ResponseEnd::Malformed, ..response },
            }
        }

        if framing.has_ended() {
            let _ = framing.take_trailers(); // must not panic
            return ParsedResponse { end: ResponseEnd::Complete, ..response };
        }
    }
    response
}

fn status_and_headers(head: &response::ResponseHead) -> StatusAndHeaders {
    let headers = head.headers.iter();
    let headers = headers.map(|(name, value)| (name.as_str().to_owned(), value.as_bytes().to_owned()));
    (head.status.as_u16(), headers.collect())
}
