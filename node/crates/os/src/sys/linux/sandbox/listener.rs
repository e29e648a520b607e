//! Intercepts the calls with which a sandbox's processes open files for reading (seccomp_unotify(2)).

use nix::cmsg_space;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use nix::sys::uio::{RemoteIoVec, process_vm_readv};
use nix::unistd::Pid;
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;

/// A call with any of these flags is not a plain read of a file, and is not intercepted.
const OTHER_USES: libc::c_int =
    libc::O_WRONLY | libc::O_RDWR | libc::O_CREAT | libc::O_TRUNC | libc::O_PATH | libc::O_DIRECTORY;
/// `SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP`: wakes the listener on the caller's core, which is faster.
const SYNC_WAKE_UP: libc::c_ulong = 1;
/// The maximum length of a path, and a divisor of every page size.
const PATH_LEN_MAX: usize = 4096;

pub(super) struct Listener(OwnedFd);

/// An intercepted call. Its thread waits for [`Listener::resume`] or [`Listener::complete`].
pub(super) struct OpenCall {
    id: u64,
    pub(super) thread: Pid,
    /// The descriptor at which a relative path starts, or `AT_FDCWD`.
    pub(super) directory: RawFd,
    path_address: usize,
    pub(super) flags: libc::c_int,
}

pub(super) fn build_filter() -> Result<BpfProgram, BackendError> {
    let only_reads = |flags_argument| {
        let operation = SeccompCmpOp::MaskedEq(OTHER_USES as u64);
        SeccompRule::new(vec![SeccompCondition::new(flags_argument, SeccompCmpArgLen::Dword, operation, 0)?])
    };
    let calls = [
        (libc::SYS_openat, only_reads(2)?),
        #[cfg(target_arch = "x86_64")]
        (libc::SYS_open, only_reads(1)?), // musl uses it
    ];
    let calls = calls.map(|(call, rule)| (call as _, vec![rule])).into();
    let arch = std::env::consts::ARCH.try_into()?;
    let mut program: BpfProgram =
        SeccompFilter::new(calls, SeccompAction::Allow, SeccompAction::Trace(0), arch)?.try_into()?;

    // The library has no seccomp action that notifies a listener, so the filter is built with `Trace` and patched here.
    for instruction in program.iter_mut().filter(|instruction| instruction.k == libc::SECCOMP_RET_TRACE) {
        instruction.k = libc::SECCOMP_RET_USER_NOTIF;
    }
    Ok(program)
}

/// Applies the filter to this process, and sends its listener to `parent`. Does nothing if the kernel refuses, as it
/// does if a container's runtime has a listener already.
#[expect(unsafe_code, reason = "seccomp(2) has no safe wrapper that returns a listener")]
pub(super) fn install(filter: &BpfProgram, parent: &UnixDatagram) -> io::Result<()> {
    let len = filter.len().try_into().map_err(|_| Errno::E2BIG)?;
    let program = libc::sock_fprog { len, filter: filter.as_ptr().cast_mut().cast() };
    // With the second flag, signals don't interrupt a call that the listener has received.
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    // SAFETY: `program` points to `len` instructions in the kernel's layout, which the kernel only reads.
    let result = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &program) };
    if let Ok(listener @ 0..) = RawFd::try_from(result) {
        let listener = [listener]; // closed by exec
        let rights = [ControlMessage::ScmRights(&listener)];
        sendmsg::<()>(parent.as_raw_fd(), &[IoSlice::new(&[0])], &rights, MsgFlags::empty(), None)?;
    }
    Ok(())
}

