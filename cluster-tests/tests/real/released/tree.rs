//! A caller's state with every kind of file, which shows whether stored data opens whole.

use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::chaos::state::{Client, Server};
use cluster_tests::real::{Route, wait_for};
use serde_json::json;

use crate::sandbox::SHELL;

const TIMEOUT: Duration = Duration::from_secs(60);
const PATH: &str = "/tree";

/// The large file has several chunks, and the long name does not fit a plain tar header.
const CREATE: &str = "(set -e; mkdir -p $RINGWAY_STATE/tree; cd $RINGWAY_STATE/tree; mkdir -p many empty; \
    head -c 3000000 /dev/urandom >large; ln -s large link; ln large hard; truncate -s 2M sparse; echo end >>sparse; \
    : >zero; echo a >'ü ñ'; echo b >$(printf %0200d 1); echo c >script; chmod 750 script; touch -d 2020-01-01 script; \
    for n in $(seq 200); do echo $n >many/$n; done)";
/// Covers names, types, modes and link targets, and each file's links, time and content. Needs GNU's `stat`.
const CHECKSUM: &str = "cd $RINGWAY_STATE/tree && { find . -exec stat -c '%n %f' {} +; readlink link; \
    find . -type f -exec stat -c '%n %h %Y' {} + -exec cksum {} +; } | LC_ALL=C sort | cksum";

/// The files of one caller, and their checksum.
pub(crate) struct Tree {
    client: Client,
    checksum: String,
}

impl Tree {
    /// Returns the route, which still needs `auth`.
    pub(crate) fn route() -> Route {
        let shell = Route::command(&["bash", "-c", SHELL].map(String::from));
        shell.at(PATH).text("state", "caller").toml("sandbox", "false")
    }

    pub(crate) async fn create(node: SocketAddr, api_key: &str) -> Tree {
        let client = Client::new(Server::File, Some(api_key)).at(PATH);
        let shell = client.open(node).await.unwrap();
        assert_eq!(shell.call(node, CREATE, json!({})).await.unwrap(), "");
        let checksum = shell.call(node, CHECKSUM, json!({})).await.unwrap();
        assert_ne!(checksum, "failed");
        Tree { client, checksum }
    }

    pub(crate) async fn delete(&self, node: SocketAddr) {
        assert_eq!(self.run(node, "rm -r $RINGWAY_STATE/tree").await, "");
    }

    pub(crate) async fn assert_whole(&self, node: SocketAddr) {
        assert_eq!(self.run(node, CHECKSUM).await, self.checksum);
    }

    /// Repeats a command that did not run, because the state was not available yet or was replaced.
    async fn run(&self, node: SocketAddr, command: &str) -> String {
        wait_for("the tree's server runs a command", TIMEOUT, async || {
            self.client.repeating().open(node).await?.call(node, command, json!({})).await
        })
        .await
    }
}
