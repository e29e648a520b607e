//! Tests `ringway tools`, `call`, `chaos` and `demo --config` with a user's own servers.

mod default_file;
mod projects;
mod running_cluster;
mod user;
mod web_routes;

use cluster_tests::real::http::Client;
use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::upstream::Upstream;
use cluster_tests::real::{binaries, places, prepared, system};
use serde_json::{Value, json};

use user::{DEADLINE, User};

/// A production config, which refers to files that don't exist on this machine.
const PRODUCTION: &str = r#"
listen = "127.0.0.1:443"
advertise = "127.0.0.1:7"
secret_file = "cluster.key"
admin_token_file = "admin.token"
tls = { cert = "cert.pem", key = "key.pem" }
dns_name = "gateway.example"
audit = "audit.jsonl"
state_dir = "state"
auth = { api_keys = "api-keys" }

[[route]]
path = "/all"
merge = [{ route = "/counter", prefix = "my_" }]

[[route]]
path = "/counter"
command = ["ringway", "mcp-demo"]
state = true
tools = [{ name = "echo", caller = "ann" }, { name = "count" }]
"#;

/// Returns a user with [`PRODUCTION`] in `project/node.toml`, and Ann's key in `ann.key`.
async fn user_with_production_config() -> User {
    let user = User::new().await;
    let key = user.run("api-key ann", 0).await;
    user.write("project/api-keys", &key.stdout);
    user.write("ann.key", key.stderr.rsplit(' ').next().unwrap());
    user.write("project/node.toml", PRODUCTION);
    user
}

async fn spawn(user: &User, line: &str, ready: Ready<'_>) -> Process {
    let logs = places::scratch("own-servers").unwrap();
    Process::spawn("ringway", user.command(line), &logs, ready, DEADLINE).await.unwrap().0
}

#[tokio::test]
async fn tools_and_call_commands_accept_production_config() {
    let user = user_with_production_config().await;
    let broken = "[[route]]\npath = '/broken'\ncommand = ['sh', '-c', 'echo no database >&2; exit 3']";
    user.write("project/node.toml", &format!("{PRODUCTION}{broken}"));
    let list = user.json("tools", "--config project/node.toml", 1).await;
    let [counter, broken, merged] = [0, 1, 2].map(|index| &list["routes"][index]);
    assert!(counter["start_s"].is_number());
    assert!(broken["error"].as_str().unwrap().contains("no database"));
    assert_eq!([&merged["tools"][0]["name"], &merged["tools"][0]["member"]], ["my_count", "/counter"]);

    let call = "call /all my_echo text=12 --config project/node.toml";
    assert!(user.run(call, 2).await.stderr.contains("tools are: my_count"));
    assert_eq!(user.run(&format!("{call} --caller ann"), 0).await.stdout, "12\n");
    assert_eq!(std::fs::read_dir(user.home.join("project")).unwrap().count(), 2, "no state or audit file");
}

#[tokio::test]
async fn test_commands_find_the_default_file() {
    let user = User::new().await;
    assert!(user.run("chaos --route /other", 2).await.stderr.contains("the routes are /mcp"));

    user.write("ringway.toml", "[[route]]\npath = '/own'\ncommand = ['ringway', 'mcp-demo']");
    assert!(user.run("chaos --route /other", 2).await.stderr.contains("the routes are /own"));
    assert!(user.run("tools", 0).await.stdout.contains("/own: 2 tools"));
    assert!(user.run("chaos --caller ann --route /other", 2).await.stderr.contains("the routes are /own"));
    assert!(user.run("tools /own --caller ann", 2).await.stderr.contains("add --config"));
}

#[tokio::test]
async fn test_commands_name_a_file_that_they_cannot_read() {
    let user = User::new().await;
    std::fs::create_dir(user.home.join("ringway.toml")).unwrap();
    let refusal = user.run("chaos --route /other", 2).await.stderr;
    assert!(refusal.contains("ringway.toml") && refusal.contains("a regular file"), "{refusal}");
}

