//! Tests the command line: exit codes, error messages and `drain`.

use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::real::{Plan, Session, places, run_ringway, wait_until};
use serde_json::Value;

use super::prepare::{HttpSetup, counting_cluster};

/// `ringway drain` reports completion just before the node's process exits.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// A configuration with routes of every kind.
const EXAMPLE: &str = r#"name = "a"
listen = "0.0.0.0:8080"
peer = "0.0.0.0:7400"
advertise = "10.0.0.1:7400"
admin = "127.0.0.1:9400"
seeds = ["10.0.0.2:7400", "ringway-headless:7400"]
secret_file = "cluster.key"

[[route]]
path = "/mcp"                         # an MCP server over HTTP; several = replicas, a session stays on its own
upstream = ["http://127.0.0.1:3001/mcp"]

[[route]]
path = "/careful"                     # a session whose owner is gone is answered with 404
upstream = ["http://127.0.0.1:3002/mcp", "http://127.0.0.1:3003/mcp"]
on_loss = "expire"                    # when the owner is gone: "reinitialize" (default) or "expire" (404)
idle_timeout = "30m"
max_sessions = 200

[[route]]
path = "/graphql"                     # not MCP: no affinity, any node serves it
affinity = "none"
upstream = ["http://127.0.0.1:4000/graphql"]

[[route]]
path = "/jobs"                        # any HTTP service, affinity by a key that the client sends
affinity = { header = "X-Job-Id" }    # or { cookie = "sid" } or { query = "sid" }
upstream = ["http://127.0.0.1:4001"]
"#;

/// Writes a config file and, next to it, the secret file that the example refers to.
async fn write_config(text: &str) -> PathBuf {
    let dir = places::scratch("config").unwrap();
    let secret = run_ringway(&["secret"]).await.unwrap();
    std::fs::write(dir.join("cluster.key"), secret.stdout).unwrap();
    let path = dir.join("ringway.toml");
    std::fs::write(&path, text).unwrap();
    path
}

#[tokio::test]
async fn example_config_is_valid() {
    let path = write_config(EXAMPLE).await;
    run_ringway(&["check", path.to_str().unwrap()]).await.unwrap().assert_code(0);
}

#[tokio::test]
async fn check_warns_and_exits_with_0() {
    for (text, warning) in [
        ("name = 'a'", "warning: there is no route"),
        ("[[route]]\npath = '/a'\ncommand = 'cat'", "auth: none, open to anyone"),
        ("[[route]]\npath = '/a'\ncommand = 'cat'", "note on /a: the files in its home stay on one host"),
        ("auth = { header = 'X-User' }\nupstream = 'http://127.0.0.1:9'", "auth: the header x-user"),
        ("", "warning: the file is empty"),
        ("\u{feff} \n", "warning: the file is empty"),
        (
            "[[route]]\npath = '/a'\ncommand = 'npx -y s3cret'",
            "warning: command of /a: the program \"npx ...\"",
        ),
    ] {
        let path = write_config(text).await;
        let output = run_ringway(&["check", path.to_str().unwrap()]).await.unwrap().assert_code(0);
        assert!(output.stdout.contains(warning) && !output.stdout.contains("s3cret"), "{}", output.stdout);
    }
}

#[tokio::test]
async fn reports_all_config_errors_with_line_numbers() {
    let mistakes = EXAMPLE
        .replace("listen = \"0.0.0.0:8080\"", "lissten = \"0.0.0.0:8080\"")
        .replace("on_loss = \"expire\" ", "on_loss = \"forget\" ")
        .replace("idle_timeout = \"30m\"", "idle_timeout = \"soon\"")
        .replace("affinity = \"none\"", "affinity = \"some\"");
    let lines: Vec<usize> = ["lissten", "\"forget\"", "\"soon\"", "\"some\""]
        .iter()
        .map(|mistake| mistakes.lines().position(|line| line.contains(mistake)).unwrap() + 1)
        .collect();
    let path = write_config(&mistakes).await;
    let check = run_ringway(&["check", path.to_str().unwrap()]).await.unwrap();
    let node = run_ringway(&["node", "--config", path.to_str().unwrap()]).await.unwrap();
    for output in [check, node] {
        assert_eq!(output.code, Some(2), "{}{}", output.stdout, output.stderr);
        let printed = output.stdout + &output.stderr;
        for (line, word) in lines.iter().zip(["lissten", "forget", "soon", "some"]) {
            let named = printed.contains(&format!("line {line}")) || printed.contains(&format!(":{line}"));
            assert!(named && printed.contains(word), "line {line} ({word}) is not reported:\n{printed}");
        }
    }
}

