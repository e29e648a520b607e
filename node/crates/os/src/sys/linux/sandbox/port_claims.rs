//! Records whose each local TCP listener is, for all processes that share a `state_dir`.
//!
//! A *claim* is a read lock on one byte of an empty file. The kernel ends it with its process, so a crash leaves none
//! behind. Each port has a range of bytes, which makes one call enough to see that nobody has a claim to the port.

use nix::fcntl::{FcntlArg, fcntl};
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const FILE: &str = "ports.lock";
/// The bytes of one port: its guard, the node's claim, and one for each 32-bit inode of a socket.
const PORT_LEN: i64 = 1 << 33;
/// The bytes from here on name a socket together with its user.
const OWNED_START: i64 = 1 << 62;

#[derive(Clone, Copy)]
pub(super) enum Claim {
    /// A node keeps all servers from this port.
    Closed(u16),
    /// A sandbox listens on this port, with the socket of this inode.
    Listener(u16, u32),
    /// That sandbox belongs to this user.
    Owner(u64, u32),
}

impl Claim {
    fn offset(self) -> i64 {
        match self {
            Self::Closed(port) => guard_offset(port) + 1,
            Self::Listener(port, inode) => guard_offset(port) + 2 + i64::from(inode),
            Self::Owner(user, inode) => OWNED_START | ((user >> 2) ^ u64::from(inode)).cast_signed(),
        }
    }
}

fn guard_offset(port: u16) -> i64 {
    i64::from(port) * PORT_LEN
}

/// An open file of claims. Dropping it ends its locks. It sees the claims of all other instances, but not its own.
pub(super) struct Claims(File);

impl Claims {
    pub(super) fn path(state_dir: &Path) -> io::Result<PathBuf> {
        DirBuilder::new().recursive(true).mode(0o700).create(state_dir)?;
        Ok(state_dir.join(FILE))
    }

    pub(super) fn open(path: &Path) -> io::Result<Self> {
        File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path).map(Self)
    }

    pub(super) fn add(&self, claim: Claim) -> nix::Result<()> {
        self.set(libc::F_RDLCK, claim.offset())
    }

    pub(super) fn remove(&self, claim: Claim) -> nix::Result<()> {
        self.set(libc::F_UNLCK, claim.offset())
    }

    pub(super) fn contains(&self, claim: Claim) -> nix::Result<bool> {
        self.is_locked(claim.offset(), 1)
    }

    pub(super) fn has_any_for(&self, port: u16) -> nix::Result<bool> {
        self.is_locked(guard_offset(port) + 1, PORT_LEN - 1)
    }

    /// Keeps new listeners from the port, so that a connection reaches the listener that was checked.
    pub(super) fn guard_connection(&self, port: u16) -> nix::Result<()> {
        self.set(libc::F_RDLCK, guard_offset(port))
    }

    /// Waits for the connections to the port that have been checked, and keeps new ones and other new listeners out.
    pub(super) fn guard_listener(&self, port: u16) -> nix::Result<()> {
        self.set(libc::F_WRLCK, guard_offset(port))
    }

    fn set(&self, kind: libc::c_int, offset: i64) -> nix::Result<()> {
        fcntl(&self.0, FcntlArg::F_OFD_SETLKW(&range(kind, offset, 1))).map(drop)
    }

    fn is_locked(&self, offset: i64, len: i64) -> nix::Result<bool> {
        let mut lock = range(libc::F_WRLCK, offset, len);
        fcntl(&self.0, FcntlArg::F_OFD_GETLK(&mut lock))?;
        Ok(libc::c_int::from(lock.l_type) != libc::F_UNLCK)
    }
}

fn range(kind: libc::c_int, l_start: i64, l_len: i64) -> libc::flock {
    libc::flock { l_type: kind as _, l_whence: libc::SEEK_SET as _, l_start, l_len, l_pid: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_covers_only_its_socket() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = Claims::path(dir.path())?;
        let (holder, other) = (Claims::open(&path)?, Claims::open(&path)?);
        holder.add(Claim::Listener(80, u32::MAX))?;
        holder.add(Claim::Owner(u64::MAX, 7))?;
        holder.guard_connection(81)?;

        assert!(other.has_any_for(80)? && other.contains(Claim::Owner(u64::MAX, 7))?);
        assert!(!other.has_any_for(79)? && !other.has_any_for(81)?);
        for claim in [Claim::Closed(80), Claim::Listener(80, 1), Claim::Owner(1 << 40, 7)] {
            assert!(!other.contains(claim)?);
        }
        holder.remove(Claim::Listener(80, u32::MAX))?;
        assert!(!other.has_any_for(80)?);
        Ok(())
    }
}
