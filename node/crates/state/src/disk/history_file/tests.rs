//! Pins the format of history files. `format-1.txt` holds a file that 0.4.0 wrote for the demo's counter, and must never
//! change. Its lines are the header's JSON, and then each chunk: a segment as JSON, and any other in hexadecimal.

use super::*;
use crate::disk::device::FileSystem;
use crate::disk::pack::hash;
use std::fs;

/// Returns the released file and its chunks.
fn released_file() -> (Vec<u8>, Vec<Vec<u8>>) {
    let mut lines = include_str!("format-1.txt").lines();
    let json = format!("{:4048}", lines.next().expect("a header")).into_bytes();
    let mut file = [&b"ringway state 1\n"[..], &hash(&json), &json].concat().repeat(2);
    let chunks: Vec<_> = lines.map(parse_chunk).collect();
    for chunk in &chunks {
        file.extend([&(chunk.len() as u32).to_le_bytes()[..], &hash(chunk), chunk].concat());
    }
    (file, chunks)
}

fn parse_chunk(line: &str) -> Vec<u8> {
    if line.starts_with('{') {
        return line.into();
    }
    line.split(' ').map(|byte| u8::from_str_radix(byte, 16).expect("hexadecimal")).collect()
}

fn load(bytes: &[u8], dir: &tempfile::TempDir) -> (Pack, PackPath) {
    let path = PackPath { disk: Arc::new(FileSystem::default()), path: dir.path().join("history") };
    fs::write(&path.path, bytes).expect("written");
    (Pack::load(&path).expect("format 1"), path)
}

#[test]
fn reads_format_1() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut pack, _) = load(&released_file().0, &dir);
    let VersionList { mut versions, is_damaged } = read_list(&mut pack).expect("a list");
    assert!(!is_damaged);

    versions.sort_by_key(|version| version.saved_ms);
    let mut found = Vec::new();
    for version in versions {
        let content = CompleteVersion::load(&mut pack, version.root).expect("a complete version");
        found.push((content.manifest.text.as_deref().unwrap_or_default().to_owned(), version.is_replaced));
    }
    let expected = [(1, false), (2, false), (3, true)];
    assert_eq!(found, expected.map(|(count, is_replaced)| (format!(r#"{{"count":{count}}}"#), is_replaced)));
}

#[test]
fn writes_format_1() {
    let dir = tempfile::tempdir().expect("a directory");
    let (golden, chunks) = released_file();
    let (released, path) = load(&golden, &dir);
    let Summary { timeline, thinned_len, .. } = *released.history().expect("a summary");
    fs::remove_file(&path.path).expect("removed");

    let mut pack = Pack::new_staged(Some(path.clone()), Default::default());
    let mut summary = Summary::new(timeline, thinned_len);
    for chunk in chunks {
        if let Ok(Segment { versions, .. }) = serde_json::from_slice(&chunk) {
            summary.add_segment(&mut pack, versions).expect("added");
            pack.commit_history(summary.clone(), None).expect("committed");
        } else {
            pack.add(&chunk).expect("added");
        }
    }
    let written = fs::read(&path.path).expect("a file");
    assert_eq!(written.escape_ascii().to_string(), golden.escape_ascii().to_string());
    assert_eq!(HISTORY_SUFFIX, ".history.tmp");
}