impl Listener {
    /// Returns the listener that a child has sent with [`install`], if any.
    #[expect(
        unsafe_code,
        reason = "nix gives received descriptors as numbers, and ioctl(2) has no safe wrapper"
    )]
    pub(super) fn receive(child: &UnixDatagram) -> Option<Self> {
        let (mut byte, mut room) = ([0], cmsg_space!(RawFd));
        let mut data = [IoSliceMut::new(&mut byte)];
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
        let message = recvmsg::<()>(child.as_raw_fd(), &mut data, Some(&mut room), flags).ok()?;
        let ControlMessageOwned::ScmRights(received) = message.cmsgs().ok()?.next()? else { return None };
        // SAFETY: the kernel has just created this descriptor for this process, so nothing else owns it.
        let listener = unsafe { OwnedFd::from_raw_fd(*received.first()?) };
        // SAFETY: the request takes a number. It only saves time, so its result does not matter.
        unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS, SYNC_WAKE_UP) };
        Some(Self(listener))
    }

    /// Waits for a call. Returns `None` once the sandbox has no process left.
    #[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper")]
    pub(super) fn next_call(&self) -> io::Result<Option<OpenCall>> {
        loop {
            let data = libc::seccomp_data { nr: 0, arch: 0, instruction_pointer: 0, args: [0; 6] };
            let mut call = libc::seccomp_notif { id: 0, pid: 0, flags: 0, data };
            // SAFETY: the request fills in a `seccomp_notif`.
            let result =
                unsafe { libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &mut call) };
            match Errno::result(result) {
                Ok(_) => return Ok(Some(OpenCall::new(&call))),
                Err(Errno::ENOENT) if self.is_unused() => return Ok(None),
                Err(Errno::ENOENT | Errno::EINTR) => {} // a signal reached the caller or this thread
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    /// Lets the kernel run the call, under the sandbox's rules.
    #[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper")]
    pub(super) fn resume(&self, call: &OpenCall) {
        let flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
        let response = libc::seccomp_notif_resp { id: call.id, val: 0, error: 0, flags };
        // SAFETY: the request reads a `seccomp_notif_resp`. It fails only if the caller was killed.
        unsafe { libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &response) };
    }

    /// Makes the call return a descriptor of `file`.
    #[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper")]
    pub(super) fn complete(&self, call: &OpenCall, file: &File) {
        let response = libc::seccomp_notif_addfd {
            id: call.id,
            flags: libc::SECCOMP_ADDFD_FLAG_SEND as u32,
            srcfd: file.as_raw_fd().cast_unsigned(),
            newfd: 0,
            newfd_flags: (call.flags & libc::O_CLOEXEC).cast_unsigned(),
        };
        // SAFETY: the request reads a `seccomp_notif_addfd`.
        if unsafe { libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_ADDFD, &response) } < 0 {
            self.resume(call); // the caller has too many open files, which the kernel then tells it
        }
    }

    fn is_unused(&self) -> bool {
        let mut polled = [PollFd::new(self.0.as_fd(), PollFlags::empty())];
        poll(&mut polled, PollTimeout::ZERO).is_ok()
            && polled[0].revents().is_some_and(|events| events.contains(PollFlags::POLLHUP))
    }
}

impl OpenCall {
    fn new(call: &libc::seccomp_notif) -> Self {
        let [first, second, third, ..] = call.data.args;
        let (directory, path, flags) = if libc::c_long::from(call.data.nr) == libc::SYS_openat {
            (first as RawFd, second, third)
        } else {
            (libc::AT_FDCWD, first, second)
        };
        let thread = Pid::from_raw(call.pid.cast_signed());
        Self { id: call.id, thread, directory, path_address: path as usize, flags: flags as libc::c_int }
    }

    /// Reads the path from the caller's memory, which needs the right to debug the caller.
    pub(super) fn read_path(&self) -> Result<PathBuf, Errno> {
        // The next page may be unmapped, and a read may stop only between two parts.
        let base = self.path_address;
        let len = PATH_LEN_MAX - base % PATH_LEN_MAX;
        let rest = RemoteIoVec { base: base.wrapping_add(len), len: PATH_LEN_MAX - len };
        let mut bytes = [0; PATH_LEN_MAX];
        let parts = [RemoteIoVec { base, len }, rest];
        let read = process_vm_readv(self.thread, &mut [IoSliceMut::new(&mut bytes)], &parts)?;
        let path = CStr::from_bytes_until_nul(&bytes[..read]).map_err(|_| Errno::ENAMETOOLONG)?;
        Ok(OsStr::from_bytes(path.to_bytes()).into())
    }
}
