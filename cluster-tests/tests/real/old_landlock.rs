//! Tests the sandbox on kernels with an older Landlock or none, as `old_landlock.c` imitates them.

use cluster_tests::real::http::Client;
use cluster_tests::real::{Cluster, Plan, Session, preload};

use crate::prepare::api_keys;
use crate::sandbox::{SHELL, Shell};

/// Returns the wrapper of a node that has this version of Landlock, and further `variables`.
pub(crate) fn imitation(version: u8, variables: &[&str]) -> Vec<String> {
    let preload = preload::compile(include_str!("old_landlock.c")).unwrap();
    let mut wrapper = vec!["env".into(), preload, format!("LANDLOCK_ABI={version}")];
    wrapper.extend(variables.iter().map(ToString::to_string));
    wrapper
}

/// Returns a cluster that has yet to start its node `a`, with this version of Landlock.
async fn prepare(version: u8) -> Cluster {
    Plan::nodes(0).config("").wrapper("a", imitation(version, &[])).start().await.unwrap()
}

fn config(top: &str) -> String {
    format!("{top}\n[[route]]\npath = '/mcp'\ncommand = ['bash', '-c', '''{SHELL}''']")
}

fn configure(cluster: &Cluster, top: &str) {
    cluster.write_config(&config(top)).unwrap();
}

async fn shell(cluster: &Cluster, key: &str) -> Shell {
    let url = cluster.url("a");
    Shell(Session::open_as(Client::with_token(key), &url).await.unwrap(), url)
}

#[tokio::test]
#[ignore = "needs Linux with Landlock"]
async fn older_kernel_hides_files_and_the_admin_token() {
    let ([ann, bob], keys) = api_keys(["ann", "bob"]).await;
    for version in 1..=3 {
        let mut cluster = prepare(version).await;
        configure(&cluster, &format!("auth.api_keys = '{keys}'"));
        cluster.join("a").await.unwrap();
        let (admin_url, anonymous) = (cluster.node("a").admin_url("/v1/state"), Client::default());
        let refusal = anonymous.request("GET", &admin_url, &[], "").await.unwrap();
        assert_eq!(refusal.status, 401);
        let token_file = refusal.json().unwrap()["token_file"].as_str().unwrap().to_owned();

        let (ann, bob) = (shell(&cluster, &ann).await, shell(&cluster, &bob).await);
        let diary = ann.run("echo a >diary && echo ~/diary").await;
        assert!(ann.succeeds(&format!("cat {diary}")).await);
        for file in [diary, keys.clone(), token_file] {
            assert!(bob.succeeds(&format!("test -f {file} && ! cat {file}")).await, "{file}");
        }
        let is_warned = cluster.node("a").process.log().contains("can't move or link");
        assert_eq!(bob.succeeds("touch a && ln a .cache").await, !is_warned);

        configure(&cluster, "auth.header = 'X-User'");
        cluster.wait_for_log("a", "could pose as any user").await;
    }
}

#[tokio::test]
#[ignore = "needs Linux"]
async fn kernel_without_landlock_needs_one_line_once_there_are_users() {
    let ([ann], keys) = api_keys(["ann"]).await;
    let mut cluster = prepare(0).await;
    configure(&cluster, "");
    cluster.join("a").await.unwrap();
    configure(&cluster, &format!("auth.api_keys = '{keys}'"));
    cluster.wait_for_log("a", "write sandbox = false at the top of the file").await;

    cluster.kill("a").await.unwrap();
    configure(&cluster, &format!("auth.api_keys = '{keys}'\nsandbox = false"));
    cluster.join("a").await.unwrap();
    assert!(shell(&cluster, &ann).await.succeeds("test . -ef ~").await);
}
