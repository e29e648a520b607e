//! The transport below an HTTP/2 connection. It records the time of the last read, and drops empty DATA frames: some
//! servers send one per flush, and h2 closes a connection after 100 of them.

use bytes::{Buf, BytesMut};
use ringway_http::read_more::{READ_LEN, poll_read_more};
use ringway_runtime::MutexExt;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep};

/// Size of a frame header: length (3 bytes), type, flags and stream id (4 bytes); RFC 9113, 4.1.
const FRAME_HEAD_LEN: usize = 9;

/// The time of a socket's last successful read.
#[derive(Clone, Debug)]
pub(super) struct LastRead(Arc<Mutex<Instant>>);

impl Default for LastRead {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl LastRead {
    pub(super) fn elapsed(&self) -> Duration {
        self.0.locked().elapsed()
    }

    /// Resolves once nothing has been read for `time`.
    pub(super) async fn wait_idle_for(&self, time: Duration) {
        while self.elapsed() < time {
            sleep(time.saturating_sub(self.elapsed())).await;
        }
    }
}

pub(super) struct H2Socket<T> {
    io: T,
    last_read: LastRead,
    buffer: BytesMut,
    /// Bytes of the current frame that have not been yielded yet.
    frame_left: usize,
}

impl<T> H2Socket<T> {
    pub(super) fn new(io: T, last_read: LastRead) -> Self {
        Self { io, last_read, buffer: BytesMut::new(), frame_left: 0 }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for H2Socket<T> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { io, last_read, buffer, frame_left } = self.get_mut();
        while *frame_left == 0 || buffer.is_empty() {
            match buffer.first_chunk::<FRAME_HEAD_LEN>() {
                Some([0, 0, 0, 0, 0, ..]) => buffer.advance(FRAME_HEAD_LEN), // no payload, DATA, no flags
                Some(&[a, b, c, ..]) => {
                    *frame_left = FRAME_HEAD_LEN + u32::from_be_bytes([0, a, b, c]) as usize
                }
                None => match ready!(poll_read_more(io, buffer, READ_LEN, cx))? {
                    0 => return Poll::Ready(Ok(())),
                    _ => *last_read.0.locked() = Instant::now(),
                },
            }
        }

        let len = buffer.len().min(*frame_left).min(out.remaining());
        out.put_slice(&buffer[..len]);
        buffer.advance(len);
        *frame_left -= len;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for H2Socket<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;
    use std::pin::pin;
    use std::task::Waker;
    use tokio::io::AsyncReadExt;

    proptest! {
        #[test]
        fn drops_only_empty_data_frames(
            frames in vec((0..2u8, 0..2u8, prop_oneof![Just(0), 0..600u32]), 1..20),
            cut: Index,
        ) {
            let encode = |&(kind, flags, len): &(u8, u8, u32)| {
                [&len.to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], &vec![0; len as usize]].concat()
            };
            let sent: Vec<u8> = frames.iter().flat_map(encode).collect();
            let kept: Vec<u8> = frames.iter().filter(|frame| **frame != (0, 0, 0)).flat_map(encode).collect();
            let (first, rest) = sent.split_at(cut.index(sent.len()));
            let mut socket = H2Socket::new(AsyncReadExt::chain(first, rest), LastRead::default());
            let mut read = Vec::new();
            let polled = pin!(socket.read_to_end(&mut read)).poll(&mut Context::from_waker(Waker::noop()));
            prop_assert!(matches!(polled, Poll::Ready(Ok(_))));
            prop_assert_eq!(read, kept);
        }
    }
}
