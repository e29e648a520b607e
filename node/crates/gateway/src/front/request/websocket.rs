//! Ends a WebSocket with a close frame when a node that carries it leaves (RFC 6455, 5.5.1).
//!
//! The client echoes that frame to the server, so both see an orderly end. Ringway reads only the frames' headers, to know
//! where one may be inserted.

use arrayvec::ArrayVec;
use bytes::Bytes;
use hyper::body::Body;
use ringway_http::body::{BodyError, BodyStream, NextChunk, full, poll_body};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::sync::oneshot;

const CLOSE_OPCODE: u8 = 0x8;
/// Has the code 1012, "service restart". Some clients take 1001 for their own page's end, and don't reconnect.
const CLOSE_FRAME: Bytes = Bytes::from_static(&[0x80 | CLOSE_OPCODE, 2, 0x03, 0xf4]);
const HEADER_LEN_MAX: usize = 14;

/// Returns the server's `frames`, which end with a close frame once the returned sender is dropped.
pub(super) fn closable(frames: BodyStream) -> (BodyStream, oneshot::Sender<()>) {
    let (sender, receiver) = oneshot::channel();
    let mut closable =
        Closable { frames, position: Position::default(), stays_open: Some(receiver), is_closed: false };
    (poll_body(move |cx| closable.poll_chunk(cx)), sender)
}

struct Closable {
    frames: BodyStream,
    position: Position,
    /// `None` once the close frame is due.
    stays_open: Option<oneshot::Receiver<()>>,
    is_closed: bool,
}

impl Closable {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        self.stays_open.take_if(|receiver| Pin::new(receiver).poll(cx).is_ready());
        loop {
            let is_due = self.stays_open.is_none();
            if is_due && !self.is_closed && self.position.allows_close() {
                self.is_closed = true;
                return Poll::Ready(Some(Ok(CLOSE_FRAME)));
            }

            match ready!(Pin::new(&mut self.frames).poll_frame(cx)) {
                // The server's connection stays open for the client's echo.
                Some(Ok(_)) if self.is_closed => {}
                Some(Ok(frame)) => {
                    let mut chunk = frame.into_data().unwrap_or_default();
                    chunk.truncate(self.position.advance(&chunk, is_due));
                    return Poll::Ready(Some(Ok(chunk)));
                }
                // The node that reaches the server has left.
                Some(Err(BodyError::Hop)) if self.position.allows_close() => {
                    self.frames = full("");
                    self.stays_open = None;
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}

/// A position in a sequence of frames.
#[derive(Default)]
struct Position {
    /// The start of a header that is not complete yet.
    header: ArrayVec<u8, HEADER_LEN_MAX>,
    payload_left: u64,
    has_close_frame: bool,
}

impl Position {
    /// A close frame may come between any two frames, even inside a fragmented message, but only once.
    fn allows_close(&self) -> bool {
        self.header.is_empty() && self.payload_left == 0 && !self.has_close_frame
    }

    /// Moves over `bytes`, and returns their number. With `until_close`, stops where a close frame is allowed.
    fn advance(&mut self, bytes: &[u8], until_close: bool) -> usize {
        let mut rest = bytes;
        while let [first, after @ ..] = rest
            && !(until_close && self.allows_close())
        {
            if self.payload_left > 0 {
                let len = self.payload_left.min(rest.len() as u64);
                self.payload_left -= len;
                rest = &rest[len as usize..];
                continue;
            }

            self.header.push(*first);
            rest = after;
            if let Some(len) = payload_len(&self.header) {
                self.has_close_frame |= self.header[0] & 0x0f == CLOSE_OPCODE;
                self.payload_left = len;
                self.header.clear();
            }
        }
        bytes.len() - rest.len()
    }
}

/// Returns `None` unless the header is complete (RFC 6455, 5.2).
fn payload_len(header: &[u8]) -> Option<u64> {
    let [_, mask_and_len, rest @ ..] = header else { return None };
    let (len, rest) = match mask_and_len & 0x7f {
        126 => rest.split_first_chunk().map(|(len, rest)| (u16::from_be_bytes(*len).into(), rest))?,
        127 => rest.split_first_chunk().map(|(len, rest)| (u64::from_be_bytes(*len), rest))?,
        len => (len.into(), rest),
    };
    let key_len = if mask_and_len & 0x80 == 0 { 0 } else { 4 };
    (rest.len() == key_len).then_some(len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use proptest::prelude::*;
    use ringway_http::body::channel_body;
    use tokio::sync::mpsc;

    fn frame(len: usize) -> Vec<u8> {
        let header = match len {
            ..126 => vec![0x82, len as u8],
            126..65_536 => [&[0x82, 126][..], &(len as u16).to_be_bytes()].concat(),
            _ => [&[0x82, 127][..], &(len as u64).to_be_bytes()].concat(),
        };
        [header, vec![0x88; len]].concat()
    }

    /// Returns what the client gets if the close becomes due between two parts of the server's bytes.
    async fn close_between(first: &[u8], second: &[u8]) -> Vec<u8> {
        let (server, chunks) = mpsc::channel(2);
        let (mut body, stays_open) = closable(channel_body(chunks));
        server.send(Bytes::copy_from_slice(first)).await.expect("a reader");
        let before = body.frame().await.expect("a chunk").expect("no error").into_data().expect("data");
        drop(stays_open);
        server.send(Bytes::copy_from_slice(second)).await.expect("a reader");
        drop(server);
        [before, body.collect().await.expect("no error").to_bytes()].concat()
    }

    #[tokio::test]
    async fn close_frame_follows_the_frame_in_progress() {
        for len in [0, 1, 125, 126, 65_535, 65_536] {
            let frames = [frame(len), frame(3)].concat();
            for at in (1..=frame(len).len()).filter(|at| *at < 16 || at + 2 > frame(len).len()) {
                let received = close_between(&frames[..at], &frames[at..]).await;
                assert!(received == [&frame(len), &CLOSE_FRAME[..]].concat(), "{at} of {len}");
            }
        }
    }

    #[tokio::test]
    async fn server_that_has_closed_gets_the_last_word() {
        assert_eq!(close_between(b"\x88\x02\x03", b"\xe8").await, b"\x88\x02\x03\xe8");
    }

    proptest! {
        #[test]
        fn any_bytes_pass_unchanged(chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 0..20)) {
            let mut position = Position::default();
            for chunk in chunks {
                prop_assert_eq!(position.advance(&chunk, false), chunk.len());
            }
        }
    }
}
