//! Tests that a sandboxed server reaches nothing of another user, route or of the node, on their common machine.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use cluster_tests::real::http::Client;
use cluster_tests::real::{Cluster, Plan, Session, places, wait_until};

use crate::old_landlock::imitation;
use crate::prepare::api_keys;
use crate::sandbox::{SHELL, Shell};

const TIMEOUT: Duration = Duration::from_secs(60);
const SCRIPTS: [(&str, &str); 3] = [
    (
        "listen.py",
        "import socket, time\nwith socket.create_server(('127.0.0.1', 0)) as server:\n\
         \x20print(server.getsockname()[1], flush=True); time.sleep(600)",
    ),
    ("terminal.py", "import os, time\nprint(os.ttyname(os.openpty()[1]), flush=True); time.sleep(600)"),
    (
        "attributes.py",
        "import os, sys\nfile = open(sys.argv[1])\n\
         changes = [lambda: os.chmod(file.name, 0o640), lambda: os.fchmod(file.fileno(), 0o641),\n\
         lambda: os.chmod(f'/proc/self/fd/{file.fileno()}', 0o642), lambda: os.chmod(file.name, 0o643, follow_symlinks=False),\n\
         lambda: os.setxattr(file.name, 'user.a', b'1'), lambda: os.removexattr(file.fileno(), 'user.a')]\n\
         for change in changes:\n\
         \x20try: change(); print(end='y')\n\
         \x20except PermissionError: print(end='n')",
    ),
];

struct Machine {
    cluster: Cluster,
    config: String,
    keys: [String; 2],
    /// What all servers may read, with the scripts.
    shared: String,
}

impl Machine {
    /// `/mcp` and `/other` are shells, and further settings belong to `/other`.
    async fn start(wrapper: &[&str], settings: &str) -> Machine {
        let shared = places::scratch("shared").unwrap();
        for (name, text) in SCRIPTS {
            fs::write(shared.join(name), text).unwrap();
        }
        let (keys, key_file) = api_keys(["ann", "bob"]).await;
        let route = |path| {
            format!(
                "[[route]]\npath = '{path}'\ncommand = ['bash', '-c', '''{SHELL}''']\nreadable = [{shared:?}]\n"
            )
        };
        let config =
            format!("auth.api_keys = '{key_file}'\n{}{}{settings}\n", route("/mcp"), route("/other"));
        let wrapper = ["env"].iter().chain(wrapper).map(ToString::to_string).collect();
        let cluster = Plan::nodes(1).config(&config).wrapper("a", wrapper).start().await.unwrap();
        Machine { cluster, config, keys, shared: shared.display().to_string() }
    }

    async fn shell(&self, user: usize, path: &str) -> Shell {
        let url = self.cluster.node("a").url(path);
        Shell(Session::open_as(Client::with_token(&self.keys[user]), &url).await.unwrap(), url)
    }

    /// Starts a script in the background, and returns its first line.
    async fn start_script(&self, shell: &Shell, name: &str) -> String {
        shell.run(&format!("head -1 <(/usr/bin/python3 {}/{name} 2>&1)", self.shared)).await
    }
}

async fn connects(shell: &Shell, port: impl std::fmt::Display) -> bool {
    shell.succeeds(&format!("exec 3<>/dev/tcp/127.0.0.1/{port}")).await
}

#[tokio::test]
#[ignore = "needs Linux with Landlock"]
async fn server_reaches_only_its_users_ports_and_the_machines_services() {
    let machine = Machine::start(&[], "").await;
    let (ann, bob) = (machine.shell(0, "/mcp").await, machine.shell(1, "/mcp").await);
    let preview = machine.start_script(&ann, "listen.py").await;
    assert!(connects(&ann, &preview).await && connects(&machine.shell(0, "/other").await, &preview).await);
    assert!(!connects(&bob, &preview).await);

    let node = machine.cluster.node("a");
    assert!(
        !connects(&bob, node.admin.port()).await && !connects(&bob, machine.cluster.listen("a").port()).await
    );

    // A service is closed, also to running servers, once a route leads to it.
    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = service.local_addr().unwrap().port();
    assert!(connects(&bob, port).await);
    let sidecar =
        format!("[[route]]\npath = '/web'\nprotocol = 'http'\nupstream = 'http://localhost:{port}'");
    machine.cluster.reload(&format!("{}{sidecar}", machine.config)).await.unwrap();
    assert!(!connects(&bob, port).await);

    let line = format!("ports = [{port}]");
    let has_remedy = async || machine.cluster.admin("a", "/v1/status").await.unwrap().text().contains(&line);
    wait_until("status gives the line", TIMEOUT, has_remedy).await;
    machine.cluster.reload(&format!("{}{line}\n{sidecar}", machine.config)).await.unwrap();
    assert!(connects(&machine.shell(1, "/other").await, port).await);
}

