//! Tests that the commands which write keys, secrets and configurations destroy nothing.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use cluster_tests::real::{binaries, places, run_ringway};
use serde_json::json;

fn scratch_files<const N: usize>(names: [&str; N]) -> [String; N] {
    let dir = places::scratch("setup").unwrap();
    names.map(|name| dir.join(name).to_str().unwrap().to_owned())
}

#[tokio::test]
async fn api_key_says_that_it_has_no_subcommands() {
    let output = run_ringway(&["api-key", "list"]).await.unwrap().assert_code(0);
    assert!(output.stdout.starts_with("list sha256:") && output.stderr.contains("no subcommands"));
    assert_eq!(run_ringway(&["api-key", "revoke", "ann"]).await.unwrap().assert_code(2).stdout, "");
    assert_eq!(run_ringway(&["api-key", "ann", "b b"]).await.unwrap().assert_code(1).stdout, "");
}

#[tokio::test]
async fn secret_files_are_private_and_never_replaced() {
    let [first, second] = scratch_files(["first", "second"]);
    run_ringway(&["secret", &first, &second]).await.unwrap().assert_code(0);
    let secret = fs::read(&first).unwrap();
    assert_ne!(secret, fs::read(&second).unwrap());
    assert_eq!(fs::metadata(&first).unwrap().permissions().mode() & 0o777, 0o600);

    run_ringway(&["secret", &first]).await.unwrap().assert_code(2);
    assert_eq!(secret, fs::read(&first).unwrap());
}

#[tokio::test]
async fn import_leaves_only_valid_configurations() {
    let [servers, config] = scratch_files(["mcp.json", "node.toml"]);
    let import = async |name: &str, url: &str| {
        fs::write(&servers, json!({ name: { "url": url } }).to_string()).unwrap();
        run_ringway(&["import", &servers, "--into", &config, "--merge", "/mcp"]).await.unwrap()
    };
    for (name, outcome) in [("a", "created, 2 routes"), ("b", "updated, 3 routes"), ("b", "unchanged")] {
        let output = import(name, "http://127.0.0.1:1").await.assert_code(0);
        assert!(output.stdout.contains(outcome), "{}", output.stdout);
    }
    let valid = fs::read_to_string(&config).unwrap();

    assert!(import("c", "http://127.0.0.1:1/${NOT_SET}").await.assert_code(2).stderr.contains("NOT_SET"));
    let mut append = tokio::process::Command::new(binaries::ringway().await.unwrap());
    append.args(["import", &servers, "--merge", "/mcp"]);
    append.stdout(fs::File::options().append(true).open(&config).unwrap());
    // Other systems can't read a file through a descriptor that was opened for writing.
    if cfg!(target_os = "linux") {
        assert_eq!(append.status().await.unwrap().code(), Some(2));
    }
    assert_eq!(fs::read_to_string(&config).unwrap(), valid);
    run_ringway(&["check", "--config", &config]).await.unwrap().assert_code(0);
    run_ringway(&["check"]).await.unwrap().assert_code(2);
}
