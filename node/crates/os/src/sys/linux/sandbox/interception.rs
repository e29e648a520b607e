//! Decides which system calls wait for the broker.
//!
//! A filter sees only a call's registers, and no path. An intercepted call is ten times slower, and fails with `EINTR` if
//! a handler without `SA_RESTART` runs before the broker has received the call. No kernel closes that gap. So each
//! sandbox gets the narrowest selection that serves its route.

use super::modes;
use super::operation::{WRITES, older_forms};
use nix::fcntl::OFlag;
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use std::collections::BTreeMap;

/// Each selection includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Interception {
    /// The opens that have exactly the flags of tmpfile(3).
    NamelessFiles,
    /// Also those with the flags of shm_open(3) or sem_open(3), which mkstemp(3) shares.
    SharedMemory,
    /// The calls that write, create or remove a file.
    Writes,
    /// Also the opens that read a file.
    Files,
    /// All calls that [`decode`](super::operation::decode) knows.
    Everything,
}

/// The flags by which the opens of the C library differ from others.
const TELLING: OFlag = WRITES
    .union(OFlag::O_APPEND)
    .union(OFlag::O_CLOEXEC)
    .union(OFlag::O_EXCL)
    .union(OFlag::O_NOCTTY)
    .union(OFlag::O_NOFOLLOW)
    .union(OFlag::O_PATH)
    .union(OFlag::O_TMPFILE);

/// The calls that one sandbox's broker gets.
#[derive(Clone, Copy)]
pub(super) struct Selection {
    pub(super) files: Option<Interception>,
    pub(super) has_connections: bool,
}

impl Selection {
    pub(super) fn build_filter(self) -> Result<BpfProgram, BackendError> {
        let mut rules = self.files.map(Interception::rules).transpose()?.unwrap_or_default();
        rules.extend(modes::CALLS.iter().map(|call| (*call as _, Vec::new())));
        let forbids_inspection = vec![
            condition(0, SeccompCmpOp::Eq, libc::PR_SET_DUMPABLE as u64)?,
            condition(1, SeccompCmpOp::Eq, 0)?,
        ];
        rules.insert(libc::SYS_prctl as _, vec![SeccompRule::new(forbids_inspection)?]);
        if self.has_connections {
            rules.extend([libc::SYS_connect, libc::SYS_listen].map(|call| (call as _, Vec::new())));
        }

        let arch = std::env::consts::ARCH.try_into()?;
        let mut program: BpfProgram =
            SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::Trace(0), arch)?.try_into()?;

        // The library has no seccomp action that notifies a listener, so the filter is built with `Trace` and patched here.
        for instruction in program.iter_mut().filter(|instruction| instruction.k == libc::SECCOMP_RET_TRACE) {
            instruction.k = libc::SECCOMP_RET_USER_NOTIF;
        }
        Ok(program)
    }
}

impl Interception {
    fn rules(self) -> Result<BTreeMap<i64, Vec<SeccompRule>>, BackendError> {
        let mut rules = BTreeMap::from_iter(self.other_calls().map(|call| (call as _, Vec::new())));
        rules.insert(libc::SYS_openat as _, self.open_rules(2)?);
        #[cfg(target_arch = "x86_64")]
        rules.insert(libc::SYS_open, self.open_rules(1)?); // musl uses it

        if self == Self::Everything {
            // Addresses of these lengths are nearly always IP addresses.
            let is_not = |len: usize| condition(2, SeccompCmpOp::Ne, len as u64);
            let conditions =
                vec![is_not(size_of::<libc::sockaddr_in>())?, is_not(size_of::<libc::sockaddr_in6>())?];
            for call in [libc::SYS_bind, libc::SYS_connect] {
                rules.insert(call as _, vec![SeccompRule::new(conditions.clone())?]);
            }
        }
        Ok(rules)
    }

