//! The kernel's rules for TCP connections.

use landlock::{
    AccessFs, AccessNet, CompatLevel, Compatible, NetPort, Ruleset, RulesetAttr, RulesetCreated,
    RulesetCreatedAttr, RulesetError, path_beneath_rules,
};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use std::io;

const AF_SMC: u64 = 43;
const IPPROTO_SMC: u64 = 256;

/// Returns a ruleset that allows only these ports, on any host.
pub(super) fn ruleset(allowed: impl Iterator<Item = u16>) -> io::Result<RulesetCreated> {
    let rules = allowed.map(|port| Ok(NetPort::new(port, AccessNet::ConnectTcp)));
    empty_ruleset().and_then(|ruleset| ruleset.add_rules(rules)).map_err(io::Error::other)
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
    // With this option, a socket connects only at its first write, long after the broker's check.
    let is = |argument, value: libc::c_int| {
        SeccompCondition::new(argument, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, value as u64)
    };
    let defers_connection =
        SeccompRule::new(vec![is(1, libc::IPPROTO_TCP)?, is(2, libc::TCP_FASTOPEN_CONNECT)?])?;
    let refused = [
        (libc::SYS_setsockopt, vec![defers_connection]),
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
