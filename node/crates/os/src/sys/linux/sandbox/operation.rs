//! Decodes an intercepted system call into an operation on real paths.

use super::listener::Call;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open, readlink};
use nix::sys::stat::Mode;
use std::ffi::{OsStr, OsString};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

pub(super) const WRITES: OFlag =
    OFlag::O_WRONLY.union(OFlag::O_RDWR).union(OFlag::O_CREAT).union(OFlag::O_TRUNC);

const CWD: u64 = libc::AT_FDCWD as u64;
/// Paths that would lead to the broker's own files instead of the caller's.
const PER_PROCESS: [&str; 5] = ["/proc", "/dev/fd", "/dev/stdin", "/dev/stdout", "/dev/stderr"];
const DESCRIPTOR_DIRS: [&str; 3] = ["/dev/fd", "/proc/self/fd", "/proc/thread-self/fd"];

#[derive(Debug, PartialEq)]
pub(super) struct Operation {
    /// Only the last component can be missing or a symlink.
    pub(super) path: PathBuf,
    pub(super) action: Action,
}

#[derive(Debug, PartialEq)]
pub(super) enum Action {
    Open {
        flags: OFlag,
        mode: Mode,
    },
    MakeDir {
        mode: Mode,
    },
    Remove {
        is_dir: bool,
    },
    Rename {
        from: PathBuf,
        flags: libc::c_uint,
    },
    Link {
        from: PathBuf,
    },
    Truncate {
        len: libc::off_t,
    },
    /// Creates a symlink, a FIFO or a socket.
    MakeSpecial,
    Execute,
    Connect,
}

/// Lists each older call with its modern equivalent, and that call's arguments.
pub(super) fn older_forms([a, b, c, d, ..]: [u64; 6]) -> Vec<(libc::c_long, libc::c_long, [u64; 6])> {
    let mut forms = Vec::new();
    #[cfg(any(target_arch = "aarch64", target_arch = "x86_64"))]
    forms.extend([(libc::SYS_renameat, libc::SYS_renameat2, [a, b, c, d, 0, 0])]);
    #[cfg(target_arch = "x86_64")]
    forms.extend([
        (
            libc::SYS_creat,
            libc::SYS_openat,
            [CWD, a, WRITES.difference(OFlag::O_RDWR).bits() as u64, b, 0, 0],
        ),
        (libc::SYS_link, libc::SYS_linkat, [CWD, a, CWD, b, 0, 0]),
        (libc::SYS_mkdir, libc::SYS_mkdirat, [CWD, a, b, 0, 0, 0]),
        (libc::SYS_open, libc::SYS_openat, [CWD, a, b, c, 0, 0]),
        (libc::SYS_rename, libc::SYS_renameat2, [CWD, a, CWD, b, 0, 0]),
        (libc::SYS_rmdir, libc::SYS_unlinkat, [CWD, a, libc::AT_REMOVEDIR as u64, 0, 0, 0]),
        (libc::SYS_symlink, libc::SYS_symlinkat, [a, CWD, b, 0, 0, 0]),
        (libc::SYS_unlink, libc::SYS_unlinkat, [CWD, a, 0, 0, 0, 0]),
    ]);
    forms
}

