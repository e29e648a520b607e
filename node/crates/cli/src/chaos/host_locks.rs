//! Finds saved locks that name this host.
//!
//! A program ignores a stale lock of its own host, but not of another host. The test's nodes share one host name, so
//! no fault would reveal such a lock.

use crate::local::LocalCluster;
use ringway_admin_api::State;
use ringway_config::{ExcludedFiles, Route};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// A lock holds little more than a host, a user and a process id.
const LOCK_LEN_MAX: u64 = 1_024;

/// A route's path, and the path of a lock in its state folder.
pub(super) type HostLock = (String, PathBuf);

/// Searches the folders of the running servers.
pub(super) fn find(cluster: &LocalCluster, states: &[(&Route, State)]) -> anyhow::Result<BTreeSet<HostLock>> {
    let mut locks = BTreeSet::new();
    let host = nix::unistd::gethostname()?;
    for (route, state) in states {
        let Some(command) = route.command() else { continue };
        let folder = cluster.state_dir().join("folders").join(&state.id);
        let found = search(&folder, &command.excluded_files, &host.to_string_lossy());
        locks.extend(found.into_iter().map(|path| (route.path.clone(), path)));
    }
    Ok(locks)
}

fn search(folder: &Path, excluded: &ExcludedFiles, host: &str) -> BTreeSet<PathBuf> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![PathBuf::new()]);
    while let Some(dir) = pending.pop() {
        // The server may delete files meanwhile.
        for entry in fs::read_dir(folder.join(&dir)).into_iter().flatten().flatten() {
            let path = dir.join(entry.file_name());
            if excluded.matches(path.as_os_str().as_bytes()) {
                continue;
            }
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                pending.push(path);
            } else if lock_text(&entry, &path).is_some_and(|text| contains_word(&text, host)) {
                found.insert(path);
            }
        }
    }
    found
}

/// Returns the content of a link that leads nowhere, or of a short file whose name or directory suggests a lock.
fn lock_text(entry: &fs::DirEntry, relative: &Path) -> Option<String> {
    let (path, metadata) = (entry.path(), entry.metadata().ok()?);
    if metadata.is_symlink() && !path.exists() {
        return Some(fs::read_link(path).ok()?.to_string_lossy().into_owned());
    }
    let name = relative.to_string_lossy().to_lowercase();
    let is_lock = ["lock", "lockfile", "lck", "pid", "pidfile"].iter().any(|word| contains_word(&name, word));
    (is_lock && metadata.is_file() && metadata.len() <= LOCK_LEN_MAX)
        .then(|| fs::read_to_string(path).ok())?
}

fn contains_word(text: &str, word: &str) -> bool {
    text.match_indices(word).any(|(start, _)| {
        !text[..start].ends_with(char::is_alphanumeric)
            && !text[start + word.len()..].starts_with(char::is_alphanumeric)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_only_whole_words() {
        assert!(contains_word("web-1-4711", "web-1") && contains_word("ann@web-1", "web-1"));
        assert!(!contains_word("web-10", "web-1") && !contains_word("clock.txt", "lock"));
    }
}
