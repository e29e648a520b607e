use super::device::{DiskFile, FileSystem};
use super::pack::{Pack, PackPath, hash};
use super::store::Store;
use crate::decide::survey::{OwnershipClaim, StoredMetadata};
use proptest::prelude::*;
use std::path::Path;
use std::{fs, io};

fn pack_path(path: &Path) -> PackPath {
    PackPath { disk: std::sync::Arc::new(FileSystem::default()), path: path.to_owned() }
}

fn commit(pack: &mut Pack, term: u64) {
    pack.add(&[term as u8; 100]).expect("added");
    let claim = Some(OwnershipClaim::of_holder(term, "a".parse().expect("a name")));
    pack.commit(StoredMetadata { claim, ..StoredMetadata::default() }).expect("committed");
}

/// Returns the file's content after each of two commits.
fn two_commits(path: &Path) -> [Vec<u8>; 2] {
    let mut pack = Pack::create(Some(pack_path(path)), StoredMetadata::default()).expect("a file");
    [1, 2].map(|term| {
        commit(&mut pack, term);
        fs::read(path).expect("a file")
    })
}

/// A file that accepts a limited number of writes.
#[derive(Debug)]
struct FailingFile {
    bytes: Vec<u8>,
    writes_left: usize,
}

impl DiskFile for FailingFile {
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.bytes.read(offset, len)
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.writes_left = self.writes_left.checked_sub(1).ok_or(io::ErrorKind::Other)?;
        self.bytes.write(offset, bytes)
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        DiskFile::truncate(&mut self.bytes, len)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn failed_clear_keeps_the_chunks() {
    let mut pack = Pack::new_temporary(Box::new(FailingFile { bytes: Vec::new(), writes_left: 3 }));
    commit(&mut pack, 1);
    assert!(pack.clear(StoredMetadata::default()).is_err());
    assert_eq!(pack.read(&hash(&[1; 100])).expect("kept"), [1; 100]);
}

#[test]
fn crash_during_commit_leaves_old_or_new_version() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("a.state");
    let [old, new] = two_commits(&path);
    let mut disk = old.clone();
    // Replay the bytes in write order.
    for (step, offset) in (old.len()..new.len()).chain(0..8_192).enumerate() {
        disk.resize(disk.len().max(offset + 1), 0);
        if std::mem::replace(&mut disk[offset], new[offset]) == new[offset] || step % 5 != 0 {
            continue;
        }
        fs::write(&path, &disk).expect("written");
        let mut pack = Pack::load(&pack_path(&path)).expect("an intact header");
        let term = pack.stored().term();
        assert!(term == 2 || !(4_096..8_192).contains(&offset), "the commit was synced");
        assert!(pack.read(&hash(&[term as u8; 100])).is_ok());
        commit(&mut pack, 3);
        assert!(Pack::load(&pack_path(&path)).expect("a file").read(&hash(&[3; 100])).is_ok());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn damaged_pack_never_returns_wrong_data(edits in prop::collection::vec((8_100usize..8_464, any::<u8>()), 1..4), cut in 0usize..300) {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("a.state");
        let [_, mut bytes] = two_commits(&path);
        for (offset, byte) in edits {
            bytes[offset] = byte;
        }
        fs::write(&path, &bytes[..bytes.len() - cut])?;
        let mut pack = Pack::load(&pack_path(&path))?;
        for chunk in [[1; 100], [2; 100]] {
            prop_assert!(pack.read(&hash(&chunk)).ok().is_none_or(|read| read == chunk));
            pack.add(&chunk)?;
            prop_assert_eq!(pack.read(&hash(&chunk))?, chunk);
        }
    }
}

#[test]
fn reads_disk_format_1() {
    let json = r#"{"stored":{"claim":{"term":5,"by":"a"},"head":{"version":{"history":5,"term":5,"seq":2},"label":{"route":"/r",
        "caller":null,"session":[[1,1,1,1,1,1,1,1,1,1,1,1],{"tag":2,"inc":3}],"content":"Folder"},"holders":["a"],"root":null,
        "len":0,"len_max":0,"changes":1,"saved_s":1,"used_s":1,"retention_s":null,
        "origin":{"history":0,"term":0,"seq":0},"is_incomplete":false,"has_strays":false},"has_data":true},"end":8229}"#;
    let json = format!("{json:4048}").into_bytes();
    let header = [&b"ringway state 1\n"[..], &hash(&json), &json].concat();
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("a.state");
    fs::write(&path, [&header[..], &header, &[1, 0, 0, 0], &hash(b"x"), b"x"].concat()).expect("written");
    let mut pack = Pack::load(&pack_path(&path)).expect("format 1");
    assert_eq!((pack.stored().term(), pack.read(&hash(b"x")).ok()), (5, Some(b"x".to_vec())));

    let identity = r#"{"format":1,"cluster":"c","name":"a","former_names":[],"secret":null,
        "roster":{"members":[["b",{"tag":2,"inc":3}]],"ended":[]}}"#;
    fs::create_dir(dir.path().join("store-1")).expect("a directory");
    for (format, is_read) in [(r#""format":1"#, true), (r#""format":2"#, false)] {
        fs::write(dir.path().join("store-1/node.json"), identity.replace(r#""format":1"#, format))
            .expect("written");
        assert_eq!(Store::check(dir.path()).is_ok(), is_read);
    }
}

#[test]
fn reads_the_backup_claim_of_format_1() -> std::io::Result<()> {
    let identity = r#"{"format":1,"cluster":"c","name":"a","former_names":[],"secret":null,
        "roster":{"members":[],"ended":[]},"cut_off":[{"id":1,"backup":2,"has_claimed":true},3]}"#;
    let dir = tempfile::tempdir()?;
    fs::create_dir(dir.path().join("store-1"))?;
    fs::write(dir.path().join("store-1/node.json"), identity)?;
    let store = Store::open(dir.path(), "c", &"a".parse().expect("a name")).expect("a store");
    assert_eq!(
        store.cut_off(),
        Some((proto::wire::ClusterIdentity { id: 1, backup: 2, has_claimed: true }, 3))
    );
    Ok(())
}

#[test]
fn keeps_every_field_of_the_identity_of_0_8_0() -> std::io::Result<()> {
    let mut identity = serde_json::json!({
        "format": 1, "id": 7, "cluster": "c", "name": "a", "former_names": ["z"], "secret": null,
        "roster": {
            "members": [], "ended": [], "expected": ["b"], "addresses": [["b", "127.0.0.1:2"]], "excused": ["c"],
            "former": ["d"], "place": { "address": "127.0.0.1:1", "seeds": ["b:2"] }, "drained": ["e"],
            "interrupted": ["f"], "is_blank": true, "has_lost_peer": true,
        },
        "is_restoring": true, "projects": { "/p/ringway.toml": ["/mcp"] },
    });
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("store-1/node.json");
    fs::create_dir(dir.path().join("store-1"))?;
    fs::write(&path, identity.to_string())?;

    let store = Store::open(dir.path(), "c", &"a".parse().expect("a name")).expect("a store");
    store.save_cut_off(Some((proto::wire::ClusterIdentity { id: 1, backup: 2, has_claimed: true }, 3)))?;
    identity["cut_off"] = serde_json::json!([{ "id": 1, "backup": 2, "has_claimed": true }, 3]);
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&fs::read(path)?)?, identity);
    Ok(())
}

#[test]
fn head_keeps_its_replacement_notices_and_key_derivation() {
    let mut stored = serde_json::json!(proto::wire::StateHead::default());
    stored["replacement_notices"] = serde_json::json!({ "until_s": 1, "told": [2] });
    stored["label"]["key_derivation"] =
        serde_json::json!({ "is_per_caller": true, "counterpart": proto::id::Principal([3; 16]) });
    let head: proto::wire::StateHead = serde_json::from_value(stored.clone()).expect("a head");
    assert_eq!(serde_json::json!(head), stored);
}

#[test]
fn nodes_find_own_stores_in_shared_state_dir() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = |name: &str| {
        let store = Store::open(dir.path(), "cluster", &name.parse().expect("a name")).expect("a store");
        (store.dir().expect("created").to_owned(), store)
    };
    let first = open("old").0;
    let (renamed, store) = open("a");
    assert_eq!((&renamed, store.former_names[0].as_str()), (&first, "old"));
    let second = open("b").0;
    assert!(Store::open(dir.path(), "cluster", &"a".parse().expect("a name")).is_err(), "it is in use");
    drop(store);
    assert_eq!([open("b").0, open("a").0, open("c").0], [second, first, dir.path().join("store-3")]);
}
