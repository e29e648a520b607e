//! Gathers the parts of a streamed response that are ready together, for one write.

use bytes::Bytes;
use ringway_http::join::split_small_body;
use std::io::{self, IoSlice};
use tokio::io::{AsyncWrite, AsyncWriteExt};

/// Unsent bytes. Small parts are copied together, and large ones are only referenced.
#[derive(Default)]
pub(super) struct Output {
    copied: Vec<u8>,
    /// The large parts, each with the length of `copied` that precedes it.
    large: Vec<(usize, Bytes)>,
    large_len: usize,
}

impl Output {
    pub(super) fn new(head: Vec<u8>) -> Self {
        Self { copied: head, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.copied.len() + self.large_len
    }

    /// Returns the buffer to append framing to.
    pub(super) fn framing(&mut self) -> &mut Vec<u8> {
        &mut self.copied
    }

    pub(super) fn push(&mut self, data: Bytes) {
        if let (small, []) = split_small_body(&data) {
            return self.copied.extend_from_slice(small);
        }
        self.large_len += data.len();
        self.large.push((self.copied.len(), data));
    }

    /// Writes all parts and frees them, since a stream may be idle for long.
    pub(super) async fn flush(&mut self, socket: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        if self.large.is_empty() {
            socket.write_all(&self.copied).await?;
        } else {
            let mut slices = self.slices();
            let mut unsent = &mut slices[..];
            while !unsent.is_empty() {
                match socket.write_vectored(unsent).await? {
                    0 => return Err(io::ErrorKind::WriteZero.into()),
                    len => IoSlice::advance_slices(&mut unsent, len),
                }
            }
        }
        *self = Self::default();
        socket.flush().await // TLS buffers what the socket did not accept
    }

    fn slices(&self) -> Vec<IoSlice<'_>> {
        let mut slices = Vec::with_capacity(2 * self.large.len() + 1);
        let mut start = 0;
        for (end, data) in &self.large {
            slices.extend([&self.copied[start..*end], data].map(IoSlice::new));
            start = *end;
        }
        slices.push(IoSlice::new(&self.copied[start..]));
        slices
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn partial_writes_keep_parts_in_order() {
        let parts = [("a", 5_000), ("b", 3), ("c", 4_000), ("d", 3_000)].map(|(text, len)| text.repeat(len));
        let mut output = Output::new(b"head".to_vec());
        for part in &parts {
            output.push(part.clone().into());
        }
        let (mut socket, mut client) = tokio::io::duplex(777);
        let mut received = String::new();
        let sending = async move { output.flush(&mut socket).await };
        tokio::try_join!(sending, client.read_to_string(&mut received)).expect("an open pipe");
        assert_eq!(received, format!("head{}", parts.concat()));
    }
}