#[tokio::test]
async fn mcp_servers_file_is_recognized_and_imported() {
    let servers = r#"{ "mcpServers": { "My Notes": { "command": "cat" }, "off": { "disabled": true } } }"#;
    let path = write_config(servers).await;
    let file = path.to_str().unwrap();
    for args in [["check", file].as_slice(), &["node", "--config", file]] {
        let output = run_ringway(args).await.unwrap();
        assert!(output.code == Some(2) && output.stderr.contains("ringway import"), "{}", output.stderr);
    }
    let output = run_ringway(&["import", "--offline", file]).await.unwrap();
    assert!(output.code == Some(0) && output.stderr.contains("left out \"off\""), "{}", output.stderr);
    std::fs::write(&path, output.stdout).unwrap();
    let output = run_ringway(&["check", file]).await.unwrap();
    assert!(
        output.code == Some(0) && output.stdout.contains("/my-notes -> "),
        "{}{}",
        output.stdout,
        output.stderr
    );
}

#[tokio::test]
async fn wrong_urls_are_logged_with_a_hint() {
    let server = Plan::nodes(1).start().await.unwrap();
    let sse = server.node("a").url("/sse");
    let tls = sse.replace("http:", "https:");
    let config =
        format!("[[route]]\npath = '/a'\nupstream = '{sse}'\n[[route]]\npath = '/b'\nupstream = '{tls}'");
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let node = cluster.node("a");
    for (path, remedy) in [("/a", "with transport ="), ("/b", "does not speak TLS"), ("/c", "/a, /b")] {
        let url = node.url(path);
        let client = tokio::spawn(async move { drop(Session::open(&url).await) });
        wait_until(remedy, LOG_TIMEOUT, async || node.process.log().contains(remedy)).await;
        client.abort();
    }
}

#[tokio::test]
async fn port_in_use_error_names_the_flag() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = listener.local_addr().unwrap().to_string();
    let flags = ["--listen", "--admin", "--peer"];
    for flag in flags {
        let mut args = vec!["node", "--name", "a"];
        args.extend(
            flags.into_iter().flat_map(|other| [other, if other == flag { &taken } else { "127.0.0.1:0" }]),
        );
        let output = run_ringway(&args).await.unwrap().assert_code(1);
        assert!(output.stderr.contains(&format!("change it with {flag}")), "{}", output.stderr);
    }
}

