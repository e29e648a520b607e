//! Reads from connections through one buffer per thread, so that idle connections hold no read buffer.

use bytes::{BufMut, BytesMut};
use std::cell::RefCell;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Bytes per read of a stream, which a stalled receiver then holds. Also the most that TCP sends in one batch.
pub const READ_LEN: usize = 64 * 1024;
/// Bytes of the first read of a response. Nearly all results fit, and a complete response is the cheapest to forward.
pub const FIRST_READ_LEN: usize = 256 * 1024;
/// The same for a slow response. Its client may have left, and nothing has counted its memory yet.
pub const LATE_READ_LEN: usize = 16 * 1024;

thread_local! {
    static SCRATCH: RefCell<BytesMut> = RefCell::default();
}

/// Appends up to `len_max` newly read bytes to `buffer` and returns their count, or 0 at EOF.
///
/// # Panics
/// If `connection` itself reads with this function.
#[inline]
pub fn poll_read_more(
    connection: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
    len_max: usize,
    cx: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    SCRATCH.with_borrow_mut(|scratch| {
        scratch.clear();
        scratch.reserve(len_max); // reclaims the memory of a large response that has been sent, while it is in the cache
        let mut room = (&mut *scratch).limit(len_max);
        let len = ready!(pin!(connection.read_buf(&mut room)).poll(cx))?;
        if !buffer.is_empty() {
            buffer.extend_from_slice(scratch);
        } else if len > FIRST_READ_LEN / 2 {
            // Sharing the allocation avoids a copy, and leaves less than half of it unused.
            *buffer = scratch.split();
        } else {
            *buffer = BytesMut::from(&scratch[..]); // allocates the exact size
        }
        Poll::Ready(Ok(len))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    #[test]
    fn later_reads_leave_earlier_buffers_intact() {
        let mut cx = Context::from_waker(Waker::noop());
        let reads = [(b'a', FIRST_READ_LEN), (b'b', 3), (b'c', FIRST_READ_LEN / 2 + 1), (b'd', READ_LEN)];
        let buffers = reads.map(|(byte, len)| {
            let mut buffer = BytesMut::new();
            let read = poll_read_more(&mut tokio::io::repeat(byte), &mut buffer, len, &mut cx);
            assert!(matches!(read, Poll::Ready(Ok(count)) if count == len));
            buffer
        });
        for (buffer, (byte, len)) in buffers.iter().zip(reads) {
            assert!(*buffer == vec![byte; len] && buffer.capacity() < 2 * len, "{len} bytes");
        }
    }

    #[test]
    fn large_read_reuses_the_memory_of_a_dropped_one() {
        let mut cx = Context::from_waker(Waker::noop());
        let mut read = |source: &[u8], len_max| {
            let mut buffer = BytesMut::new();
            assert!(poll_read_more(&mut &*source, &mut buffer, len_max, &mut cx).is_ready());
            buffer
        };
        let large = vec![b'x'; FIRST_READ_LEN / 2 + 1];
        let first = read(&large, FIRST_READ_LEN);
        let address = first.as_ptr();
        assert_eq!(read(b"small", READ_LEN), "small");
        drop(first);
        assert_eq!(read(&large, FIRST_READ_LEN).as_ptr(), address);
    }
}