#[tokio::test]
#[ignore = "needs Linux with Landlock and namespaces"]
async fn terminal_belongs_to_its_server() {
    let machine = Machine::start(&[], "").await;
    let (ann, bob) = (machine.shell(0, "/mcp").await, machine.shell(1, "/mcp").await);
    let terminal = machine.start_script(&ann, "terminal.py").await;
    assert!(ann.succeeds(&format!("echo a >{terminal} && chmod 620 {terminal}")).await, "{terminal}");
    assert!(!bob.succeeds(&format!("test -e {terminal}")).await);
}

#[tokio::test]
#[ignore = "needs Linux with Landlock"]
async fn modes_change_only_where_a_server_may_write() {
    let machine = Machine::start(&[], "").await;
    let (ann, bob) = (machine.shell(0, "/mcp").await, machine.shell(1, "/mcp").await);
    let own = ann.run("touch ~/diary && realpath ~/diary").await;
    let change = |file: &str| format!("/usr/bin/python3 {}/attributes.py {file}", machine.shared);
    assert_eq!(ann.run(&change(&own)).await, "yyyyyy");
    assert_eq!(bob.run(&change(&format!("{}/listen.py", machine.shared))).await, "nnnnnn");
    assert!(!bob.succeeds(&format!("chmod 0 {own} || ln -s {own} ~/link && chmod 0 ~/link")).await);
    assert_eq!(fs::metadata(own).unwrap().permissions().mode() & 0o777, 0o643);
}

#[tokio::test]
#[ignore = "needs Linux with Landlock"]
async fn server_gets_neither_unlisted_files_nor_variables() {
    let [payroll, unlisted] = ["payroll", "unlisted"].map(|name| places::scratch(name).unwrap().join("file"));
    for file in [&payroll, &unlisted] {
        fs::write(file, "text").unwrap();
    }
    let settings =
        format!("writable = [{payroll:?}]\npass_env = ['CLOUD_KEY']\nenv.READ_ONLY = {unlisted:?}");
    let machine = Machine::start(&["CLOUD_KEY=key", "https_proxy=proxy"], &settings).await;

    let line =
        format!("echo $CLOUD_KEY $https_proxy $(cat {payroll:?}) $(cat {unlisted:?})").replace('"', "");
    assert_eq!(machine.shell(0, "/other").await.run(&line).await, "key proxy text");
    assert_eq!(machine.shell(0, "/mcp").await.run(&line).await, "proxy");
    machine.cluster.wait_for_log("a", &unlisted.display().to_string()).await;
}

#[tokio::test]
#[ignore = "needs Linux with Landlock"]
async fn container_closes_local_servers_and_names_what_stays_open() {
    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let [port, other_port] = [&service, &other].map(|listener| listener.local_addr().unwrap().port());
    let sidecar =
        format!("[[route]]\npath = '/web'\nprotocol = 'http'\nupstream = 'http://localhost:{port}'");
    let wrapper = imitation(4, &["IN_CONTAINER=1"]);
    let machine = Machine::start(&Vec::from_iter(wrapper.iter().map(String::as_str)), &sidecar).await;

    let bob = machine.shell(1, "/mcp").await;
    assert!(!connects(&bob, port).await && connects(&bob, other_port).await);
    assert!(!bob.succeeds(&format!("chmod 600 {}/listen.py", machine.shared)).await);
    let status = machine.cluster.admin_json("a", "/v1/status").await.unwrap();
    let gaps = "terminals and System V memory (namespaces are denied), TCP ports (pidfd_getfd is denied)";
    assert!(status["summary"].as_str().unwrap().contains(gaps), "{status}");
}
