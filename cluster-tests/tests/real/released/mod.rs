//! Tests that what was released still works: its interface, and what it has stored or handed to clients.
//!
//! `cluster-tests/released/` has lists of the interface, one item per line, and configurations that use its settings.
//! Those of 0.8.0 are complete, and those of a later version have its additions.
//! `RINGWAY_WRITE_RELEASED=0.9.0 cargo test --workspace --test real released_interfaces` writes such a list
//! (docs/internals/compatibility.md).

mod clients;
mod cluster;
mod cookies;
mod durable;
mod events;
pub(crate) mod full_stop;
mod gateway;
mod help;
mod homes;
mod metrics;
mod operators;
mod projects;
mod recovery;
mod session_ids;
pub(crate) mod shape;
pub(crate) mod tree;
mod words;

use std::collections::BTreeSet;
use std::path::PathBuf;

use cluster_tests::real::binaries::use_ringway;
use cluster_tests::real::issuer::api_key;
use cluster_tests::real::{Authority, Cost, Issuer, places, run_ringway};

const RULE: &str = "What was released stays: add, and leave what is there under its name and of its type";

/// Returns the files in `cluster-tests/released` with the given extension.
fn released(extension: &str) -> Vec<PathBuf> {
    let folder = std::fs::read_dir(places::workspace().join("cluster-tests/released")).unwrap();
    let files = folder.map(|file| file.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|it| it == extension)).collect()
}

/// Returns the released lines that are missing. An optional item (`?`) may become required.
fn missing<'a>(released: &'a str, offered: &BTreeSet<String>) -> Vec<&'a str> {
    let lines = released.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let is_offered = |line: &str| {
        let always = line.strip_suffix('?');
        offered.contains(line) || always.is_some_and(|line| offered.contains(line))
    };
    lines.filter(|line| !is_offered(line)).collect()
}

#[tokio::test]
async fn released_interfaces_still_exist() {
    let _cpu = Cost::Core.reserve().await;
    if let Some(program) = std::env::var_os("RINGWAY_RELEASED_PROGRAM") {
        use_ringway(program.into()).unwrap();
    }
    let (mut offered, gateway, recovery) =
        tokio::join!(cluster::interface(), gateway::interface(), recovery::interface());
    offered.extend(gateway);
    offered.extend(recovery);
    offered.extend(durable::interface().await);
    offered.extend(crate::accounts::versions::interface().await);
    offered.extend(help::interface().await);
    offered.extend(metrics::documented_metrics());
    offered.extend(words::interface());
    if let Some(version) = std::env::var_os("RINGWAY_WRITE_RELEASED") {
        write_list(&version.to_string_lossy(), offered);
        return;
    }
    let lists = released("txt");
    assert!(!lists.is_empty(), "no version has been released");
    for path in lists {
        let list = std::fs::read_to_string(&path).unwrap();
        let missing = missing(&list, &offered);
        assert!(missing.is_empty(), "{}: missing are {missing:#?}\n{RULE}.", path.display());
    }
}

#[test]
fn each_release_in_the_changelog_has_a_list() {
    let changelog = std::fs::read_to_string(places::workspace().join("CHANGELOG.md")).unwrap();
    let headings = changelog.lines().filter_map(|line| line.strip_prefix("## "));
    for heading in headings.filter(|heading| !heading.contains("unreleased")) {
        let version = heading.split(' ').next().unwrap();
        let list = places::workspace().join(format!("cluster-tests/released/{version}.txt"));
        assert!(list.is_file(), "{} is missing", list.display());
    }
}

#[tokio::test]
async fn released_configs_are_still_valid() {
    let authority = Authority::new();
    let issuer = Issuer::new().unwrap();
    authority.renew();
    let dir = &authority.dir;
    std::fs::copy(&issuer.file, dir.join("jwks.json")).unwrap();
    std::fs::write(dir.join("admin.token"), "0123456789abcdef").unwrap();
    std::fs::write(dir.join("server.env"), "MODE=test\n").unwrap();
    for file in ["cluster.key", "backup.key"] {
        std::fs::write(dir.join(file), run_ringway(&["secret"]).await.unwrap().stdout).unwrap();
    }
    std::fs::write(dir.join("api-keys"), api_key("alice").await.unwrap().1).unwrap();
    let files = released("toml");
    assert!(!files.is_empty(), "no version has been released");
    for path in files {
        let config = dir.join("ringway.toml");
        // The one upgrade step of 0.9.0 that these files need.
        let in_arguments = "\"--token\", \"${file:admin.token}\"]\n";
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(
            &config,
            text.replace(in_arguments, &format!("{in_arguments}public_arguments = true\n")),
        )
        .unwrap();
        let output = run_ringway(&["check", config.to_str().unwrap()]).await.unwrap();
        assert_eq!(output.code, Some(0), "{}: {}\n{RULE}.", path.display(), output.stderr);
    }
}

fn write_list(version: &str, mut offered: BTreeSet<String>) {
    let folder = places::workspace().join("cluster-tests/released");
    for before in released("txt").iter().filter(|path| !path.ends_with(format!("{version}.txt"))) {
        let list = std::fs::read_to_string(before).unwrap();
        offered.retain(|line| !list.lines().any(|listed| listed == line));
    }
    let lines: String = offered.iter().map(|line| format!("{line}\n")).collect();
    let head = format!("# What users type and read since Ringway {version}.\n# {RULE}.\n\n");
    std::fs::write(folder.join(format!("{version}.txt")), head + &lines).unwrap();
}
