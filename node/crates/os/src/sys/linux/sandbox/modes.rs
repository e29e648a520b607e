//! Lets a server change the modes and the extended attributes only of files that it may write.
//!
//! Landlock has no rule for these calls, so the kernel never runs one: the broker performs each, on the inode that it has
//! checked. Attributes count because an access control list is one.

use super::hidden::{HiddenPaths, inode};
use super::listener::{Call, Reply};
use super::operation::{open_target, path_of};
use crate::sys::Sandbox;
use crate::sys::sandbox::is_within;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag};
use nix::sys::stat::{FchmodatFlags, Mode, fchmodat};
use nix::unistd::geteuid;
use std::ffi::CString;
use std::fs::{File, Metadata};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const SYS_FCHMODAT2: libc::c_long = 452;
const SYS_SETXATTRAT: libc::c_long = 463;
const SYS_REMOVEXATTRAT: libc::c_long = 466;
/// `XATTR_SIZE_MAX`
const VALUE_LEN_MAX: usize = 64 * 1024;

pub(super) const CALLS: &[libc::c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chmod,
    libc::SYS_fchmod,
    libc::SYS_fchmodat,
    SYS_FCHMODAT2,
    libc::SYS_setxattr,
    libc::SYS_lsetxattr,
    libc::SYS_fsetxattr,
    SYS_SETXATTRAT,
    libc::SYS_removexattr,
    libc::SYS_lremovexattr,
    libc::SYS_fremovexattr,
    SYS_REMOVEXATTRAT,
];

pub(super) struct FileModes {
    /// The server's own trees, which may lie in a hidden one.
    own: Vec<PathBuf>,
    writable: Vec<PathBuf>,
    sandbox: Sandbox,
    hidden: HiddenPaths,
}

enum Change {
    Mode(u64),
    /// The address of the name, the address and the length of the value, and the flags.
    SetAttribute([u64; 4]),
    RemoveAttribute(u64),
}

impl FileModes {
    pub(super) fn new(
        sandbox: &Sandbox,
        own: Vec<PathBuf>,
        writable: Vec<PathBuf>,
        hidden: HiddenPaths,
    ) -> Self {
        Self { own, writable, sandbox: sandbox.clone(), hidden }
    }

    pub(super) fn perform(&self, call: &Call) -> Reply {
        let (file, change) = decode(call)?;
        let metadata = file.metadata().map_err(|_| Errno::EIO)?;
        if !self.may_change(&file, &metadata) {
            return Err(Errno::EACCES);
        }
        // The broker must not lend root's rights to a process that has given them up.
        if geteuid().is_root() && !call.has_own_user() && call.user() != Some(metadata.uid()) {
            return Err(Errno::EPERM);
        }

        let path = CString::new(format!("/proc/self/fd/{}", file.as_raw_fd())).map_err(|_| Errno::EINVAL)?;
        match change {
            Change::Mode(_) if metadata.is_symlink() => return Err(Errno::EOPNOTSUPP),
            Change::Mode(bits) => {
                let mode = Mode::from_bits_truncate(bits as libc::mode_t);
                fchmodat(AT_FDCWD, path.as_c_str(), mode, FchmodatFlags::FollowSymlink)?;
            }
            Change::SetAttribute(arguments) => set_attribute(call, &path, arguments)?,
            Change::RemoveAttribute(name) => remove_attribute(call, &path, name)?,
        }
        Ok(None)
    }

    fn may_change(&self, file: &File, metadata: &Metadata) -> bool {
        if metadata.nlink() == 0 {
            return true; // nobody else can open it
        }
        let path = match path_of(file) {
            Ok(path) => path,
            Err(errno) => return errno == Errno::EINVAL, // a pipe or a socket
        };
        // A detached mount can give a file the path of another.
        path.symlink_metadata().is_ok_and(|found| inode(&found) == inode(metadata)) && self.may_write(&path)
    }