/// Fails with `EPERM` or `ENOSYS` if the caller's memory can't be read.
pub(super) fn decode(call: &Call) -> nix::Result<Operation> {
    let older = older_forms(call.arguments).into_iter().find(|(number, ..)| *number == call.number);
    let (number, arguments) =
        older.map_or((call.number, call.arguments), |(_, number, arguments)| (number, arguments));
    let entry = |dir, address| resolve_entry(call, dir, &call.read_path(address)?);
    let mode = |bits| Mode::from_bits_truncate(bits as libc::mode_t);

    let (path, action) = match (number, arguments) {
        (libc::SYS_openat, [dir, address, flags, bits, ..]) => {
            let flags = OFlag::from_bits_truncate(flags as libc::c_int);
            let path = call.read_path(address)?;
            let real = match resolve(call, dir, &path, flags & OFlag::O_NOFOLLOW) {
                // Shared memory does not exist under its own path.
                Err(Errno::ENOENT) if flags.intersects(WRITES) || path.starts_with("/dev") => {
                    resolve_entry(call, dir, &path)
                }
                resolved => resolved,
            };
            (real?, Action::Open { flags, mode: mode(bits) })
        }
        (libc::SYS_mkdirat, [dir, address, bits, ..]) => {
            (entry(dir, address)?, Action::MakeDir { mode: mode(bits) })
        }
        (libc::SYS_unlinkat, [dir, address, flags, ..]) => {
            (entry(dir, address)?, Action::Remove { is_dir: flags as u32 != 0 })
        }
        (libc::SYS_renameat2, [old_dir, old, dir, address, flags, _]) => (
            entry(dir, address)?,
            Action::Rename { from: entry(old_dir, old)?, flags: flags as libc::c_uint },
        ),
        (libc::SYS_linkat, [old_dir, old, dir, address, ..]) => {
            (entry(dir, address)?, Action::Link { from: entry(old_dir, old)? })
        }
        (libc::SYS_mknodat, [dir, address, ..]) | (libc::SYS_symlinkat, [_, dir, address, ..]) => {
            (entry(dir, address)?, Action::MakeSpecial)
        }
        (libc::SYS_truncate, [address, len, ..]) => {
            let action = Action::Truncate { len: len as libc::off_t };
            (resolve(call, CWD, &call.read_path(address)?, OFlag::empty())?, action)
        }
        (libc::SYS_execve, [address, ..]) => {
            (resolve(call, CWD, &call.read_path(address)?, OFlag::empty())?, Action::Execute)
        }
        (libc::SYS_bind, _) => (resolve_entry(call, CWD, &socket_path(call)?)?, Action::MakeSpecial),
        (libc::SYS_connect, _) => (resolve(call, CWD, &socket_path(call)?, OFlag::empty())?, Action::Connect),
        _ => return Err(Errno::EINVAL),
    };
    Ok(Operation { path, action })
}

fn socket_path(call: &Call) -> nix::Result<PathBuf> {
    let [_, address, len, ..] = call.arguments;
    let mut bytes = [0; size_of::<libc::sockaddr_un>()];
    let read = call.read(address, &mut bytes)?.min(len as usize);
    let family = (libc::AF_UNIX as libc::sa_family_t).to_ne_bytes();
    let path = bytes[..read].strip_prefix(&family).and_then(|rest| rest.split(|byte| *byte == 0).next());
    path.map(|path| OsStr::from_bytes(path).into()).ok_or(Errno::EAFNOSUPPORT)
}

/// Returns the real path of a directory entry, which need not exist.
fn resolve_entry(call: &Call, dir: u64, path: &Path) -> nix::Result<PathBuf> {
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::EINVAL)?;
    Ok(resolve(call, dir, &parent.join("."), OFlag::empty())?.join(name))
}

/// Returns the real path of an existing file. `dir` is the caller's descriptor at which a relative path starts.
fn resolve(call: &Call, dir: u64, path: &Path, flags: OFlag) -> nix::Result<PathBuf> {
    if PER_PROCESS.iter().any(|start| path.starts_with(start)) {
        return Err(Errno::EINVAL);
    }
    path_of(&open_target(call, dir, path, flags)?)
}

/// Returns a handle of the file that a path means to the caller.
pub(super) fn open_target(call: &Call, dir: u64, path: &Path, flags: OFlag) -> nix::Result<OwnedFd> {
    if path.as_os_str().is_empty() {
        return Err(Errno::ENOENT);
    }
    // The C library changes a file through its descriptor's link.
    let below_descriptors = DESCRIPTOR_DIRS.iter().find_map(|dir| path.strip_prefix(dir).ok());
    let start = match dir as libc::c_int {
        _ if below_descriptors.is_some() => "fd".to_owned(),
        _ if path.is_absolute() => "root".to_owned(),
        libc::AT_FDCWD => "cwd".to_owned(),
        descriptor => format!("fd/{descriptor}"),
    };
    let mut from_caller = OsString::from(format!("/proc/{}/{start}/", call.thread));
    from_caller.push(below_descriptors.unwrap_or(path));
    open(from_caller.as_os_str(), flags | OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())
}

/// Fails with `EINVAL` for a file without a path, such as a pipe.
pub(super) fn path_of(file: &impl AsRawFd) -> nix::Result<PathBuf> {
    let target = PathBuf::from(readlink(format!("/proc/self/fd/{}", file.as_raw_fd()).as_str())?);
    if target.is_absolute() { Ok(target) } else { Err(Errno::EINVAL) }
}
