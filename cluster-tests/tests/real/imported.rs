//! Runs the real filesystem, git, memory and browser servers as `ringway import` writes them, with and without `auth`.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::real::http::Client;
use cluster_tests::real::issuer::{self, Issuer};
use cluster_tests::real::{
    Cluster, Cost, Plan, Session, binaries, chromium, places, prepared, system, wait_until,
};
use serde_json::{Value, json};
use tokio::process::Command;

use super::browsers::start_site;

const SERVERS: &str = r#"{ "mcpServers": {
    "browser": { "command": "npx", "args": ["@playwright/mcp@latest"] },
    "files": { "command": "npx", "args": ["-y", "@modelcontextprotocol/server-filesystem", "~", "~/Documents"] },
    "git": { "command": "uvx", "args": ["mcp-server-git", "--repository", "~/Documents"] },
    "memory": { "command": "npx", "args": ["-y", "@modelcontextprotocol/server-memory"] }
} }"#;
const DEADLINE: Duration = Duration::from_secs(120);

/// Returns a home with the repository `Documents`, and with an `npx` and a `uvx` that run the installed servers.
/// The git server gets no arguments, so that only the sandbox limits it.
async fn node_home() -> PathBuf {
    let home = places::scratch("home").unwrap();
    let script = format!(
        "#!/bin/sh\ncase $1 in\n-y) name=${{2#*/}}; shift 2; exec {npm:?}$name \"$@\";;\n\
         mcp-server-git) exec {python:?} -m mcp_server_git;;\n*) exec {browser:?} \"$@\";;\nesac\n",
        npm = prepared::npm("typescript").unwrap().bin("mcp-"),
        python = prepared::python("git").unwrap(),
        browser = home.join("browser"),
    );
    symlink(chromium::playwright_script().unwrap(), home.join("browser")).unwrap();
    for launcher in ["npx", "uvx"].map(|name| home.join(name)) {
        fs::write(&launcher, &script).unwrap();
        fs::set_permissions(launcher, fs::Permissions::from_mode(0o755)).unwrap();
    }
    create_repository(&home.join("Documents")).await;
    fs::write(home.join("Documents/plan.txt"), "the plan").unwrap();
    home
}

async fn create_repository(dir: &Path) {
    assert!(Command::new("git").args(["init", "--quiet"]).arg(dir).status().await.unwrap().success());
}

