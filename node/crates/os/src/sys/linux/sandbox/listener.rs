//! Intercepts system calls of a sandbox's processes (seccomp_unotify(2)).

use nix::cmsg_space;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl::set_no_new_privs;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use nix::sys::stat::Mode;
use nix::sys::uio::{RemoteIoVec, process_vm_readv};
use nix::unistd::{Pid, geteuid};
use seccompiler::{BpfProgram, sock_filter};
use socket2::{MsgHdr, SockRef};
use std::ffi::{CStr, OsStr};
use std::fs::{self, File};
use std::io::{self, IoSlice, IoSliceMut, Write};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::thread;

/// `SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP`: wakes the listener on the caller's core, which is faster.
const SYNC_WAKE_UP: libc::c_ulong = 1;
/// The maximum length of a path, and a divisor of every page size.
const PATH_LEN_MAX: usize = 4096;

pub(super) struct Listener {
    descriptor: OwnedFd,
    /// Whether a signal can interrupt a call that this listener has received, as before Linux 5.19.
    is_interruptible: bool,
}

/// An intercepted call. Its thread waits for [`Listener::resume`] or [`Listener::complete`].
#[derive(Clone, Copy)]
pub(super) struct Call {
    id: u64,
    pub(super) thread: Pid,
    pub(super) number: libc::c_long,
    pub(super) arguments: [u64; 6],
}

/// The result of a call: a new descriptor, zero, or an error.
pub(super) type Reply = nix::Result<Option<OwnedFd>>;

/// What is known about the arrival of a reply.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Delivery {
    Certain,
    /// A signal may have ended the call's wait just before the reply.
    Uncertain,
    /// A signal has ended the call's wait.
    Missed,
}

pub(super) enum Wakeup {
    Call(Call),
    /// The time is up, or a signal has withdrawn the call.
    Nothing,
    /// The sandbox has no process left.
    Ended,
}

/// Applies the filter to this process, and sends its listener to `parent`.
pub(super) fn install(filter: &BpfProgram, parent: &UnixStream) -> io::Result<()> {
    let (listener, is_interruptible) = apply(filter)?;
    send_descriptor(parent, listener.as_raw_fd(), u8::from(is_interruptible))
}

/// Returns whether this process can intercept and inspect its children's calls.
///
/// The kernel refuses a second listener, and a container's runtime may have one. A filter can't be removed, so a
/// thread of its own tries that.
pub(super) fn is_available() -> bool {
    let allow =
        sock_filter { code: (libc::BPF_RET | libc::BPF_K) as u16, jt: 0, jf: 0, k: libc::SECCOMP_RET_ALLOW };
    let trial =
        thread::Builder::new().spawn(move || set_no_new_privs().and_then(|()| apply(&[allow])).is_ok());
    let has_listener = trial.is_ok_and(|trial| trial.join().unwrap_or(false));

    // From level 2 on, Yama lets only root inspect its descendants, and at level 3 nobody.
    let yama = fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();
    let allows_debugging = yama.trim() < if geteuid().is_root() { "3" } else { "2" };
    has_listener && allows_debugging && Call::own().read_path(c"/".as_ptr() as u64).is_ok()
}

/// Returns whether [`Call::duplicate`] works. Docker's default filter refuses that.
pub(super) fn can_duplicate() -> bool {
    File::open("/").is_ok_and(|file| Call::own().duplicate(file.as_raw_fd()).is_ok())
}

/// Applies a filter to this thread. Returns its listener, and whether that [is interruptible](Listener::is_interruptible).
#[expect(unsafe_code, reason = "seccomp(2) has no safe wrapper that returns a listener")]
fn apply(filter: &[sock_filter]) -> nix::Result<(OwnedFd, bool)> {
    let len = filter.len().try_into().map_err(|_| Errno::E2BIG)?;
    let program = libc::sock_fprog { len, filter: filter.as_ptr().cast_mut().cast() };
    // With this flag of Linux 5.19, signals don't interrupt a call that the listener has received.
    for optional in [libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV, 0] {
        let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | optional;
        // SAFETY: `program` points to `len` instructions in the kernel's layout, which the kernel only reads.
        let result =
            unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &program) };
        if let Ok(listener) = own_descriptor(result) {
            return Ok((listener, optional == 0));
        }
    }
    Err(Errno::last())
}

