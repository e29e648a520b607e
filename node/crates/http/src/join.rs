//! Coalesces a head and a small body into one write.

/// Up to this size, copying is cheaper than writing a second buffer.
const JOINED_LEN_MAX: usize = 2 * 1024;

/// Room in a head for the first line, without a target, and for the framing header.
pub const FIXED_LINES_LEN: usize = 48;

/// Returns the bytes to append to the head, and the bytes to write separately. One of the two is empty.
#[inline]
pub fn split_small_body(body: &[u8]) -> (&[u8], &[u8]) {
    body.split_at(if body.len() <= JOINED_LEN_MAX { body.len() } else { 0 })
}
