//! Tests what the table can't: listing, links, late callers and reloads around the private folders.

use std::fs;
use std::path::PathBuf;

use cluster_tests::real::http::Client;
use cluster_tests::real::{Cluster, Plan, Session, places, wait_until};

use super::{CALLERS, TIMEOUT};
use crate::prepare::api_keys;
use crate::sandbox::{SHELL, Shell};

/// One node whose route `/other` may read the directory above the folders.
struct Site {
    cluster: Cluster,
    config: String,
    keys: [String; 2],
    /// Missing at first.
    parent: PathBuf,
}

impl Site {
    async fn start() -> Site {
        let (keys, key_file) = api_keys(CALLERS).await;
        let parent = places::scratch("folders").unwrap().canonicalize().unwrap().join("users");
        let other = route("/other", &format!("readable = [{:?}]", parent.with_file_name("")));
        let config = format!("auth.api_keys = '{key_file}'\n{other}");
        let home = format!("HOME={}", places::scratch("home").unwrap().display());
        let cluster =
            Plan::nodes(1).config(&config).wrapper("a", vec!["env".into(), home]).start().await.unwrap();
        Site { cluster, config, keys, parent }
    }

    /// In the settings, `FOLDER` stands for the caller's folder.
    async fn add_routes(&self, routes: &[(&str, &str)]) {
        let routes: String = routes.iter().map(|(path, settings)| route(path, settings)).collect();
        let folder = format!("{}/${{caller:name}}", self.parent.display());
        self.cluster.reload(&format!("{}{}", self.config, routes.replace("FOLDER", &folder))).await.unwrap();
    }

    async fn shell(&self, caller: usize, path: &str) -> Shell {
        let url = self.cluster.node("a").url(path);
        Shell(Session::open_as(Client::with_token(&self.keys[caller]), &url).await.unwrap(), url)
    }
}

fn route(path: &str, settings: &str) -> String {
    format!("[[route]]\npath = '{path}'\ncommand = ['bash', '-c', '''{SHELL}''']\n{settings}\n")
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn folder_serves_only_its_callers_servers() {
    let site = Site::start().await;
    let earlier = site.shell(0, "/other").await.run("echo $$").await;
    site.add_routes(&[
        ("/shell", "cwd = 'FOLDER'"),
        ("/sheets", "env.SHEETS = 'FOLDER/sheets'"),
        ("/writer", "writable = ['FOLDER']"),
        ("/reader", "readable = ['FOLDER']"),
        (
            "/above",
            &format!("writable = [{:?}, {:?}]", site.parent.with_file_name(""), site.parent.join("bob")),
        ),
    ])
    .await;
    let has_ended = async || !fs::exists(format!("/proc/{earlier}")).unwrap();
    wait_until("the server that could read the folders ends", TIMEOUT, has_ended).await;

    let parent = site.parent.display();
    let (other, shell) = (site.shell(0, "/other").await, site.shell(0, "/shell").await);
    assert_eq!(shell.run("echo figures >report && pwd").await, format!("{parent}/ann"));
    let (reader, writer) = (site.shell(0, "/reader").await, site.shell(0, "/writer").await);
    assert!(writer.succeeds(&format!("echo more >{parent}/ann/more")).await);
    assert_eq!(reader.run(&format!("cat {parent}/ann/report")).await, "figures");
    assert!(!reader.succeeds(&format!("echo >{parent}/ann/report")).await);
    assert!(!other.succeeds(&format!("cat {parent}/ann/report")).await);

    // Bob's folder is newer than these servers, and older than the next.
    assert!(site.shell(1, "/sheets").await.succeeds("echo secret >$SHEETS/salaries").await);
    assert!(shell.succeeds("ln -s ../bob/sheets sheets").await);
    let sheets = site.shell(0, "/sheets").await;
    assert_eq!(sheets.run(&format!("cat {parent}/ann/report")).await, "figures");
    for server in [other, shell, reader, writer, sheets, site.shell(0, "/above").await] {
        for denied in [
            "ls .",
            "ls bob",
            "cat bob/sheets/salaries",
            "cat ann/sheets/salaries",
            "mkdir carol",
            "mv ann a",
        ] {
            assert!(!server.succeeds(&format!("cd {parent}; {denied}")).await, "{}: {denied}", server.1);
        }
    }
}