#[tokio::test]
async fn tools_command_fails_for_an_uncallable_duplicate() {
    let user = User::new().await;
    let server = json!({ "command": "ringway mcp-demo" });
    user.write(".mcp.json", &json!({ "a": server, "b": server }).to_string());
    let config = user.run("import .mcp.json --merge /mcp", 0).await.stdout;
    user.write("node.toml", &config);
    let list = user.run("tools --config node.toml", 1).await.stdout;
    assert!(list.contains("count can't be called") && list.contains("(/a, /b)"), "{list}");

    user.write("node.toml", &config.replace("route = \"/b\"", "route = '/b', prefix = 'b_'"));
    user.run("tools --config node.toml", 0).await;
}

#[tokio::test]
async fn call_command_works_with_and_without_session() {
    let server = Upstream::fixture().await.unwrap();
    for (protocol, words, code, text) in [
        ("modern", &["test_x_mcp_header", "region=Zürich"][..], 0, "Zürich"),
        ("session", &["greet", r#"{"name": "Ann"}"#], 0, "Hello, Ann!"),
        ("session", &["test_reconnection"], 0, ""),
        ("session", &["test_error_handling"], 1, "intentionally"),
    ] {
        let args = [&["call", "--protocol", protocol, &server.url], words].concat();
        assert!(binaries::run_ringway(&args).await.unwrap().assert_code(code).stdout.contains(text));
    }
}

#[tokio::test]
async fn demo_enforces_api_keys_of_its_config_file() {
    let user = user_with_production_config().await;
    let mut demo = spawn(&user, "demo --any-ports --config project/node.toml", Ready::Stdout("Ctrl-C")).await;
    let line = demo.stdout().into_iter().find(|line| line.starts_with("  node a")).unwrap();
    let [_, _, _, url, _, admin, "pid", pid] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("{line}")
    };
    let run = async |args: &[&str], code| binaries::run_ringway(args).await.unwrap().assert_code(code).stdout;
    assert_eq!(run(&["ring", "--json", "--admin", admin], 0).await.matches("active").count(), 3);
    let node = system::descendants(demo.pid()).into_iter().find(|node| node.pid.to_string() == pid);
    assert!(node.unwrap().command.contains("--name a "));

    assert!(run(&["tools", url], 1).await.contains("--key-file"));
    let key = user.home.join("ann.key").display().to_string();
    let list = run(&["tools", url, "--key-file", &key, "--admin", admin], 0).await;
    assert!(list.contains("my_echo   /counter"), "{list}");
    assert!(demo.terminate(DEADLINE).await.unwrap().success());
    user.assert_nothing_is_left();
}

#[tokio::test]
#[ignore = "needs Linux with Landlock"]
async fn demo_with_a_sandbox_has_admin_tokens() {
    let user = user_with_production_config().await;
    let mut demo = spawn(&user, "demo --any-ports --config project/node.toml", Ready::Stdout("Ctrl-C")).await;
    let lines = demo.stdout().into_iter().filter(|line| line.starts_with("  node "));
    let admins = Vec::from_iter(lines.map(|line| line.split_whitespace().nth(5).unwrap().to_owned()));
    assert_eq!(admins.len(), 3);
    for admin in admins {
        let response = Client::default().request("GET", &format!("{admin}/v1/sessions"), &[], "").await;
        assert_eq!(response.unwrap().status, 401);
        binaries::run_ringway(&["sessions", "--admin", &admin]).await.unwrap().assert_code(0);
    }
    assert!(demo.terminate(DEADLINE).await.unwrap().success());
    user.assert_nothing_is_left();
}

#[tokio::test]
async fn stopped_demo_does_not_ask_to_keep_its_disks() {
    let user = User::new().await;
    let route = "[[route]]\npath = '/own'\ncommand = ['ringway', 'mcp-demo']\nstate = 'shared'";
    user.write("ringway.toml", route);
    let mut demo = spawn(&user, "demo --any-ports", Ready::Stdout("Ctrl-C")).await;
    let printed = demo.stdout().join("\n");
    let url = printed.split_whitespace().find(|word| word.ends_with("/own")).unwrap();
    binaries::run_ringway(&["call", url, "count"]).await.unwrap().assert_code(0);

    assert!(demo.terminate(DEADLINE).await.unwrap().success());
    assert!(!demo.log().contains("keep state_dir"), "{}", demo.log());
}

#[tokio::test]
async fn interrupted_chaos_leaves_nothing_behind() {
    let user = user_with_production_config().await;
    let line = "chaos --config project/node.toml --faults freeze --pause 0 --call count";
    let mut chaos = spawn(&user, line, Ready::Stderr("chaos: freeze")).await;
    let started = system::descendants(chaos.pid());
    assert!(started.iter().any(|process| process.command.contains("mcp-demo")));
    chaos.signal(libc::SIGINT).unwrap();
    assert_eq!(chaos.wait(DEADLINE).await.unwrap().code(), Some(130));
    user.assert_nothing_is_left();
    let is_started = |process: &system::ProcessInfo| started.iter().any(|known| known.pid == process.pid);
    assert!(system::is_portable() || !system::live_processes().iter().any(is_started));
}

#[tokio::test]
async fn chaos_fails_only_the_server_that_loses_state() {
    let user = User::new().await;
    let flags = "--faults kill --pause 0 --seed 1 --call count --read count --";
    let lost = user.json("chaos", &format!("{flags} fixture-mcp"), 1).await;
    let counts = |report: &Value| {
        ["told", "failed", "lost_state", "silent_resets"]
            .map(|key| report["faults"][0][key].as_u64().unwrap())
    };
    assert_eq!(counts(&lost), [1, 0, 1, 0], "{lost}");
    assert_eq!(lost["problems"][0]["setting"], "state");
    let kept = user.json("chaos", &format!("{flags} ringway mcp-demo"), 0).await;
    assert_eq!(counts(&kept), [0; 4], "{kept}");
    assert_eq!(kept["faults"][0]["nodes"], lost["faults"][0]["nodes"]);
}

#[tokio::test]
async fn chaos_passes_a_refusal_and_fails_a_silent_reset() {
    let user = User::new().await;
    let route = "[[route]]\npath = '/a'\ncommand = ['fixture-mcp']\n";
    let flags = "--config node.toml --faults kill --pause 0 --seed 1 --call count";
    user.write("node.toml", route);
    let told = user.json("chaos", flags, 0).await;
    assert_eq!([&told["faults"][0]["told"], &told["faults"][0]["failed"]], [1, 0], "{told}");

    // The setting is wrong for a server with a counter.
    user.write("node.toml", &format!("{route}stateless = true"));
    let silent = user.json("chaos", &format!("{flags} --read count"), 1).await;
    assert_eq!([&silent["faults"][0]["told"], &silent["faults"][0]["silent_resets"]], [0, 1], "{silent}");
    let problem = &silent["problems"][1];
    assert!(
        problem["setting"] == "stateless" && problem["message"].as_str().unwrap().contains("reset silently")
    );
}

#[tokio::test]
async fn chaos_counts_a_sidecar_as_lost_with_its_host() {
    let user = User::new().await;
    let [one, other] = [Upstream::fixture().await.unwrap(), Upstream::fixture().await.unwrap()];
    let servers = format!("--upstream {} --upstream {}", one.url, other.url);
    let report = user
        .json("chaos", &format!("--nodes 2 --faults kill --pause 0 --call count --read count {servers}"), 1)
        .await;
    let [problem] = &report["problems"].as_array().unwrap()[..] else { panic!("{report}") };
    assert!(problem["message"].as_str().unwrap().contains("lost with its host"), "{report}");
}

#[tokio::test]
async fn chaos_fails_a_saved_lock_that_names_the_host() {
    let user = User::new().await;
    let script =
        "ln -sf $(uname -n)-1 SingletonLock; uname -n | tee a.lock b.lock >log; exec ringway mcp-demo";
    let route =
        format!("path = '/a'\ncommand = ['sh', '-c', '{script}']\nstate = true\nstate_exclude = 'a.lock'");
    user.write("node.toml", &format!("[[route]]\n{route}"));
    let report = user.json("chaos", "--config node.toml --faults kill --pause 0 --call count", 1).await;
    let [problem] = &report["problems"].as_array().unwrap()[..] else { panic!("{report}") };
    assert!(problem["setting"] == "state_exclude" && problem["message"].as_str().unwrap().contains("b.lock"));
}

#[tokio::test]
#[ignore = "takes half a minute"]
async fn chaos_fails_a_server_that_cannot_restart() {
    let user = User::new().await;
    // The server starts once for the first tool list, and once for each session.
    user.write("server", "for n in 1 2 3 4; do mkdir lock$n && exec ringway mcp-demo; done; exit 1");
    let report = user.json("chaos", "--faults kill --pause 0 -- sh server", 1).await;
    assert!(report["faults"][0]["failed"].as_u64().unwrap() > 0);
    assert_eq!(report["faults"][0]["recovery_s"], Value::Null);
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn imported_servers_pass_chaos_only_with_durable_state() {
    let user = User::new().await;
    user.install(&prepared::program("node").unwrap(), "node").await;
    user.install(&prepared::npm("typescript").unwrap().dir.join("node_modules"), "node_modules").await;
    let fastmcp = Upstream::fastmcp().await.unwrap();
    let script =
        |name| user.home.join(format!("node_modules/@modelcontextprotocol/server-{name}/dist/index.js"));
    let graph = user.home.join("graph.jsonl").display().to_string();
    let servers = json!({ "mcpServers": {
        "files": { "command": "node", "args": [script("filesystem"), user.home.join("project")] },
        "memory": { "command": "node", "args": [script("memory")], "env": { "MEMORY_FILE_PATH": graph } },
        "notes": { "type": "http", "url": fastmcp.url },
    } });
    user.write(".mcp.json", &servers.to_string());

    let config = user.run("import .mcp.json", 0).await.stdout;
    user.write("ringway.toml", &config);
    user.run("check ringway.toml", 0).await;
    let list = user.run("tools --config ringway.toml", 0).await.stdout;
    assert!(["read_graph", "list_directory", "notebook"].iter().all(|tool| list.contains(tool)));

    let flags = r#"--config ringway.toml --pause 0 --read read_graph
        --call create_entities {"entities":[{"name":"{id}","entityType":"test","observations":[]}]}"#;
    let memory = json!(["node", script("memory")]);
    let unsaved =
        format!("[[route]]\npath = '/memory'\ncommand = {memory}\nenv.MEMORY_FILE_PATH = '{graph}'\n");
    user.write("ringway.toml", &unsaved);
    let report = user.run(&format!("chaos --faults kill {flags}"), 1).await.stdout;
    assert!(report.contains("problem: /memory: state is lost") && report.contains("`state = true`"));

    user.write("ringway.toml", &format!("{unsaved}state = true"));
    let report = user.json("chaos", &format!("--faults drain --route /memory {flags}"), 1).await;
    assert_eq!(report["problems"][0]["setting"], "state", "the file is still outside the state folder");

    user.write("ringway.toml", &config);
    let report = user.json("chaos", flags, 0).await;
    for fault in [0, 1, 2, 3].map(|index| &report["faults"][index]) {
        assert!(fault["sessions"].as_u64() >= Some(3) && fault["lost_state"] == 0, "{fault}");
    }
}
