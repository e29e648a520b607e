//! Rules of the source that the compiler does not check.

use std::fs;
use std::path::{Path, PathBuf};

use cluster_tests::real::places;

/// Libraries that only some modules may use.
const WRAPPED: [(&str, &[&str]); 8] = [
    // Features reach other nodes through the crate `cluster`. These are membership, forwarding and session records.
    (
        "ringway_gossip",
        &[
            "node/crates/cluster/",
            "node/crates/lifecycle/src/membership/",
            "node/crates/lifecycle/src/drain.rs",
            "node/src/app/",
        ],
    ),
    (
        "ringway_peer",
        &[
            "node/crates/cluster/",
            "node/crates/gateway/src/backends/remote/link.rs",
            "node/crates/gateway/src/lib.rs",
            "node/crates/gateway/src/peer_requests/",
            "node/crates/gateway/src/router/",
            "node/crates/gateway/src/sessions/replication.rs",
            "node/crates/gateway/src/sessions/saving/",
            "node/crates/gateway/src/sessions/stand_in.rs",
            "node/crates/lifecycle/src/drain.rs",
            "node/crates/lifecycle/src/membership/",
            "node/crates/lifecycle/src/replacement.rs",
            "node/crates/lifecycle/src/secret_rotation.rs",
            "node/src/app",
        ],
    ),
    (
        "bincode",
        &[
            "proto/src/encoding/",
            "node/crates/state/src/disk/manifest.rs",
            "node/crates/backup/src/format.rs",
        ],
    ),
    ("object_store", &["node/crates/backup/src/bucket/"]),
    ("hashring", &["node/crates/decisions/src/ring.rs"]),
    ("h2", &["node/crates/upstream/src/http/http_2/", "node/crates/gateway/src/front/connection/http_2/"]),
    ("cookie", &["node/crates/http/src/cookies.rs", "node/crates/http/src/cookies/parse.rs"]),
    ("tar", &["node/crates/state/src/folder/archive"]),
];

/// The types of `proto::wire` that `peer` and `gossip` may name: those of connections, membership and forwarding.
const CORE_WIRE_TYPES: &str = "Caller CallerValueMap CloseCode CodecError EventNotice ForwardAffinity ForwardHead \
    ForwardResponseHead FrameHead FrameKind Headers Hello HelloAck InterimResponse Lane NodeInfo NotHere Phase PlainClient \
    Reason Refusal RequestKind StreamCode WireMessage";
/// The keys that `gossip` knows. Any other is an `Announcement`.
const GOSSIP_KEYS: [&str; 10] = [
    "summaries",
    "incarnation",
    "phase",
    "listen",
    "admin",
    "version",
    "wire",
    "zone",
    "takeover_after",
    "sessions",
];

#[test]
fn wrapped_libraries_stay_in_their_modules() {
    let root = places::workspace();
    for file in ["node", "proto"].iter().flat_map(|folder| product_files(&root.join(folder))) {
        let path = file.strip_prefix(&root).unwrap().to_str().unwrap();
        let product = product_code(&file);

        for (library, wrappers) in WRAPPED {
            let starts_path =
                |offset: usize| !product[..offset].ends_with(|c: char| c.is_alphanumeric() || c == '_');
            let uses = product.match_indices(&format!("{library}::")).any(|(offset, _)| starts_path(offset));
            let is_wrapper = wrappers.iter().any(|wrapper| path.starts_with(wrapper));
            assert!(!uses || is_wrapper, "{path} uses {library}");
        }
    }
}

#[test]
fn peer_and_gossip_name_no_feature() {
    let root = places::workspace();
    let wire_exports = fs::read_to_string(root.join("proto/src/wire/mod.rs")).unwrap();
    let (_, wire_exports) = wire_exports.split_once("pub use").unwrap();
    let is_type = |word: &&str| word.starts_with(char::is_uppercase) && word.contains(char::is_lowercase);
    let core_types = Vec::from_iter(words(CORE_WIRE_TYPES));
    let feature_types =
        Vec::from_iter(words(wire_exports).filter(is_type).filter(|it| !core_types.contains(it)));
    assert!(feature_types.contains(&"GetStderr"));

    for file in ["peer", "gossip"].iter().flat_map(|name| product_files(&root.join("node/crates").join(name)))
    {
        let product = product_code(&file);
        for (start, _) in product.match_indices("wire::") {
            let (statement, _) = product[start..].split_once([';', '(']).unwrap();
            let named = words(statement).find(|word| feature_types.contains(word));
            assert_eq!(named, None, "{} names a feature's message", file.display());
        }

        for line in product.lines() {
            let key = line.split_once(": &str = \"").map(|(_, rest)| rest.trim_end_matches("\";"));
            if let Some(key) = key
                && file.starts_with(root.join("node/crates/gossip"))
            {
                assert!(GOSSIP_KEYS.contains(&key), "{} names a feature's key: {key}", file.display());
            }
        }
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

fn product_code(file: &Path) -> String {
    fs::read_to_string(file).unwrap().split("mod tests {").next().unwrap().to_owned()
}

fn product_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.file_stem().is_some_and(|name| name == "tests" || name == "testing") {
            continue;
        }
        if path.is_dir() {
            files.extend(product_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}
