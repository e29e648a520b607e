//! Tests what commands take from `./ringway.toml` to reach a running node.

use std::net::{Ipv4Addr, TcpListener};

use cluster_tests::real::binaries::CommandOutput;
use cluster_tests::real::process::{Process, Ready};

use super::spawn;
use super::user::{DEADLINE, User};

const ROUTE: &str = "[[route]]\npath = '/own'\ncommand = ['ringway', 'mcp-demo']";

/// Starts a node from `ringway.toml`, and then writes the node's ports there. Returns the admin address too.
async fn start_node(user: &User) -> (Process, String) {
    let write_file = |listen: &str, admin: &str| {
        let node = "peer = '127.0.0.1:0'\nstate_dir = 'project'";
        let access = format!("listen = '{listen}'\nadmin = '{admin}'\nadmin_token_file = 'admin.token'");
        user.write("ringway.toml", &format!("{node}\n{access}\n{ROUTE}"));
    };
    user.write("admin.token", "\u{feff}a-token-as-notepad-saves-it\r\n");
    write_file("localhost:0", "localhost:0");
    let node = spawn(user, "node", Ready::Stdout("ringway ready ")).await;

    let ready = node.stdout().join("\n");
    let address = |key| ready.split_whitespace().find_map(|word| word.strip_prefix(key)).unwrap();
    write_file(address("listen="), address("admin="));
    (node, address("admin=").to_owned())
}

pub(super) async fn run(user: &User, line: &str, variables: &[(&str, &str)], code: i32) -> CommandOutput {
    let output = user.command(line).envs(variables.iter().copied()).output();
    let output = tokio::time::timeout(DEADLINE, output).await.unwrap().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    CommandOutput { code: output.status.code(), stdout, stderr }.assert_code(code)
}

#[tokio::test]
async fn commands_reach_the_node_of_the_file() {
    let user = User::new().await;
    let (_node, admin) = start_node(&user).await;
    run(&user, "members", &[], 0).await;
    run(&user, &format!("members --admin {admin}"), &[], 0).await;
    assert_eq!(run(&user, "call /own count", &[], 0).await.stdout.trim(), "1");
    assert!(run(&user, "tools /own", &[], 0).await.stdout.contains("/own: 2 tools"));
}

#[tokio::test]
async fn second_node_of_the_file_exits_with_3() {
    let user = User::new().await;
    let _node = start_node(&user).await;
    assert!(run(&user, "node", &[], 3).await.stderr.contains("another node named"));
    run(&user, "node --name other", &[], 1).await;
}

#[tokio::test]
async fn commands_reach_the_demo_of_the_file() {
    let user = User::new().await;
    // No other test takes a port at an address that is derived from this process's id.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let ip = if cfg!(target_os = "linux") { [127, high + 1, middle, low] } else { [127, 0, 0, 1] };
    let reserved = [(); 2].map(|()| TcpListener::bind((Ipv4Addr::from(ip), 0)).unwrap());
    let [listen, admin] = reserved.map(|listener| listener.local_addr().unwrap());
    let node = format!("listen = '{listen}'\nadmin = '{admin}'");
    user.write("admin.token", "a-token-that-the-demo-lacks");
    user.write("ringway.toml", &format!("{node}\nadmin_token_file = 'admin.token'\n{ROUTE}"));

    let mut demo = spawn(&user, "demo --nodes 1", Ready::Stdout("Ctrl-C")).await;
    run(&user, "members", &[], 0).await;
    assert_eq!(run(&user, "call /own count", &[], 0).await.stdout.trim(), "1");
    assert!(!demo.stdout().join("\n").contains("need --admin"));

    let mut second = spawn(&user, "demo --nodes 1", Ready::Stdout("Ctrl-C")).await;
    assert!(second.stdout().join("\n").contains("need --admin"));
    for demo in [&mut second, &mut demo] {
        assert!(demo.terminate(DEADLINE).await.unwrap().success());
    }
}

#[tokio::test]
async fn token_file_may_be_named_without_the_file() {
    let user = User::new().await;
    let (node, admin) = start_node(&user).await;
    let ready = node.stdout().join("\n");
    let listen = ready.split_whitespace().find_map(|word| word.strip_prefix("listen=")).unwrap();
    let no_file = ("RINGWAY_CONFIG", "absent.toml");
    let members = format!("members --admin {admin}");

    assert!(run(&user, &members, &[no_file], 1).await.stderr.contains("requires an admin token"));
    run(&user, &members, &[no_file, ("RINGWAY_ADMIN_TOKEN_FILE", "admin.token")], 0).await;
    run(&user, &format!("{members} --token-file admin.token"), &[no_file], 0).await;
    run(&user, &format!("tools {listen}/own --admin {admin} --token-file admin.token"), &[no_file], 0).await;

    let refused = run(&user, &members, &[("RINGWAY_ADMIN_TOKEN_FILE", "absent.token")], 1).await;
    assert!(refused.stderr.contains("absent.token: No such file"), "{}", refused.stderr);
}

#[tokio::test]
async fn update_of_a_merged_route_covers_its_members() {
    let user = User::new().await;
    // No registry is asked about a URL.
    let route =
        |path| format!("[[route]]\npath = '{path}'\ncommand = ['npx', '-y', 'http://127.0.0.1:1/a.tgz']\n");
    let merged = "[[route]]\npath = '/all'\nmerge = [{ route = '/member' }]";
    user.write("ringway.toml", &format!("{}{}{merged}", route("/member"), route("/other")));
    let printed = user.run("update /all", 0).await.stdout;
    assert!(printed.contains("/member: skipped") && !printed.contains("/other"), "{printed}");
}

#[tokio::test]
async fn version_is_a_command() {
    let user = User::new().await;
    assert_eq!(user.run("version", 0).await.stdout, user.run("--version", 0).await.stdout);
}

#[tokio::test]
async fn errors_name_the_file() {
    let user = User::new().await;
    user.write("ringway.toml", &format!("admin = '127.0.0.1:1'\n{ROUTE}"));
    assert!(user.run("status", 1).await.stderr.contains("127.0.0.1:1 (the address in ringway.toml)"));
    assert!(
        user.run("update /own", 2).await.stderr.contains("ringway.toml: /own is not a route with a package")
    );

    user.write("ringway.toml", "tls = { cert = 'cert.pem', key = 'key.pem' }");
    assert!(user.run("call /own count", 2).await.stderr.contains("its certificate's name"));
}

#[tokio::test]
async fn unusable_file_is_reported_before_a_request() {
    let user = User::new().await;
    let file = user.home.join("ringway.toml");
    std::os::unix::fs::symlink("absent.toml", &file).unwrap();
    // The missing token keeps the command from connecting to the default address.
    let status = "status --token-file absent.token";
    assert!(user.run(status, 2).await.stderr.contains("the address in ringway.toml: No such file"));

    user.write("absent.toml", "admin = 127.0.0.1:1");
    assert!(user.run(status, 2).await.stderr.contains("the address in ringway.toml: its admin is not"));
    assert!(!user.run(&format!("{status} --admin 127.0.0.1:1"), 2).await.stderr.contains("ringway.toml"));
}
