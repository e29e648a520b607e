//! Denies TCP connections to one port.

use landlock::{
    AccessFs, AccessNet, CompatLevel, Compatible, NetPort, Ruleset, RulesetAttr, RulesetCreated,
    RulesetCreatedAttr, RulesetError, path_beneath_rules,
};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use std::io;
use std::sync::{Mutex, PoisonError};

const AF_SMC: u64 = 43;
const IPPROTO_SMC: u64 = 256;

/// Caches the ruleset before this process forks. Errors are ignored here, since the fork hits and reports them.
pub(in super::super) fn prepare(denied: u16) {
    let _ = ruleset(denied);
}

/// Returns a cached ruleset that denies one port. Landlock can only allow, so every other port needs a rule.
pub(super) fn ruleset(denied: u16) -> io::Result<RulesetCreated> {
    static CACHE: Mutex<Option<(u16, RulesetCreated)>> = Mutex::new(None);
    let mut cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, ruleset)) = cache.as_ref().filter(|(port, _)| *port == denied) {
        return ruleset.try_clone();
    }
    let ports = (0..=u16::MAX).filter(|port| *port != denied);
    let rules = ports.map(|port| Ok(NetPort::new(port, AccessNet::ConnectTcp)));
    let ruleset = empty_ruleset().and_then(|ruleset| ruleset.add_rules(rules)).map_err(io::Error::other)?;
    cache.insert((denied, ruleset)).1.try_clone()
}

fn empty_ruleset() -> Result<RulesetCreated, RulesetError> {
    Ruleset::default()
        .set_compatibility(CompatLevel::HardRequirement)
        .handle_access(AccessNet::ConnectTcp)?
        .handle_access(AccessFs::Refer)? // by default, every layer denies moving files between directories
        .create()?
        .add_rules(path_beneath_rules(["/"], AccessFs::Refer))
}

/// Builds a seccomp filter against TCP paths that Landlock does not check on all kernels: MPTCP, SMC, Fast Open, and
/// io_uring, which bypasses seccomp.
pub(super) fn build_seccomp_filter() -> Result<BpfProgram, BackendError> {
    let rule = |argument, operation, value| {
        SeccompRule::new(vec![SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operation, value)?])
    };
    let equals = |argument, value| rule(argument, SeccompCmpOp::Eq, value);
    let flag = libc::MSG_FASTOPEN as u64;
    let fast_open = |argument| rule(argument, SeccompCmpOp::MaskedEq(flag), flag);
    let sockets = vec![equals(0, AF_SMC)?, equals(2, IPPROTO_SMC)?, equals(2, libc::IPPROTO_MPTCP as u64)?];
    let refused = [
        (libc::SYS_socket, sockets),
        (libc::SYS_sendto, vec![fast_open(3)?]),
        (libc::SYS_sendmsg, vec![fast_open(2)?]),
        (libc::SYS_sendmmsg, vec![fast_open(3)?]),
        (libc::SYS_io_uring_setup, Vec::new()),
    ];
    let refused = refused.map(|(call, rules)| (call as _, rules)).into();
    let error = SeccompAction::Errno(libc::EOPNOTSUPP.cast_unsigned());
    SeccompFilter::new(refused, SeccompAction::Allow, error, std::env::consts::ARCH.try_into()?)?.try_into()
}
