//! The sandbox for child processes. It uses Landlock and seccomp, which need no privileges and work in containers.

mod broker;
mod by_name;
mod denials;
mod files;
mod hidden;
mod interception;
mod listener;
mod needs;
mod network;
mod new_paths;
mod operation;
mod shared_memory;
mod system_paths;

pub(super) use network::prepare;

use crate::sys::{Denial, FileBroker, Sandbox, SandboxSupport, SandboxUnavailable};
use broker::Services;
use by_name::NamedFiles;
use denials::DenialCheck;
use hidden::HiddenPaths;
use landlock::{AccessFs, AccessNet, CompatLevel, Compatible, Ruleset, RulesetAttr, RulesetStatus, Scope};
use nix::errno::Errno;
use shared_memory::SharedMemory;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The capabilities that a root child keeps: bits 0 to 7 (files and user ids) except `CAP_DAC_READ_SEARCH`, plus
/// `CAP_NET_BIND_SERVICE`. Others would let it inspect outside processes or send raw packets.
const KEPT_CAPABILITIES: u32 = 0b100_1111_1011;
const CAPABILITY_VERSION_3: u32 = 0x2008_0522;

pub(super) fn check() -> Result<SandboxSupport, SandboxUnavailable> {
    let support = landlock_support()?;
    network::build_seccomp_filter().map_err(|error| SandboxUnavailable::Seccomp(io::Error::other(error)))?;
    Ok(support)
}

/// Only asks for the version of Landlock, so that a lack of descriptors or memory can't pass for an older kernel.
fn landlock_support() -> Result<SandboxSupport, SandboxUnavailable> {
    let strict = || Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    strict().handle_access(AccessFs::ReadFile).map_err(|_| SandboxUnavailable::NoLandlock)?;
    Ok(SandboxSupport {
        denies_ports: strict().handle_access(AccessNet::ConnectTcp).is_ok(),
        allows_moves: strict().handle_access(AccessFs::Refer).is_ok(),
        denies_truncation: strict().handle_access(AccessFs::Truncate).is_ok(),
        has_scopes: strict().scope(Scope::Signal).is_ok(),
        denies_named_sockets: strict().handle_access(AccessFs::ResolveUnix).is_ok(),
    })
}

#[expect(unsafe_code, reason = "the compiler can't check code that runs between fork and exec")]
pub(super) fn confine(
    command: &mut Command,
    sandbox: &Sandbox,
    own: &[PathBuf],
) -> io::Result<Option<FileBroker>> {
    let hidden = HiddenPaths::resolve(sandbox)?;
    new_paths::create(sandbox, &hidden);
    let mut layers =
        vec![files::build_ruleset(&hidden, &[own, &sandbox.own_folders].concat(), &sandbox.readable)?];
    if !sandbox.read_only.is_empty() {
        layers.push(files::build_write_ruleset(sandbox, own)?);
    }

    let support = landlock_support().map_err(io::Error::other)?;
    let mut services = Services::default();
    if let Some(list) = &sandbox.allowed {
        let own = Vec::from_iter(own.iter().filter_map(|dir| hidden::with_real_parent(dir)));
        let mut list = list.clone();
        list.writable.extend(own.iter().cloned().chain(system_paths::writable()));
        layers.push(files::build_list_ruleset(&list)?);
        services.shared_memory = SharedMemory::new(&list);
        services.named_files = NamedFiles::new(sandbox, &list, &hidden);
        services.trace = list.is_traced.then(|| DenialCheck::new(sandbox, list, hidden, own, support));
    }

    if support.denies_ports && sandbox.admin_port != 0 {
        // The large ruleset comes last, because the kernel copies all earlier rules for each layer.
        layers.push(network::ruleset(sandbox.admin_port)?);
    }
    let filter = network::build_seccomp_filter().map_err(io::Error::other)?;
    let enter = move || {
        for layer in layers.drain(..) {
            let status = layer.restrict_self().map_err(|_| Errno::last())?; // also sets no_new_privs
            if status.ruleset == RulesetStatus::NotEnforced {
                return Err(Errno::EOPNOTSUPP.into());
            }
        }
        seccompiler::apply_filter(&filter).map_err(|_| Errno::last())?;
        drop_capabilities()
    };
    // SAFETY: the closure only makes system calls and does not allocate.
    unsafe { command.pre_exec(enter) };
    broker::attach(command, services)
}

pub(super) fn find_denial(sandbox: &Sandbox, real: &Path) -> Option<Denial> {
    let mut list = sandbox.allowed.clone()?;
    list.writable.extend(system_paths::writable());
    let hidden = HiddenPaths::resolve(sandbox).ok()?;
    let own = vec![sandbox.state_dir.canonicalize().ok()?];
    DenialCheck::new(sandbox, list, hidden, own, landlock_support().ok()?).check_path(real)
}

/// Drops all but [`KEPT_CAPABILITIES`]. With no_new_privs, exec does not restore them.
#[expect(unsafe_code, reason = "capget(2) and capset(2) have no safe wrappers")]
fn drop_capabilities() -> io::Result<()> {
    let (mut header, mut sets) = ([CAPABILITY_VERSION_3, 0], [[0_u32; 3]; 2]);
    // SAFETY: the arrays have the layout of version 3: a header, and the low and high halves of three sets.
    Errno::result(unsafe { libc::syscall(libc::SYS_capget, header.as_mut_ptr(), sets.as_mut_ptr()) })?;
    let kept = [sets[0].map(|set| set & KEPT_CAPABILITIES), [0; 3]];
    if kept != sets {
        // SAFETY: the arrays have the layout of version 3, as for `capget`.
        Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), kept.as_ptr()) })?;
    }
    Ok(())
}
