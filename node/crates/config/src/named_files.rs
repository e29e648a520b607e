//! Decides how a sandbox allows the writable paths that are files, or that don't exist yet.
//!
//! The kernel's rules apply to existing inodes. They cost nothing, so a path is created before the start unless that
//! could change what the server does. Only the other files are served [by name](AllowList::by_name).

use super::sandbox::hidden_path_below;
use nix::unistd::{AccessFlags, access};
use ringway_os::sys::{AllowList, Sandbox};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

pub(super) const DATABASES: [&str; 4] = ["db", "duckdb", "sqlite", "sqlite3"];
/// The extensions of files that mean the same whether they are empty or missing. An empty JSON file is malformed.
const LINE_FILES: [&str; 6] = ["jsonl", "log", "md", "ndjson", "out", "txt"];

/// `directories` are the paths that the operator has ended with a slash.
pub(super) fn classify_files(list: &mut AllowList, directories: &[PathBuf], sandbox: &Sandbox) {
    for path in list.writable.iter().filter(|path| !directories.contains(path)) {
        let is_missing = !path.exists();
        if is_missing && has_extension(path, &LINE_FILES) {
            list.empty_files.insert(path.clone());
            continue;
        }

        let Some(dir) = path.ancestors().skip(1).find(|dir| dir.exists()) else { continue };
        let needs_directory =
            if is_missing { path.extension().is_some() } else { path.is_file() && is_database(path) };
        let is_dir_allowed = list.writable.iter().any(|tree| dir.starts_with(tree))
            && hidden_path_below(sandbox, dir).is_none();
        if needs_directory && !is_dir_allowed && access(dir, AccessFlags::W_OK).is_ok() {
            list.by_name.insert(path.clone());
        }
    }
}

fn is_database(file: &Path) -> bool {
    let mut start = [0; 12];
    has_extension(file, &DATABASES)
        || (File::open(file).and_then(|mut file| file.read_exact(&mut start)).is_ok()
            && (start.starts_with(b"SQLite ") || start.ends_with(b"DUCK")))
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    extensions.iter().any(|extension| path.extension() == Some(extension.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_files_that_need_their_directory_are_served_by_name() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        for (file, text) in [
            ("a.toml", ""),
            ("a.db", ""),
            ("store", "SQLite format 3\0"),
            ("data/own/a.db", ""),
            ("data/node/a.db", ""),
        ] {
            fs::create_dir_all(dir.path().join(file).with_file_name(""))?;
            fs::write(dir.path().join(file), text)?;
        }

        for (name, expected) in [
            ("a.toml", false),
            ("a.db", true),
            ("store", true),
            ("data/own/a.db", false),
            ("data/node/a.db", true),
            ("new/dir", false),
            ("new.d", false),
            ("new.json", true),
            ("new.log", false),
        ] {
            let writable = [dir.path().join(name), dir.path().join("data")].into();
            let mut list = AllowList { writable, ..AllowList::default() };
            let files = [dir.path().join("data/node/node.toml")].into();
            classify_files(&mut list, &[dir.path().join("new.d")], &Sandbox { files, ..Sandbox::default() });
            assert_eq!(!list.by_name.is_empty(), expected, "{name}");
        }
        Ok(())
    }
}