    /// Returns the calls that are intercepted whatever their arguments are.
    fn other_calls(self) -> impl Iterator<Item = libc::c_long> {
        let mut calls = Vec::new();
        if self >= Self::Writes {
            calls.extend([libc::SYS_linkat, libc::SYS_mkdirat, libc::SYS_openat]);
            calls.extend([libc::SYS_renameat2, libc::SYS_truncate, libc::SYS_unlinkat]);
        }
        if self == Self::Everything {
            calls.extend([libc::SYS_execve, libc::SYS_mknodat, libc::SYS_symlinkat]);
        }
        let older = older_forms([0; 6]).into_iter().filter(|(_, modern, _)| calls.contains(modern));
        Vec::from_iter(older.map(|(call, ..)| call)).into_iter().chain(calls)
    }

    fn open_rules(self, flags_argument: u8) -> Result<Vec<SeccompRule>, BackendError> {
        let rule = |(mask, value): (OFlag, OFlag)| {
            let operation = SeccompCmpOp::MaskedEq(mask.bits() as u64);
            SeccompRule::new(vec![condition(flags_argument, operation, value.bits() as u64)?])
        };
        self.open_flags().into_iter().map(rule).collect()
    }

    /// Returns masks, each with the value that the masked flags of an intercepted open have.
    fn open_flags(self) -> Vec<(OFlag, OFlag)> {
        let mut patterns = vec![(TELLING, OFlag::O_RDWR | OFlag::O_TMPFILE | OFlag::O_EXCL)];
        if self >= Self::SharedMemory {
            let chosen_by_caller = OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_TRUNC;
            patterns.extend([
                (TELLING - chosen_by_caller, OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC),
                // sem_open(3) before glibc 2.39
                (TELLING, OFlag::O_RDWR | OFlag::O_NOFOLLOW),
                (TELLING, OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_EXCL),
            ]);
        }
        if self >= Self::Writes {
            patterns.extend(
                [OFlag::O_WRONLY, OFlag::O_RDWR, OFlag::O_CREAT, OFlag::O_TRUNC].map(|flag| (flag, flag)),
            );
        }
        if self >= Self::Files {
            patterns.push((OFlag::O_PATH | OFlag::O_DIRECTORY, OFlag::empty()));
        }
        if self == Self::Everything {
            patterns.push((OFlag::O_PATH, OFlag::empty()));
        }
        patterns
    }
}

fn condition(argument: u8, operation: SeccompCmpOp, value: u64) -> Result<SeccompCondition, BackendError> {
    SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operation, value)
}

#[cfg(test)]
mod tests {
    use super::Interception::{Everything, Files, SharedMemory, Writes};
    use super::*;

    #[test]
    fn ordinary_opens_need_more_than_the_default() {
        let [create, exclusive, cloexec] = [OFlag::O_CREAT, OFlag::O_EXCL, OFlag::O_CLOEXEC];
        for (user, flags, narrowest) in [
            ("shm_open", OFlag::O_RDWR | create | OFlag::O_NOFOLLOW | cloexec, Some(SharedMemory)),
            ("musl's shm_open", OFlag::O_NOFOLLOW | cloexec | OFlag::O_NONBLOCK, Some(SharedMemory)),
            ("sem_open", OFlag::O_RDWR | create | exclusive, Some(SharedMemory)),
            ("a redirection", OFlag::O_WRONLY | create | OFlag::O_TRUNC, Some(Writes)),
            ("a lock of git", OFlag::O_RDWR | create | exclusive | cloexec, Some(Writes)),
            ("an update", OFlag::O_RDWR, Some(Writes)),
            ("cat", OFlag::O_RDONLY, Some(Files)),
            ("Perl", cloexec, Some(Files)),
            ("grep -r", OFlag::O_NOCTTY | OFlag::O_NOFOLLOW, Some(Files)),
            ("a glob", OFlag::O_DIRECTORY | OFlag::O_NONBLOCK | cloexec, Some(Everything)),
            ("a handle", OFlag::O_PATH | OFlag::O_NOFOLLOW | cloexec, None),
        ] {
            let selects =
                |level: &Interception| level.open_flags().iter().any(|(mask, value)| flags & *mask == *value);
            assert_eq!(
                [SharedMemory, Writes, Files, Everything].into_iter().find(selects),
                narrowest,
                "{user}"
            );
        }
        assert_eq!(SharedMemory.other_calls().count(), 0);
    }
}
