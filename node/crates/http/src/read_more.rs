//! Reads from connections through one buffer per thread, so that idle connections hold no read buffer.

use bytes::BytesMut;
use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};

/// Bytes per read of a stream, which a stalled receiver then holds. Also the most that TCP sends in one batch.
pub const READ_LEN: usize = 64 * 1024;
/// Bytes of the first read of a response. Nearly all results fit, and a complete response is the cheapest to forward.
pub const FIRST_READ_LEN: usize = 256 * 1024;

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(Vec::with_capacity(FIRST_READ_LEN));
}

/// Appends up to `len_max` newly read bytes to `buffer` and returns their count, or 0 at EOF.
///
/// # Panics
/// If `len_max` exceeds [`FIRST_READ_LEN`], or if `connection` itself reads with this function.
#[inline]
pub fn poll_read_more(
    connection: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
    len_max: usize,
    cx: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    SCRATCH.with_borrow_mut(|scratch| {
        let mut read = ReadBuf::uninit(&mut scratch.spare_capacity_mut()[..len_max]);
        ready!(Pin::new(connection).poll_read(cx, &mut read))?;
        if buffer.is_empty() {
            *buffer = BytesMut::from(read.filled()); // allocates the exact size
        } else {
            buffer.extend_from_slice(read.filled());
        }
        Poll::Ready(Ok(read.filled().len()))
    })
}
