//! Imports and exports, against the size limits.

use super::noise;
use crate::test_util::{Cluster, ROUTE, file, id};
use crate::{Result, StateError, operations};
use ringway_config::StatePolicy;
use std::fs;
use std::io::{self, Cursor, Read};

const LIMIT: u64 = 100_000;

async fn limited_cluster(names: &str) -> Cluster {
    let cluster = Cluster::new(names);
    cluster.write('a', "before").await;
    cluster.node('a').set_policy(ROUTE, StatePolicy { len_max: LIMIT, ..StatePolicy::default() });
    cluster
}

fn header(name: &str, len: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_path(name).expect("a short name");
    header.set_size(len);
    header.set_mode(0o600);
    header.set_cksum();
    header
}

fn archive_of(entries: impl IntoIterator<Item = (String, Vec<u8>)>) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, data) in entries {
        archive.append(&header(&name, data.len() as u64), &data[..]).expect("written");
    }
    archive.into_inner().expect("written")
}

async fn import(cluster: &Cluster, archive: impl Read + Send + 'static) -> Result<()> {
    operations::import(cluster.node('a'), id(), None, archive).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn import_stops_reading_at_the_limit() {
    let cluster = limited_cluster("a").await;
    for name in ["notes", ".ringway-state.json"] {
        let endless = Cursor::new(*header(name, 1 << 50).as_bytes()).chain(io::repeat(b'x'));
        assert!(matches!(import(&cluster, endless).await, Err(StateError::TooLarge(LIMIT))), "{name}");
    }
    assert_eq!(cluster.read('a').await, "before");
}

#[tokio::test(start_paused = true)]
async fn import_limit_covers_files_text_and_entries() {
    let cluster = limited_cluster("a").await;
    let notes = ("notes".to_owned(), vec![b'x'; 60_000]);
    let text = serde_json::json!({ "text": "\0".repeat(60_000) }).to_string();
    let text = (".ringway-state.json".to_owned(), text.into_bytes());
    let empty_files = (0..1_000).map(|number| (number.to_string(), Vec::new()));
    for too_large in [archive_of([notes.clone(), text.clone()]), archive_of(empty_files)] {
        assert!(matches!(import(&cluster, Cursor::new(too_large)).await, Err(StateError::TooLarge(LIMIT))));
    }
    assert_eq!(cluster.read('a').await, "before");
    for entry in [text, notes] {
        import(&cluster, Cursor::new(archive_of([entry]))).await.expect("imported");
    }
}

#[tokio::test(start_paused = true)]
async fn export_of_a_sparse_file_can_be_imported() {
    let cluster = limited_cluster("a").await;
    let data = [noise(5_000, 1), vec![0; 3_000_000], noise(5_000, 2), vec![0; 1_000_000]].concat();
    import(&cluster, Cursor::new(archive_of([("notes".to_owned(), data.clone())]))).await.expect("imported");
    import(&cluster, Cursor::new(cluster.export('a').await)).await.expect("imported");
    assert!(fs::read(file(&cluster.check_out('a').await.expect("open"))).expect("a file") == data);
}

#[tokio::test(start_paused = true)]
async fn export_fetches_missing_chunks_from_other_nodes() {
    let mut cluster = limited_cluster("ab").await;
    let expected = cluster.export('a').await;
    let pack = fs::read(cluster.pack('a')).expect("a file");
    let offset = pack.windows(6).position(|bytes| bytes == b"before").expect("the chunk");
    fs::write(cluster.pack('a'), [&pack[..offset], b"broken", &pack[offset + 6..]].concat())
        .expect("written");
    cluster.start("c");
    for node in ['a', 'c'] {
        assert!(cluster.export(node).await == expected, "{node}");
    }
}
