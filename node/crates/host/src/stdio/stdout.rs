//! A child's stdout, which a pause must not interrupt.
//!
//! SIGSTOP ends a write that waits for room in the pipe. Unbuffered Python then drops the rest of the message.

use bytes::BytesMut;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tokio::net::unix::pipe;

#[derive(Debug)]
pub(super) struct Stdout {
    pipe: pipe::Receiver,
    is_within_line: AtomicBool,
}

impl Stdout {
    pub(super) fn new(pipe: pipe::Receiver) -> Self {
        Self { pipe, is_within_line: AtomicBool::new(false) }
    }

    pub(super) async fn readable(&self) -> io::Result<()> {
        self.pipe.readable().await
    }

    /// Appends to `buffer` without waiting. Returns 0 at the end.
    pub(super) fn try_read(&self, buffer: &mut BytesMut) -> io::Result<usize> {
        let was_within_line = self.is_within_line.swap(true, SeqCst);
        let read = self.pipe.try_read_buf(buffer);
        self.is_within_line
            .store(if read.is_ok() { !buffer.ends_with(b"\n") } else { was_within_line }, SeqCst);
        read
    }

    /// Reads until the end, or until `is_enough` holds.
    pub(super) async fn read_until(&self, is_enough: impl Fn(&[u8]) -> bool) -> io::Result<BytesMut> {
        let mut output = BytesMut::new();
        while !is_enough(&output) {
            self.readable().await?;
            match self.try_read(&mut output) {
                Ok(0) => break,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(output)
    }

    /// Returns whether the child may be in the middle of a message.
    pub(super) fn is_in_use(&self) -> bool {
        let has_unread =
            poll(&mut [PollFd::new(self.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) != Ok(0);
        has_unread || self.is_within_line.load(SeqCst)
    }
}

impl AsFd for Stdout {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.pipe.as_fd()
    }
}