/// Starts a node on a host that lacks the imported project. `auth` is the operator's only change to the file.
async fn start(home: &Path, auth: &str, variables: &str) -> Cluster {
    let project = places::scratch("project").unwrap();
    let file = project.join(".mcp.json");
    fs::write(&file, SERVERS).unwrap();
    let mut import = Command::new(binaries::ringway().await.unwrap());
    import.env("HOME", home).args(["import", "--offline", "--merge", "/mcp"]).arg(&file);
    let imported = String::from_utf8(import.output().await.unwrap().stdout).unwrap();
    fs::remove_dir_all(project).unwrap();
    // The stand-ins for the launchers run code that the entries don't name.
    let imported =
        chromium::with_script_readable(&imported, &home.join("browser").read_link().unwrap()).unwrap();

    let script = format!(r#"{variables} HOME="$0" PATH="$0:$PATH" exec "$@""#);
    let wrapper = Vec::from(["sh", "-c", &script, home.to_str().unwrap()].map(str::to_owned));
    Plan::nodes(1).wrapper("a", wrapper).config(format!("{auth}{imported}")).start().await.unwrap()
}

/// A session at the merged route.
struct User {
    session: Session,
    url: String,
}

impl User {
    async fn connect(cluster: &Cluster, client: Client) -> User {
        let url = cluster.node("a").url("/mcp");
        let session = Session::open_as(client, &url).await.unwrap();
        wait_until("all servers list their tools", DEADLINE, async || {
            let list = session
                .post(&url, &json!({ "jsonrpc": "2.0", "id": 2, "method": "tools/list" }))
                .await
                .unwrap();
            ["browser_navigate", "write_file", "git_status", "read_graph"]
                .iter()
                .all(|tool| list.text().contains(tool))
        })
        .await;
        User { session, url }
    }

    async fn call(&self, tool: &str, arguments: Value) -> String {
        self.session.call(&self.url, 3, tool, arguments).await.unwrap()
    }

    async fn assert_documents_work(&self, home: &Path) {
        assert_eq!(self.call("read_text_file", json!({ "path": "~/Documents/plan.txt" })).await, "the plan");
        let copy = "~/Documents";
        let added = self.call("git_add", json!({ "repo_path": copy, "files": ["plan.txt"] })).await;
        let status = self.call("git_status", json!({ "repo_path": copy })).await;
        assert!(status.contains("new file:"), "{added} {status}");
        assert!(!home.join("Documents/.git/index").exists(), "the original has changed");
    }

    /// Stores `marker` in a file, the graph and a cookie. Returns the file's folder, which becomes a repository.
    async fn plant(&self, marker: &str, site: &str) -> PathBuf {
        self.call("write_file", json!({ "path": format!("~/{marker}"), "content": "" })).await;
        let entity = json!({ "name": marker, "entityType": "note", "observations": [] });
        self.call("create_entities", json!({ "entities": [entity] })).await;
        self.call("browser_navigate", json!({ "url": format!("{site}?{marker}") })).await;

        let folders = self.call("list_allowed_directories", json!({})).await;
        let folder = PathBuf::from(folders.lines().nth(1).unwrap());
        create_repository(&folder).await;
        folder
    }

    /// Returns the servers through which this user sees `marker`.
    async fn find(&self, marker: &str, site: &str, repository: &Path) -> Vec<&'static str> {
        let mut servers = Vec::new();
        for (server, tool, arguments) in [
            ("browser", "browser_navigate", json!({ "url": site })),
            ("files", "list_directory", json!({ "path": "~" })),
            ("git", "git_status", json!({ "repo_path": repository })),
            ("memory", "read_graph", json!({})),
        ] {
            if self.call(tool, arguments).await.contains(marker) {
                servers.push(server);
            }
        }
        servers
    }
}

#[tokio::test]
#[ignore = "needs Node.js, Python and Chromium"]
async fn servers_work_without_auth_or_sandbox() {
    let _cpu = Cost::TwoCores.reserve().await;
    let (home, site) = (node_home().await, start_site().await);
    let cluster = start(&home, "", &format!("{}=portable", system::VARIABLE)).await;

    let first = User::connect(&cluster, Client::default()).await;
    first.assert_documents_work(&home).await;
    let folder = first.plant("my-marker", &site).await;
    assert_eq!(first.find("my-marker", &site, &folder).await, ["browser", "files", "git", "memory"]);

    let second = User::connect(&cluster, Client::default()).await;
    assert_eq!(second.find("my-marker", &site, &folder).await, ["files", "git", "memory"]);
}

#[tokio::test]
#[ignore = "needs Node.js, Python, Chromium and Landlock"]
async fn auth_alone_keeps_users_apart() {
    let _cpu = Cost::TwoCores.reserve().await;
    let (home, site, issuer) = (node_home().await, start_site().await, Issuer::new().unwrap());
    let cluster = start(&home, &issuer::auth_config_for_file(&issuer.file), "").await;
    let connect = async |name| User::connect(&cluster, Client::with_token(&issuer.token(name))).await;

    let (ann, bob) = (connect("ann").await, connect("bob").await);
    let anns_folder = ann.plant("anns-marker", &site).await;
    let bobs_folder = bob.plant("bobs-marker", &site).await;
    ann.session.delete(&ann.url).await.unwrap();
    let ann = connect("ann").await;

    for (owner, other, marker, folder) in
        [(&ann, &bob, "anns-marker", anns_folder), (&bob, &ann, "bobs-marker", bobs_folder)]
    {
        owner.assert_documents_work(&home).await;
        // Each route has its own homes, so the sandbox hides the folder even from its owner's git server.
        assert_eq!(owner.find(marker, &site, &folder).await, ["browser", "files", "memory"]);
        assert_eq!(other.find(marker, &site, &folder).await, [""; 0]);
    }
}
