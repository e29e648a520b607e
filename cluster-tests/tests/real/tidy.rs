//! Rules of the source that the compiler does not check.

use std::fs;
use std::path::{Path, PathBuf};

use cluster_tests::real::places;

/// Libraries that only some modules of their crate may use.
const WRAPPED: [(&str, &[&str]); 6] = [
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

#[test]
fn wrapped_libraries_stay_in_their_modules() {
    let root = places::workspace();
    for file in ["node", "proto"].iter().flat_map(|folder| product_files(&root.join(folder))) {
        let path = file.strip_prefix(&root).unwrap().to_str().unwrap();
        let source = fs::read_to_string(&file).unwrap();
        let product = source.split("mod tests {").next().unwrap();

        for (library, wrappers) in WRAPPED {
            let starts_path =
                |offset: usize| !product[..offset].ends_with(|c: char| c.is_alphanumeric() || c == '_');
            let uses = product.match_indices(&format!("{library}::")).any(|(offset, _)| starts_path(offset));
            let is_wrapper = wrappers.iter().any(|wrapper| path.starts_with(wrapper));
            assert!(!uses || is_wrapper, "{path} uses {library}");
        }
    }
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
