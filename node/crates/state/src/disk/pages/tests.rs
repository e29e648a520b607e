use super::*;
use crate::disk::chunks::{CompleteVersion, parse_hashes, write_manifest};
use crate::disk::manifest::{Extent, FileKind, FileTime};
use crate::disk::pack::{Pack, hash};
use proptest::prelude::*;
use std::collections::BTreeMap;

fn entry(path: &str, kind: FileKind) -> Arc<FileEntry> {
    Arc::new(FileEntry { path: path.into(), mode: 7, modified: FileTime { seconds: 1, nanos: 2 }, kind })
}

fn link(number: u32, target: u8) -> Arc<FileEntry> {
    entry(&number.to_string(), FileKind::Symlink(vec![target]))
}

fn new_pack() -> Pack {
    Pack::new_temporary(Box::new(Vec::new()))
}

fn parts(pack: &mut Pack, manifest: &Manifest) -> Vec<Vec<u8>> {
    let root = write_manifest(pack, manifest.clone()).expect("written").root;
    let list = pack.read(&root).expect("a root");
    parse_hashes(&list).iter().map(|hash| pack.read(hash).expect("a part")).collect()
}

fn load(pack: &mut Pack, parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Option<Manifest> {
    let list: Vec<_> = parts.into_iter().flat_map(|part| pack.add(part.as_ref()).expect("added")).collect();
    let root = pack.add(&list).expect("added");
    Some(CompleteVersion::load(pack, root).ok()?.manifest.clone())
}

#[test]
fn format_1_is_unchanged() {
    let pack = &mut new_pack();
    let data = pack.add(b"123456").expect("added");
    let extents = [Extent::new(5, None), Extent::new(6, Some(data))];
    let files = [
        entry("d", FileKind::Directory),
        entry("f", FileKind::File(extents.into())),
        entry("s", FileKind::Symlink(b"/".into())),
        entry("h", FileKind::HardLink(b"f".into())),
    ];
    let manifest = Manifest { files: files.into(), text: Some("t".into()), record: Some([8].into()) };
    let stored = [
        &b"\x04\x01d\x07\x02\x04\x00\x01f\x07\x02\x04\x01\x02\x05\x00\x06\x01"[..],
        &data,
        b"\x01s\x07\x02\x04\x02\x01/\x01h\x07\x02\x04\x03\x01f\x01\x01t\x01\x01\x08",
    ]
    .concat();
    assert_eq!(parts(pack, &manifest).concat(), stored);
    for len in 1..stored.len() {
        assert_eq!(load(pack, stored.chunks(len)).as_ref(), Some(&manifest), "chunks of {len}");
        assert_eq!(load(pack, [&stored[..len]]), None, "truncated to {len}");
    }
    for (offset, flip) in (0..stored.len()).flat_map(|offset| (1..=255).map(move |flip| (offset, flip))) {
        let mut bytes = stored.clone();
        bytes[offset] ^= flip;
        assert_ne!(load(pack, [bytes]).as_ref(), Some(&manifest), "{flip} at {offset}");
    }
}

#[test]
fn rejects_paths_that_escape_folder() {
    for path in ["/a", "../a", "a/../../b", ""] {
        for entry in [entry(path, FileKind::Directory), entry("a", FileKind::HardLink(path.into()))] {
            let manifest = Manifest { files: [entry].into(), ..Manifest::default() };
            assert_eq!(load(&mut new_pack(), parts(&mut new_pack(), &manifest)), None, "{path}");
        }
    }
}

#[test]
fn one_change_encodes_and_reads_three_pages() {
    let mut files: Vec<_> = (0..20_000).map(|number| link(number, 0)).collect();
    let manifest = |files: &[_]| Manifest { files: files.into(), ..Manifest::default() };
    let former = encode(&manifest(&files), &[], |bytes| Ok(vec![hash(bytes)])).expect("encoded");
    files[9_000] = link(9_000, 1);
    let mut written = BTreeMap::new();
    let store = |bytes: &[u8]| {
        written.insert(hash(bytes), bytes.to_vec());
        Ok(vec![hash(bytes)])
    };
    let pages = encode(&manifest(&files), &former, store).expect("encoded");
    let parts: Vec<_> = pages.iter().map(|page| page.parts[0]).collect();
    assert_eq!(written.len(), 3);
    let (pages, _) = decode(&read_segments(&parts, &former, |hash| Ok(written[hash].clone())).expect("read"))
        .expect("valid");
    assert!(pages.iter().flat_map(|page| &page.entries).eq(&files));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn reused_pages_equal_a_fresh_encoding(
        edits in prop::collection::vec((0..900_u32, 1..300_u32, prop::option::of(0..2_u8), prop::option::of(8..99_usize)), 1..8),
    ) {
        let mut files: BTreeMap<_, _> = (0..800).map(|number| (number, link(number, 0))).collect();
        let (owner, standby) = (&mut new_pack(), &mut new_pack());
        for (first, len, target, recut) in edits {
            for number in first..first + len {
                files.remove(&number);
                files.extend(target.map(|target| (number, link(number, target))));
            }
            let manifest = Manifest { files: files.values().cloned().collect(), ..Manifest::default() };
            let written = parts(owner, &manifest);
            prop_assert_eq!(written.concat(), parts(&mut new_pack(), &manifest).concat());
            prop_assert_eq!(load(standby, &written), Some(manifest.clone()));
            if let Some(len) = recut {
                prop_assert_eq!(load(owner, written.concat().chunks(len)), Some(manifest));
            }
        }
    }
}