/// Takes the result of a system call that creates a descriptor.
#[expect(unsafe_code, reason = "a system call gives a descriptor as a number")]
fn own_descriptor(result: libc::c_long) -> nix::Result<OwnedFd> {
    let descriptor = Errno::result(result)? as RawFd;
    // SAFETY: the kernel has just created this descriptor for this process, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

/// Builds the control message by hand, because nix would allocate.
fn send_descriptor(socket: &UnixStream, descriptor: RawFd, byte: u8) -> io::Result<()> {
    const LEN: usize = size_of::<libc::cmsghdr>() + size_of::<RawFd>();
    let mut control = [0; LEN];
    let mut unwritten = &mut control[..];
    unwritten.write_all(&LEN.to_ne_bytes())?;
    for field in [libc::SOL_SOCKET, libc::SCM_RIGHTS, descriptor] {
        unwritten.write_all(&field.to_ne_bytes())?;
    }
    let data = [IoSlice::new(std::slice::from_ref(&byte))];
    SockRef::from(socket).sendmsg(&MsgHdr::new().with_buffers(&data).with_control(&control), 0).map(drop)
}

impl Listener {
    /// Waits for the result of a child's [`install`].
    #[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper")]
    pub(super) fn receive(child: &UnixStream) -> nix::Result<Self> {
        let (mut byte, mut room) = ([0], cmsg_space!(RawFd));
        let mut data = [IoSliceMut::new(&mut byte)];
        let message =
            recvmsg::<()>(child.as_raw_fd(), &mut data, Some(&mut room), MsgFlags::MSG_CMSG_CLOEXEC)?;
        let Some(ControlMessageOwned::ScmRights(received)) = message.cmsgs()?.next() else {
            return Err(Errno::EPIPE);
        };
        let listener = own_descriptor((*received.first().ok_or(Errno::EBADF)?).into())?;
        // SAFETY: the request takes a number. It only saves time, so its result does not matter.
        unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS, SYNC_WAKE_UP) };
        Ok(Self { descriptor: listener, is_interruptible: byte == [1] })
    }

    #[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper")]
    pub(super) fn wait(&self, timeout: PollTimeout) -> nix::Result<Wakeup> {
        let mut polled = [PollFd::new(self.descriptor.as_fd(), PollFlags::POLLIN)];
        match poll(&mut polled, timeout) {
            Ok(0) | Err(Errno::EINTR) => return Ok(Wakeup::Nothing),
            ready => ready?,
        };
        if polled[0].revents().is_some_and(|events| events.contains(PollFlags::POLLHUP)) {
            return Ok(Wakeup::Ended);
        }

        let data = libc::seccomp_data { nr: 0, arch: 0, instruction_pointer: 0, args: [0; 6] };
        let mut call = libc::seccomp_notif { id: 0, pid: 0, flags: 0, data };
        // SAFETY: the request fills in a `seccomp_notif`.
        let result = unsafe { libc::ioctl(self.raw(), libc::SECCOMP_IOCTL_NOTIF_RECV, &mut call) };
        match Errno::result(result) {
            Err(Errno::ENOENT | Errno::EINTR) => Ok(Wakeup::Nothing),
            received => received.map(|_| Wakeup::Call(Call::new(&call))),
        }
    }

    /// Returns whether the call still waits. Otherwise, what was read from its thread may belong to another call.
    #[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper")]
    pub(super) fn is_waiting(&self, call: &Call) -> bool {
        // SAFETY: the request reads a 64-bit id.
        unsafe { libc::ioctl(self.raw(), libc::SECCOMP_IOCTL_NOTIF_ID_VALID, &call.id) == 0 }
    }

    /// Lets the kernel run the call, under the sandbox's rules.
    pub(super) fn resume(&self, call: &Call) {
        self.respond(call, Ok(0), libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32);
    }

    /// Makes the call return `reply`.
    pub(super) fn complete(&self, call: &Call, reply: &Reply, closes_on_exec: bool) -> Delivery {
        let file = match reply {
            Ok(Some(file)) => file,
            Ok(None) => return self.respond(call, Ok(0), 0),
            Err(errno) => return self.respond(call, Err(*errno), 0),
        };
        let add = |flags| self.add_descriptor(call, file, flags, closes_on_exec);
        match add(libc::SECCOMP_ADDFD_FLAG_SEND as u32) {
            Ok(_) => Delivery::Certain,
            Err(Errno::EINVAL) => self.respond(call, add(0), 0), // Linux 5.13 lacks the flag
            Err(errno) => self.respond(call, Err(errno), 0),
        }
    }

    #[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper")]
    fn respond(&self, call: &Call, result: nix::Result<RawFd>, flags: u32) -> Delivery {
        let (val, error) = result.map_or_else(|errno| (0, -(errno as i32)), |value| (value.into(), 0));
        let response = libc::seccomp_notif_resp { id: call.id, val, error, flags };
        // SAFETY: the request reads a `seccomp_notif_resp`.
        match unsafe { libc::ioctl(self.raw(), libc::SECCOMP_IOCTL_NOTIF_SEND, &response) } {
            0 if self.is_interruptible => Delivery::Uncertain,
            0 => Delivery::Certain,
            _ => Delivery::Missed,
        }
    }

    /// Returns the file's number in the caller's process.
    #[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper")]
    fn add_descriptor(
        &self,
        call: &Call,
        file: &OwnedFd,
        flags: u32,
        closes_on_exec: bool,
    ) -> nix::Result<RawFd> {
        let request = libc::seccomp_notif_addfd {
            id: call.id,
            flags,
            srcfd: file.as_raw_fd().cast_unsigned(),
            newfd: 0,
            newfd_flags: if closes_on_exec { libc::O_CLOEXEC.cast_unsigned() } else { 0 },
        };
        // SAFETY: the request reads a `seccomp_notif_addfd`.
        Errno::result(unsafe { libc::ioctl(self.raw(), libc::SECCOMP_IOCTL_NOTIF_ADDFD, &request) })
    }

    fn raw(&self) -> RawFd {
        self.descriptor.as_raw_fd()
    }
}

