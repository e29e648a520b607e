//! Everything that differs between operating systems.
//!
//! [`System`] has a Linux implementation and a portable one, which needs only POSIX. Both are compiled on Linux, where
//! `RINGWAY_SYSTEM=portable` selects the second.

#[cfg(target_os = "linux")]
mod linux;
pub mod open_files;
mod portable;
mod priority;
mod reap;
mod sandbox;
mod system;
mod usage;

#[cfg(target_os = "linux")]
pub use linux::Linux;
pub use portable::Portable;
pub use priority::lower_priority;
pub use reap::reap;
pub use sandbox::{
    Access, AllowList, BrokerEvent, Denial, DenialCause, FileBroker, LocalPorts, PROJECT_FILES, Sandbox,
    SandboxSupport, SandboxUnavailable, real_path, system_trees,
};
pub use system::{Activity, Clock, Descendants, FileWatcher, System, WatchId, WatchKind};
pub use usage::{
    MemoryFile, MemoryReading, MemorySource, MemorySpace, PidSpace, ProcessSample, ThreadSample,
};

use std::sync::LazyLock;

/// The environment variable that selects an implementation by its [name](System::name).
pub const SYSTEM_ENV_VAR: &str = "RINGWAY_SYSTEM";

/// The implementations in this build. The first is the default.
const AVAILABLE: &[&dyn System] = &[
    #[cfg(target_os = "linux")]
    &Linux,
    &Portable,
];

/// [`SYSTEM_ENV_VAR`] names no implementation of this build.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{SYSTEM_ENV_VAR} is {name:?}; expected {}", .available.join(" or "))]
pub struct UnknownSystem {
    name: String,
    available: Vec<&'static str>,
}

/// The implementation that this process uses.
pub fn current() -> &'static dyn System {
    static CURRENT: LazyLock<&dyn System> = LazyLock::new(|| from_env().expect("checked at startup"));
    *CURRENT
}

/// The implementation that [`SYSTEM_ENV_VAR`] selects.
pub fn from_env() -> Result<&'static dyn System, UnknownSystem> {
    by_name(std::env::var_os(SYSTEM_ENV_VAR).unwrap_or_default().to_string_lossy().trim())
}

fn by_name(name: &str) -> Result<&'static dyn System, UnknownSystem> {
    AVAILABLE.iter().copied().find(|system| name.is_empty() || system.name() == name).ok_or_else(|| {
        let available = AVAILABLE.iter().map(|system| system.name()).collect();
        UnknownSystem { name: name.to_owned(), available }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_implementation_by_name() {
        let default = if cfg!(target_os = "linux") { "linux" } else { "portable" };
        assert_eq!(by_name("").map(System::name), Ok(default));
        assert_eq!(by_name("portable").map(System::name), Ok("portable"));
        let error = by_name("posix").expect_err("an unknown name").to_string();
        assert!(error.starts_with("RINGWAY_SYSTEM is \"posix\"") && error.ends_with("portable"), "{error}");
    }
}
