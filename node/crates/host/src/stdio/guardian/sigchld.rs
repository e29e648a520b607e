//! Turns SIGCHLD into a readable descriptor (the self-pipe trick), for a process with one thread.

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use std::io::{self, Read};
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicI32, Ordering};

/// The descriptor that the signal handler writes to. It is never closed.
static WRITER: AtomicI32 = AtomicI32::new(-1);

/// Reports exits of this process's children. A forked process needs a new instance.
pub(super) struct ChildExits(UnixStream);

impl ChildExits {
    /// Installs the SIGCHLD handler, and blocks all other signals.
    #[expect(unsafe_code, reason = "the compiler can't check a signal handler")]
    pub(super) fn install() -> io::Result<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        WRITER.store(writer.into_raw_fd(), Ordering::SeqCst);
        let action = SigAction::new(SigHandler::Handler(notify), SaFlags::SA_RESTART, SigSet::empty());
        // SAFETY: the handler calls only write(2), which is async-signal-safe, and preserves errno.
        unsafe { sigaction(Signal::SIGCHLD, &action) }?;
        let mut blocked = SigSet::all();
        blocked.remove(Signal::SIGCHLD);
        blocked.thread_set_mask()?;
        Ok(Self(reader))
    }

    /// Waits until a child exits, `socket` is readable or closed, or the timeout expires. May return early.
    pub(super) fn wait(&self, socket: Option<&UnixStream>, timeout: PollTimeout) -> io::Result<Wakeup> {
        let sockets = [&self.0].into_iter().chain(socket);
        let mut polled: Vec<_> =
            sockets.map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLIN)).collect();
        let is_readable = match poll(&mut polled, timeout) {
            Ok(_) => polled.get(1).and_then(PollFd::any).unwrap_or(false),
            Err(Errno::EINTR) => false,
            Err(error) => return Err(error.into()),
        };
        Ok(Wakeup { has_exit: (&self.0).read(&mut [0; 256]).is_ok(), is_readable })
    }
}

/// Why [`ChildExits::wait`] returned.
pub(super) struct Wakeup {
    pub(super) has_exit: bool,
    pub(super) is_readable: bool,
}

#[expect(unsafe_code, reason = "a signal handler can't own a descriptor")]
extern "C" fn notify(_signal: libc::c_int) {
    let errno = Errno::last_raw();
    // SAFETY: the descriptor is open and the buffer has one byte. If the socket is full, a wakeup is pending anyway.
    unsafe { libc::write(WRITER.load(Ordering::SeqCst), [0_u8].as_ptr().cast(), 1) };
    Errno::set_raw(errno);
}