impl Call {
    fn new(call: &libc::seccomp_notif) -> Self {
        let thread = Pid::from_raw(call.pid.cast_signed());
        Self { id: call.id, thread, number: call.data.nr.into(), arguments: call.data.args }
    }

    /// Stands for a call of this process, with which its rights can be tried.
    fn own() -> Self {
        Self { id: 0, thread: Pid::this(), number: 0, arguments: [0; 6] }
    }

    /// Returns a descriptor that shares the caller's open file.
    #[expect(unsafe_code, reason = "nix has no wrappers for pidfd_open(2) and pidfd_getfd(2)")]
    pub(super) fn duplicate(&self, descriptor: RawFd) -> nix::Result<OwnedFd> {
        // SAFETY: the call takes only numbers.
        let open = |pid: i32, flags: libc::c_int| {
            own_descriptor(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, flags) })
        };
        // Before Linux 6.9, only a whole process can be opened.
        let process = open(self.thread.as_raw(), libc::O_EXCL)
            .or_else(|_| open(self.status("Tgid:", 10).ok_or(Errno::ESRCH)?.cast_signed(), 0))?;
        // SAFETY: the call takes only numbers.
        own_descriptor(unsafe { libc::syscall(libc::SYS_pidfd_getfd, process.as_raw_fd(), descriptor, 0) })
    }

    /// Returns a handle of the file behind one of the caller's descriptors.
    pub(super) fn reopen(&self, descriptor: RawFd) -> nix::Result<OwnedFd> {
        let path = format!("/proc/{}/fd/{descriptor}", self.thread);
        let opened = open(path.as_str(), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
        opened.map_err(|errno| if errno == Errno::ENOENT { Errno::EBADF } else { errno })
    }

    /// Reads the caller's memory, which needs the right to debug the caller.
    pub(super) fn read(&self, address: u64, bytes: &mut [u8]) -> nix::Result<usize> {
        // The next page may be unmapped, and a read may stop only between two parts.
        let base = address as usize;
        let len = (PATH_LEN_MAX - base % PATH_LEN_MAX).min(bytes.len());
        let rest = RemoteIoVec { base: base.wrapping_add(len), len: bytes.len() - len };
        process_vm_readv(self.thread, &mut [IoSliceMut::new(bytes)], &[RemoteIoVec { base, len }, rest])
    }

    pub(super) fn read_path(&self, address: u64) -> nix::Result<PathBuf> {
        let mut bytes = [0; PATH_LEN_MAX];
        let read = self.read(address, &mut bytes)?;
        let path = CStr::from_bytes_until_nul(&bytes[..read]).map_err(|_| Errno::ENAMETOOLONG)?;
        Ok(OsStr::from_bytes(path.to_bytes()).into())
    }

    /// Returns whether the caller has this process's user, and therefore its permissions.
    pub(super) fn has_own_user(&self) -> bool {
        fs::metadata(format!("/proc/{}", self.thread))
            .is_ok_and(|metadata| metadata.uid() == geteuid().as_raw())
    }

    pub(super) fn user(&self) -> Option<u32> {
        self.status("Uid:", 10)
    }

    pub(super) fn umask(&self) -> Option<Mode> {
        Mode::from_bits(self.status("Umask:", 8)?)
    }

    /// Returns the first number in a line of the caller's `status` file.
    fn status(&self, label: &str, radix: u32) -> Option<u32> {
        let status = fs::read(format!("/proc/{}/status", self.thread)).ok()?;
        let status = String::from_utf8_lossy(&status);
        let numbers = status.lines().find_map(|line| line.strip_prefix(label))?;
        u32::from_str_radix(numbers.split_whitespace().next()?, radix).ok()
    }
}