    fn may_write(&self, path: &Path) -> bool {
        let is_hidden = || self.hidden.covers(path) || self.hidden.has_path_below(path);
        is_within(path, &self.own)
            || (is_within(path, &self.writable)
                && !is_within(path, &self.sandbox.read_only)
                && (is_within(path, &self.sandbox.own_folders) || !is_hidden()))
    }
}

fn decode(call: &Call) -> nix::Result<(File, Change)> {
    let [first, second, third, fourth, fifth, _] = call.arguments;
    let cwd = libc::AT_FDCWD as u64;
    let at = |dir, address, flags| open_target(call, dir, &call.read_path(address)?, flags);
    let descriptor = || call.reopen(first as libc::c_int);
    let (follow, no_follow) = (OFlag::empty(), OFlag::O_NOFOLLOW);
    let set = Change::SetAttribute([second, third, fourth, fifth]);

    let (file, change) = match call.number {
        #[cfg(target_arch = "x86_64")]
        libc::SYS_chmod => (at(cwd, first, follow), Change::Mode(second)),
        libc::SYS_fchmod => (descriptor(), Change::Mode(second)),
        libc::SYS_fchmodat => (at(first, second, follow), Change::Mode(third)),
        SYS_FCHMODAT2 => {
            let flags = AtFlags::from_bits_truncate(fourth as libc::c_int);
            let file = if flags.contains(AtFlags::AT_EMPTY_PATH) && call.read_path(second)? == Path::new("") {
                descriptor()
            } else {
                at(
                    first,
                    second,
                    if flags.contains(AtFlags::AT_SYMLINK_NOFOLLOW) { no_follow } else { follow },
                )
            };
            (file, Change::Mode(third))
        }
        libc::SYS_setxattr => (at(cwd, first, follow), set),
        libc::SYS_lsetxattr => (at(cwd, first, no_follow), set),
        libc::SYS_fsetxattr => (descriptor(), set),
        libc::SYS_removexattr => (at(cwd, first, follow), Change::RemoveAttribute(second)),
        libc::SYS_lremovexattr => (at(cwd, first, no_follow), Change::RemoveAttribute(second)),
        libc::SYS_fremovexattr => (descriptor(), Change::RemoveAttribute(second)),
        // Programs then use the older calls, as before Linux 6.13.
        _ => return Err(Errno::ENOSYS),
    };
    Ok((file?.into(), change))
}

/// The other kinds of attribute need capabilities, which a broker may have, but no server.
fn read_name(call: &Call, address: u64) -> nix::Result<CString> {
    let name = call.read_path(address)?.into_os_string().into_vec();
    if !name.starts_with(b"user.") && !name.starts_with(b"system.") {
        return Err(Errno::EOPNOTSUPP);
    }
    CString::new(name).map_err(|_| Errno::EINVAL)
}

#[expect(unsafe_code, reason = "nix has no wrapper for setxattr(2)")]
fn set_attribute(call: &Call, path: &CString, [name, address, len, flags]: [u64; 4]) -> nix::Result<()> {
    let name = read_name(call, name)?;
    if len > VALUE_LEN_MAX as u64 {
        return Err(Errno::E2BIG);
    }
    let mut value = vec![0; len as usize];
    if call.read(address, &mut value)? < value.len() {
        return Err(Errno::EFAULT);
    }
    // SAFETY: both strings are terminated, the value has the given length, and all three outlive the call.
    let result = unsafe {
        libc::setxattr(path.as_ptr(), name.as_ptr(), value.as_ptr().cast(), value.len(), flags as _)
    };
    Errno::result(result).map(drop)
}

#[expect(unsafe_code, reason = "nix has no wrapper for removexattr(2)")]
fn remove_attribute(call: &Call, path: &CString, name: u64) -> nix::Result<()> {
    let name = read_name(call, name)?;
    // SAFETY: both strings are terminated, and outlive the call.
    Errno::result(unsafe { libc::removexattr(path.as_ptr(), name.as_ptr()) }).map(drop)
}
