//! Creates states through the admin API.

use anyhow::ensure;

use cluster_tests::dice::SeededRng;
use cluster_tests::real::cluster::Node;
use cluster_tests::real::http;

const FILE_BYTES: usize = 1_000;

/// Replaces or creates the state `name`, which must be URL-encoded, with a random file at each of `paths`.
pub(super) async fn import(
    node: &Node,
    name: &str,
    paths: impl IntoIterator<Item = String>,
) -> anyhow::Result<()> {
    let mut rng = SeededRng::new(1);
    let with_data = |path| (path, (0..FILE_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect());
    import_files(node, name, paths.into_iter().map(with_data)).await
}

/// Like [`import`], with the given paths and contents.
pub(crate) async fn import_files(
    node: &Node,
    name: &str,
    files: impl IntoIterator<Item = (String, Vec<u8>)>,
) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, data) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(data.len() as u64);
        header.set_mode(0o600);
        archive.append_data(&mut header, path, &data[..])?;
    }
    let url = node.admin_url(&format!("/v1/state/{name}"));
    let response = http::request("PUT", &url, &[], archive.into_inner()?).await?;
    ensure!(response.status < 300, "importing {name}: {} {}", response.status, response.text());
    Ok(())
}