#[tokio::test]
async fn non_loopback_node_requires_secret() {
    let loopback = ["--listen", "127.0.0.1:0", "--peer", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
    for (flag, seeds) in [("--peer", &[][..]), ("--listen", &["--seed", "127.0.0.1:9"])] {
        let mut args = vec!["node", "--name", "a", "--upstream", "http://127.0.0.1:9/mcp"];
        for pair in loopback.chunks(2) {
            args.extend([pair[0], if pair[0] == flag { "0.0.0.0:0" } else { pair[1] }]);
        }
        args.extend(seeds);
        let output = run_ringway(&args).await.unwrap();
        assert_eq!(output.code, Some(2), "{flag}: {}", output.stderr);
        assert!(output.stderr.contains("ringway secret"), "{flag}: no remedy: {}", output.stderr);
        assert_eq!(output.stdout, "", "{flag}");
    }
}

#[tokio::test]
async fn route_with_command_and_upstream_is_rejected() {
    let route = "path = \"/shell\"\ncommand = [\"cat\"]\nupstream = \"http://127.0.0.1:1\"\n";
    let path = write_config(&format!("name = \"a\"\n\n[[route]]\n{route}")).await;
    let output = run_ringway(&["check", path.to_str().unwrap()]).await.unwrap().assert_code(2);
    assert!(output.stderr.contains("line 5") && output.stderr.contains("both"), "{}", output.stderr);
}

#[tokio::test]
async fn usage_errors_exit_with_2_and_failures_with_1() {
    for args in
        [["node", "--no-such-flag"].as_slice(), &["no-such-command"], &["check"], &["check", "/no/such/file"]]
    {
        let output = run_ringway(args).await.unwrap();
        assert_eq!(output.code, Some(2), "{args:?}: {}", output.stderr);
        assert!(!output.stderr.is_empty(), "{args:?}");
    }
    // Nothing listens on the discard port.
    let output = run_ringway(&["members", "--admin", "http://127.0.0.1:9"]).await.unwrap().assert_code(1);
    assert!(output.stderr.contains("127.0.0.1:9"), "{}", output.stderr);
}

#[tokio::test]
async fn secret_command_prints_one_fresh_secret() {
    let (one, other) = (run_ringway(&["secret"]).await.unwrap(), run_ringway(&["secret"]).await.unwrap());
    assert_eq!((one.code, other.code), (Some(0), Some(0)));
    assert_eq!(one.stdout.lines().count(), 1, "{}", one.stdout);
    // 32 bytes are 43 characters in base64 and 64 in hex.
    assert!(one.stdout.trim().len() >= 43, "{}", one.stdout);
    assert_ne!(one.stdout, other.stdout);
}

#[tokio::test]
async fn version_flag_prints_name_and_version() {
    let output = run_ringway(&["--version"]).await.unwrap();
    let words: Vec<&str> = output.stdout.split_whitespace().collect();
    // A release build appends its commit.
    assert_eq!(words[..2], ["ringway", env!("CARGO_PKG_VERSION")], "{}", output.stdout);
}

#[tokio::test]
async fn every_command_has_help() {
    let commands = [
        "node", "demo", "secret", "check", "ready", "members", "ring", "sessions", "locate", "end", "events",
        "drain", "mcp-demo",
    ];
    let help = run_ringway(&["--help"]).await.unwrap().assert_code(0);
    for command in commands {
        assert!(help.stdout.contains(command), "`ringway --help` does not name {command}:\n{}", help.stdout);
        let usage = run_ringway(&[command, "--help"]).await.unwrap().assert_code(0).stdout;
        assert!(usage.contains("Usage"), "{command}: {usage}");
        assert_eq!(run_ringway(&["help", command]).await.unwrap().assert_code(0).stdout, usage);
    }
    assert_eq!(run_ringway(&["help"]).await.unwrap().assert_code(0).stdout, help.stdout);
    assert!(run_ringway(&["help", "chek"]).await.unwrap().assert_code(2).stderr.contains("'check'"));
}

#[tokio::test]
async fn completions_omit_hidden_commands() {
    for shell in ["bash", "fish", "zsh"] {
        let script = run_ringway(&["completions", shell]).await.unwrap().stdout;
        assert!(script.contains("upstreams") && script.contains("secret-file"), "{shell}: {script}");
        assert!(!script.contains("guardian") && !script.contains("exit-with-stdin"), "{shell}: {script}");
    }
}

#[tokio::test]
async fn man_writes_a_page_per_command() {
    let dir = places::scratch("man").unwrap().join("man1");
    let output = run_ringway(&["man", dir.to_str().unwrap()]).await.unwrap();
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    let page = |name: &str| std::fs::read_to_string(dir.join(name));
    assert!(page("ringway.1").unwrap().contains(r"ringway\-node(1)"));
    assert!(page("ringway-node.1").unwrap().contains(r"secret\-file"));
    assert!(page("ringway-state-export.1").is_ok() && page("ringway-guardian.1").is_err());

    let output = run_ringway(&["man", dir.join("ringway.1").to_str().unwrap()]).await.unwrap();
    assert!(output.code == Some(1) && output.stderr.contains("ringway.1"), "{}", output.stderr);
}

#[tokio::test]
async fn drain_reports_progress_until_node_leaves() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let owner = cluster.owner("a", &session.id).await.unwrap();
    let output = cluster.run_cli(&owner, &["drain", "--deadline", "10"]).await;
    assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""), "{}", output.stdout);
    let lines: Vec<&str> = output.stdout.lines().collect();
    // The count is 0 if the session was handed over before the command's first poll.
    let first = ["1 session", "0 sessions"].map(|left| format!("{owner} is draining: {left} left"));
    assert!(first.iter().any(|first| lines[0].starts_with(first)), "{}", output.stdout);
    assert!(lines[lines.len() - 1].starts_with(&format!("{owner} left after ")), "{}", output.stdout);
    let status = cluster.take(&owner).process.wait(EXIT_TIMEOUT).await.unwrap();
    assert_eq!(status.code(), Some(0));

    let other = cluster.names().remove(0);
    assert_eq!(session.count(&cluster.url(&other), 2).await.unwrap(), 1);
    let output = cluster.run_cli(&other, &["drain", "--json"]).await.assert_code(0);
    let lines: Vec<Value> = output.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let last = &lines[lines.len() - 1];
    assert!(last["name"] == other && last["phase"] == "left" && last["seconds"].is_f64(), "{last}");
    let status = cluster.take(&other).process.wait(EXIT_TIMEOUT).await.unwrap();
    assert_eq!(status.code(), Some(0));
}
