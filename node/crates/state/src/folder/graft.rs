//! Puts one file or directory of an earlier version into the current version.

use super::walk::ENTRY_OVERHEAD;
use crate::disk::manifest::{FileEntry, FileKind};
use ringway_config::SAVED_HOME;
use std::sync::Arc;

type Files = [Arc<FileEntry>];

/// SQLite and DuckDB keep a part of a database in files with these suffixes, which fit only that version of it.
const JOURNALS: [&[u8]; 4] = [b"-journal", b"-shm", b"-wal", b".wal"];

/// Returns the path of the entry that an operator means: one in the state folder, or else in the saved home.
pub(crate) fn find(files: &Files, written: &str) -> Option<Vec<u8>> {
    let written = written.trim_end_matches('/').trim_start_matches("./");
    let in_home = format!("{SAVED_HOME}/{}", written.strip_prefix("~/").unwrap_or(written));
    let exists = |path: &&str| files.iter().any(|entry| entry.path == path.as_bytes());
    [written, &in_home].into_iter().find(exists).map(Vec::from)
}

/// Returns `current` with the tree at `path` and its journals as in `earlier`. `None` if a directory above that path is now a file.
pub(crate) fn graft(current: &Files, earlier: &Files, path: &[u8]) -> Option<Vec<Arc<FileEntry>>> {
    let goes_back = |entry: &[u8]| {
        is_within(entry, path) || entry.strip_prefix(path).is_some_and(|suffix| JOURNALS.contains(&suffix))
    };
    let kept = part(current, |entry| !goes_back(entry));
    let restored = part(earlier, goes_back);
    let mut files = [kept, restored].concat();

    for parent in earlier.iter().filter(|entry| entry.path != path && is_within(path, &entry.path)) {
        match current.iter().find(|entry| entry.path == parent.path) {
            None => files.push(parent.clone()),
            Some(entry) if entry.kind == FileKind::Directory => {}
            Some(_) => return None,
        }
    }
    let is_slash = |byte: &u8| *byte == b'/';
    files.sort_by(|one, other| one.path.split(is_slash).cmp(other.path.split(is_slash)));
    Some(files)
}

/// Returns the size that a scan would find.
pub(crate) fn counted_len(files: &Files) -> u64 {
    let content_len = |entry: &FileEntry| match &entry.kind {
        FileKind::File(extents) => {
            extents.iter().filter(|extent| extent.chunk.is_some()).map(|extent| extent.len).sum()
        }
        FileKind::Directory | FileKind::Symlink(_) | FileKind::HardLink(_) => 0,
    };
    files.iter().map(|entry| ENTRY_OVERHEAD + content_len(entry)).sum()
}

/// Selects entries by their path. A hard link to an entry that is left out becomes a file.
fn part(files: &Files, is_selected: impl Fn(&[u8]) -> bool) -> Vec<Arc<FileEntry>> {
    let detach = |entry: &Arc<FileEntry>| {
        let FileKind::HardLink(target) = &entry.kind else { return None };
        let original = files.iter().find(|other| other.path == *target && !is_selected(target))?;
        Some(Arc::new(FileEntry { path: entry.path.clone(), ..(**original).clone() }))
    };
    let selected = files.iter().filter(|entry| is_selected(&entry.path));
    selected.map(|entry| detach(entry).unwrap_or_else(|| entry.clone())).collect()
}

fn is_within(path: &[u8], tree: &[u8]) -> bool {
    path.strip_prefix(tree).is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::manifest::FileTime;

    /// Each word is `directory/`, `file` or `link=file`. The mode tells the versions apart.
    fn version(mode: u32, words: &str) -> Vec<Arc<FileEntry>> {
        let entry = |word: &str| {
            let (path, kind) = match (word.strip_suffix('/'), word.split_once('=')) {
                (Some(path), _) => (path, FileKind::Directory),
                (_, Some((path, target))) => (path, FileKind::HardLink(target.into())),
                (None, None) => (word, FileKind::File([].into())),
            };
            Arc::new(FileEntry { path: path.into(), mode, modified: FileTime { seconds: 0, nanos: 0 }, kind })
        };
        words.split(' ').map(entry).collect()
    }

    #[test]
    fn only_the_named_tree_goes_back() {
        for (current, earlier, path, expected) in [
            ("a ab c", "a ab b", "a", Some("a1 ab2 c2")),
            ("d.txt", "d/ d/a d/b", "d/b", Some("d1 d/b1 d.txt2")),
            ("d/ d/new e", "d/ d/a", "d", Some("d1 d/a1 e2")),
            ("a a-shm a-wall", "a a-wal", "a", Some("a1 a-wal1 a-wall2")),
            ("a b=a", "a", "a", Some("a1 b2")),
            ("c", "a b=a", "b", Some("b1 c2")),
            ("d", "d/ d/a", "d/a", None),
        ] {
            let files = graft(&version(2, current), &version(1, earlier), path.as_bytes());
            assert!(files.iter().flatten().all(|entry| !matches!(entry.kind, FileKind::HardLink(_))));
            let word =
                |entry: &Arc<FileEntry>| format!("{}{}", String::from_utf8_lossy(&entry.path), entry.mode);
            let words = files.map(|files| Vec::from_iter(files.iter().map(word)).join(" "));
            assert_eq!(words.as_deref(), expected, "{current}");
        }
    }

    #[test]
    fn path_may_be_relative_to_the_home() {
        let files = version(1, ".home/ .home/a .home/b b");
        for (written, expected) in [("a", ".home/a"), ("~/b", ".home/b"), ("./b", "b"), (".home/", ".home")] {
            assert_eq!(find(&files, written), Some(expected.into()), "{written}");
        }
        assert_eq!(find(&files, "c"), None);
    }
}
