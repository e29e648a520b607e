//! Reads from connections through per-thread buffers, so that idle connections hold no read buffer.

use bytes::{BufMut, BytesMut};
use std::cell::RefCell;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::{io, mem};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Bytes per read of a stream, which a stalled receiver then holds. Also the most that TCP sends in one batch.
pub const READ_LEN: usize = 64 * 1024;
/// Bytes of the first read of a response. Nearly all results fit, and a complete response is the cheapest to forward.
pub const FIRST_READ_LEN: usize = 256 * 1024;
/// Shorter responses are cheap to copy.
const LENT_LEN_MIN: usize = 4 * 1024;

thread_local! {
    static SCRATCH: RefCell<BytesMut> = RefCell::default();
    /// Swapped with [`SCRATCH`] when a response borrows that buffer.
    static SPARE: RefCell<BytesMut> = RefCell::new(BytesMut::with_capacity(FIRST_READ_LEN));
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
        } else if len >= LENT_LEN_MIN
            && len_max == FIRST_READ_LEN
            && let Some(lent) = try_lend(scratch)
        {
            *buffer = lent;
        } else {
            *buffer = BytesMut::from(&scratch[..]); // allocates the exact size
        }
        Poll::Ready(Ok(len))
    })
}

/// Returns the data in `scratch` without a copy, unless the previous borrower is still alive. Most responses are sent
/// before the next one is read, and slow receivers pin at most one buffer per thread.
fn try_lend(scratch: &mut BytesMut) -> Option<BytesMut> {
    SPARE.with_borrow_mut(|spare| {
        spare.try_reclaim(FIRST_READ_LEN).then(|| {
            mem::swap(scratch, spare);
            spare.split()
        })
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
    fn one_response_at_a_time_borrows_a_buffer() {
        let read = |byte| {
            let (mut buffer, mut cx) = (BytesMut::new(), Context::from_waker(Waker::noop()));
            let source = [byte; LENT_LEN_MIN];
            assert!(poll_read_more(&mut &source[..], &mut buffer, FIRST_READ_LEN, &mut cx).is_ready());
            buffer.freeze()
        };
        for fillers in [*b"abc", *b"def", *b"ghi"] {
            let responses = fillers.map(read);
            assert_eq!(responses.each_ref().map(bytes::Bytes::is_unique), [false, true, true]);
            assert!(responses == fillers.map(|byte| vec![byte; LENT_LEN_MIN]));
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
