//! The sandbox for child processes. It uses Landlock and seccomp, which need no privileges and work in containers.

mod broker;
mod by_name;
mod capabilities;
mod connections;
mod denials;
mod files;
mod hidden;
mod interception;
mod listener;
mod modes;
mod namespaces;
mod needs;
mod network;
mod new_paths;
mod operation;
mod port_claims;
mod shared_memory;
mod system_paths;

pub(super) use connections::close_ports;

use crate::sys::{AllowList, Denial, FileBroker, Sandbox, SandboxSupport, SandboxUnavailable};
use broker::Services;
use by_name::NamedFiles;
use connections::Connections;
use denials::DenialCheck;
use hidden::HiddenPaths;
use landlock::{AccessFs, AccessNet, CompatLevel, Compatible, Ruleset, RulesetAttr, RulesetStatus, Scope};
use modes::FileModes;
use nix::errno::Errno;
use shared_memory::SharedMemory;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

pub(super) fn check() -> Result<SandboxSupport, SandboxUnavailable> {
    let support = support()?;
    network::build_seccomp_filter().map_err(|error| SandboxUnavailable::Seccomp(io::Error::other(error)))?;
    Ok(support)
}

/// Only asks for the version of Landlock, so that a lack of descriptors or memory can't pass for an older kernel.
///
/// The trials run once, at the start of a node and of its guardian, whose forks inherit the results.
fn support() -> Result<SandboxSupport, SandboxUnavailable> {
    static TRIALS: OnceLock<[bool; 3]> = OnceLock::new();
    let strict = || Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    strict().handle_access(AccessFs::ReadFile).map_err(|_| SandboxUnavailable::NoLandlock)?;
    let [has_broker, can_duplicate, has_namespaces] = *TRIALS
        .get_or_init(|| [listener::is_available(), listener::can_duplicate(), namespaces::are_available()]);
    Ok(SandboxSupport {
        has_broker,
        brokers_connections: has_broker && can_duplicate,
        has_namespaces,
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
    let support = support().map_err(io::Error::other)?;
    if sandbox.allowed.is_some() && support.has_namespaces {
        namespaces::enter()?;
    }

    let hidden = HiddenPaths::resolve(sandbox)?;
    new_paths::create(sandbox, &hidden);
    let mut layers =
        vec![files::build_ruleset(&hidden, &[own, &sandbox.own_folders].concat(), &sandbox.readable)?];
    if !sandbox.read_only.is_empty() {
        layers.push(files::build_write_ruleset(sandbox, own)?);
    }

    let mut services = None;
    if let Some(list) = &sandbox.allowed {
        let own = Vec::from_iter(own.iter().filter_map(|dir| hidden::with_real_parent(dir)));
        let mut list = list.clone();
        list.writable.extend(own.iter().cloned().chain(system_paths::writable()));
        layers.push(files::build_list_ruleset(&list)?);
        if support.has_broker {
            services = Some(build_services(sandbox, list, hidden, own, support)?);
        }
    }

    let is_brokered = services.as_ref().is_some_and(|services| services.connections.is_some());
    let unguarded = &sandbox.ports.unguarded;
    if support.denies_ports && is_brokered {
        layers.push(network::ruleset(std::iter::empty())?);
    } else if support.denies_ports && !unguarded.is_empty() {
        // The large ruleset comes last, because the kernel copies all earlier rules for each layer.
        layers.push(network::ruleset((0..=u16::MAX).filter(|port| !unguarded.contains(port)))?);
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
        capabilities::retain(capabilities::OF_CHILD)
    };
    // SAFETY: the closure only makes system calls and does not allocate.
    unsafe { command.pre_exec(enter) };
    match services {
        Some(services) => broker::attach(command, services).map(Some),
        None => Ok(sandbox.allowed.is_some().then(broker::absent)),
    }
}

/// `list` includes the `own` directories and the system's paths.
fn build_services(
    sandbox: &Sandbox,
    list: AllowList,
    hidden: HiddenPaths,
    own: Vec<PathBuf>,
    support: SandboxSupport,
) -> io::Result<Services> {
    let named_files = NamedFiles::new(sandbox, &list, &hidden);
    let mut granted = Vec::from_iter(sandbox.allowed.iter().flat_map(|list| list.writable.iter().cloned()));
    granted.extend_from_slice(named_files.as_ref().map_or(&[], NamedFiles::paths));
    // Programs set the mode of their terminal. Without namespaces, any terminal is open to them anyway.
    granted.push(namespaces::TERMINALS.into());

    let connections =
        support.brokers_connections.then(|| Connections::new(&sandbox.state_dir, &sandbox.ports));
    Ok(Services {
        modes: FileModes::new(sandbox, own.clone(), granted, hidden.clone()),
        connections: connections.transpose()?,
        shared_memory: SharedMemory::new(&list),
        named_files,
        trace: list.is_traced.then(|| DenialCheck::new(sandbox, list, hidden, own, support)),
    })
}

pub(super) fn find_denial(sandbox: &Sandbox, real: &Path) -> Option<Denial> {
    let mut list = sandbox.allowed.clone()?;
    list.writable.extend(system_paths::writable());
    let hidden = HiddenPaths::resolve(sandbox).ok()?;
    let own = vec![sandbox.state_dir.canonicalize().ok()?];
    DenialCheck::new(sandbox, list, hidden, own, support().ok()?).check_path(real)
}
