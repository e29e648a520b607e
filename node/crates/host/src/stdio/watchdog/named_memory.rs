//! Deals with the named shared-memory files that outlast their servers.
//!
//! All programs share that directory, and a node without privileges can't give a server its own. So the node removes a
//! file only with evidence of its owner, and reports the rest.

use super::{NodeMemory, WatchedServer};
use ringway_os::sys::{MemoryFile, System};
use ringway_runtime::MutexExt;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::SystemTime;

/// Removes the files that a sandboxed server was filling when it was killed for memory.
pub(super) fn remove_files_of(killed: &WatchedServer, files: &[MemoryFile], servers: &[Arc<WatchedServer>]) {
    let Some(started) = killed.sandboxed_since else { return };
    let others = servers.iter().filter(|server| server.name != killed.name);
    let held_by_others = Vec::from_iter(others.flat_map(|server| server.memory_files.locked().clone()));

    for file in files.iter().filter(|file| is_own(file, started, &held_by_others)) {
        if let Some(path) = &file.path
            && fs::symlink_metadata(path).is_ok_and(|found| (found.dev(), found.ino()) == file.id)
            && fs::remove_file(path).is_ok()
        {
            let (session, bytes) = (&killed.name, file.size);
            tracing::info!(target: "ringway::child", session, ?path, bytes, "removed a stopped server's shared memory");
        }
    }
}

fn is_own(file: &MemoryFile, started: SystemTime, held_by_others: &[MemoryFile]) -> bool {
    file.is_writable
        && file.created >= Some(started)
        && held_by_others.iter().all(|other| other.id != file.id)
}

/// Warns once for each shortage to which files that no server holds contribute.
#[derive(Default)]
pub(super) struct LeftoverWarning {
    is_given: bool,
}

impl LeftoverWarning {
    pub(super) fn check(&mut self, system: &dyn System, memory: NodeMemory, servers: &[Arc<WatchedServer>]) {
        let Some((dir, total)) = system.named_memory() else { return };
        let files = servers.iter().flat_map(|server| server.memory_files.locked().clone());
        let device = fs::metadata(dir).ok().map(|dir| dir.dev());
        let held = files.filter(|file| Some(file.id.0) == device).map(|file| file.size).sum();
        let used_by_servers = servers.iter().map(|server| server.usage().memory).sum();
        // The directory may also have files of other cgroups.
        let bytes = total.saturating_sub(held).min(memory.used.saturating_sub(used_by_servers));

        let is_due = causes_shortage(bytes, memory);
        if is_due && !self.is_given {
            tracing::warn!(
                bytes,
                "memory is short, and files in {dir} that no server holds open take much of it; remove unused ones"
            );
        }
        self.is_given = is_due;
    }
}

/// Returns whether `bytes` are a tenth of the memory, while less than three tenths are free.
fn causes_shortage(bytes: u64, memory: NodeMemory) -> bool {
    bytes >= memory.limit / 10 && memory.used > memory.limit / 10 * 7
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn server_owns_only_new_files_that_it_alone_writes() {
        let started = SystemTime::now();
        let file = MemoryFile { id: (1, 2), size: 9, path: None, created: Some(started), is_writable: true };
        assert!(is_own(&file, started, &[MemoryFile { id: (1, 3), ..file.clone() }]));
        assert!(!is_own(&file, started, std::slice::from_ref(&file)));
        assert!(!is_own(&file, started + Duration::from_secs(1), &[]));
        assert!(!is_own(&MemoryFile { created: None, ..file.clone() }, started, &[]));
        assert!(!is_own(&MemoryFile { is_writable: false, ..file }, started, &[]));
    }

    #[test]
    fn only_large_leftovers_explain_a_shortage() {
        let explains = |bytes, used| causes_shortage(bytes, NodeMemory { limit: 300, used, source: "" });
        assert!(explains(170, 255) && !explains(170, 200) && !explains(20, 290));
    }
}
