//! Links in `/tmp` that shorten paths in `state_dir`. A sandbox checks the target of a link, so a link reveals nothing.
//!
//! The names are predictable, so another user may have taken one. A link is used only if it belongs to this user and has
//! the right target. In a sticky directory, no other user can replace such a link.

use super::run_dir::{self, digest};
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

pub(super) const LINK_DIRS: [&str; 2] = ["/tmp", "/var/tmp"];
const PREFIX: &str = "rw-";
/// 40 bits suffice, because a collision only leads to the next of the [`LINK_DIRS`].
const DIGEST_LEN: usize = 8;

/// Returns a link that is named after the whole path of `target`.
pub(super) fn link_by_path(target: &Path) -> Option<PathBuf> {
    paths_by_path(target).into_iter().find(|link| ensure(link, target))
}

/// Returns a link that is named after the last component of `target`, and so is the same with every `state_dir`.
pub(super) fn link_by_name(target: &Path) -> Option<PathBuf> {
    let link = path_by_name(target);
    ensure(&link, target).then_some(link)
}

pub(super) fn remove_links_to(target: &Path) {
    for link in paths_by_path(target).into_iter().chain([path_by_name(target)]) {
        if own_target(&link).is_some_and(|found| found == target) {
            let _ = fs::remove_file(link);
        }
    }
}

/// Removes the links in `dir` that have outlasted their targets, as after the removal of a `state_dir`.
pub(super) fn remove_dangling(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if !name.as_encoded_bytes().starts_with(PREFIX.as_bytes()) {
            continue;
        }
        let Some(target) = own_target(&entry.path()) else { continue };
        let is_in_state_dir = target.ends_with(ringway_config::HOMES)
            || target.parent().is_some_and(|dir| dir.ends_with(run_dir::PARENT));
        if is_in_state_dir && matches!(entry.path().try_exists(), Ok(false)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Creates `link` if it is missing, and returns whether it can be trusted to lead to `target`.
pub(super) fn ensure(link: &Path, target: &Path) -> bool {
    match symlink(target, link) {
        Ok(()) => true,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            own_target(link).is_some_and(|found| found == target)
        }
        Err(_) => false,
    }
}

/// Returns `None` unless `link` is a link of this user.
fn own_target(link: &Path) -> Option<PathBuf> {
    let is_own = link.symlink_metadata().ok()?.uid() == nix::unistd::geteuid().as_raw();
    if is_own { fs::read_link(link).ok() } else { None }
}

fn paths_by_path(target: &Path) -> [PathBuf; LINK_DIRS.len()] {
    let name = digest(target.as_os_str().as_encoded_bytes(), DIGEST_LEN);
    LINK_DIRS.map(|dir| Path::new(dir).join(format!("{PREFIX}{name}")))
}

fn path_by_name(target: &Path) -> PathBuf {
    let name = target.file_name().unwrap_or_default();
    Path::new(LINK_DIRS[0]).join(format!("{PREFIX}{}", name.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taken_name_is_neither_used_nor_changed() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let [link, directory] = ["link", "directory"].map(|name| dir.path().join(name));
        fs::create_dir(&directory)?;
        assert!(ensure(&link, "/a".as_ref()) && ensure(&link, "/a".as_ref()));
        assert!(!ensure(&link, "/b".as_ref()) && !ensure(&directory, "/a".as_ref()));
        assert_eq!(fs::read_link(link)?, Path::new("/a"));
        Ok(())
    }

    #[test]
    fn link_of_another_user_is_not_used() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let mut link = dir.path().join("link");
        symlink("/a", &link)?;
        // Only root can give a link away, and any other user finds one of root's.
        if std::os::unix::fs::lchown(&link, Some(12_345), None).is_err() {
            link = "/dev/stdin".into();
        }
        assert_eq!((link.is_symlink(), own_target(&link)), (true, None));
        Ok(())
    }

    #[test]
    fn only_dangling_links_of_ringway_are_removed() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        fs::create_dir_all(dir.path().join("run/used"))?;
        let links = [
            ("rw-1", "run/used", true),
            ("rw-2", "run/gone", false),
            ("rw-3", "homes", false),
            ("rw-5", "downloads/gone", true),
            ("other", "run/gone", true),
        ];
        for (name, target, _) in links {
            symlink(dir.path().join(target), dir.path().join(name))?;
        }

        remove_dangling(dir.path());
        for (name, _, is_kept) in links {
            assert_eq!(dir.path().join(name).is_symlink(), is_kept, "{name}");
        }
        Ok(())
    }
}
