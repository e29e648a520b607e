//! Tests that an imported file works as it is, and keeps callers apart once it has `auth`.

use super::*;
use crate::StateScope::{Caller, Session, Shared};
use crate::{Config, ConfigErrors};

const AUTH: &str = "auth.header = 'X-User'\n";

/// Imports a project that this host lacks.
fn import_project(command: &str, env: &Value) -> Imported {
    let file = json!({ "a": { "command": command, "env": env } }).to_string();
    import(Path::new("/no-project/.mcp.json"), file.as_bytes(), Some("/mcp")).expect("a server")
}

fn load_text(text: &str) -> Result<Config, ConfigErrors> {
    load(Some((Path::new("/node.toml"), text)), Flags::default())
}

#[test]
fn auth_alone_gives_each_caller_a_state() {
    let puppeteer = json!({ "PUPPETEER_LAUNCH_OPTIONS": r#"{"userDataDir":"/mine"}"# });
    for (command, env, open_scope, expected) in [
        ("npx -y @modelcontextprotocol/server-memory@1", json!({}), Shared, "/s/graph.jsonl"),
        ("mcp-server-memory", json!({ "MEMORY_FILE_PATH": "./mine.json" }), Shared, "/s/graph.jsonl"),
        ("env MEMORY_FILE_PATH=/mine mcp-server-memory", json!({}), Shared, "/s/graph.jsonl"),
        (
            "npx @playwright/mcp --user-data-dir=/mine --output-dir mine",
            json!({}),
            Session,
            "/s/.home/playwright",
        ),
        (
            "npx chrome-devtools-mcp --userDataDir ~/mine --headless",
            json!({}),
            Session,
            r#"mcp", "--headless"]"#,
        ),
        ("npx chrome-devtools-mcp@latest", json!({}), Session, r#"latest", "--headless"]"#),
        ("mcp-server-puppeteer", puppeteer, Session, "/s/.home/puppeteer"),
    ] {
        let imported = import_project(command, &env);
        assert!(!imported.toml.contains("mine"), "{}", imported.toml);
        assert_eq!(
            imported.warnings.concat().contains("starts empty"),
            format!("{command}{env}").contains("mine")
        );

        for (top, scope) in [("", open_scope), (AUTH, Caller)] {
            let config = load_text(&format!("sandbox = false\n{top}{}", imported.toml)).expect(command);
            let command = config.routes[0].command().expect("a command");
            assert_eq!(command.state.scope, Some(scope));
            assert_eq!(command.state.retention.is_some(), scope == Session);
            let launch = command.launch(Some("/s"), &BTreeMap::new());
            assert!(format!("{launch:?}").contains(expected), "{launch:?}");
        }
    }
}

#[test]
fn database_without_a_path_is_kept_in_the_home() {
    let route = &routes(&import_project("uvx mcp-server-sqlite", &json!({})))[0];
    assert_eq!(route["command"], json!(["uvx", "mcp-server-sqlite", "--db-path", "{home}/data.db"]));
}

#[test]
fn known_server_in_a_script_gets_a_state_unless_the_script_overrides_it() {
    for (script, has_state) in [
        ("npx -y @modelcontextprotocol/server-memory;", true),
        ("npx @playwright/mcp --headless", true),
        ("npx @playwright/mcp --user-data-dir /a", false),
        ("npx chrome-devtools-mcp --browserUrl=http://h", false),
    ] {
        let file = json!({ "a": { "command": "sh", "args": ["-c", script] } }).to_string();
        let Imported { toml, warnings, .. } =
            import(Path::new("/no-project/.mcp.json"), file.as_bytes(), None).expect("a server");
        assert_eq!(toml.contains("\nstate = \"caller\""), has_state, "{toml}");
        assert_eq!(warnings.concat().contains("same browser logins"), !has_state, "{warnings:?}");
        assert!(warnings.concat().contains("its script chooses"), "{warnings:?}");
    }
}

#[test]
fn misplaced_settings_share_no_state() {
    let text = import_project("mcp-server-memory", &json!({})).toml;
    for (text, expected) in [
        (format!("{text}{AUTH}"), "would share the state of /a"),
        (text.replace("state = \"caller\"", "state = true"), "state_without_auth is for"),
    ] {
        assert!(load_text(&text).expect_err(&text).to_string().contains(expected), "{text}");
    }
}

#[test]
fn warns_of_all_that_callers_still_share() {
    for (command, env, expected) in [
        ("playwright-mcp", json!({ "PLAYWRIGHT_MCP_CDP_ENDPOINT": "ws://h" }), "same browser logins"),
        ("npx chrome-devtools-mcp -u http://h", json!({}), "same browser logins"),
        ("npx chrome-devtools-mcp --autoConnect", json!({}), "same browser logins"),
        ("mcp-server-filesystem /a", json!({}), "share the folders"),
        ("npx @modelcontextprotocol/server-memory@0.6.2", json!({}), "one graph for all"),
        ("cross-env MEMORY_FILE_PATH=/a mcp-server-memory", json!({}), "share the MEMORY_FILE_PATH"),
        ("uvx mcp-server-git", json!({}), "share the repositories"),
        ("uvx mcp-server-sqlite --db-path /a.db", json!({}), "share the database"),
        ("docker run -v v:/data mcp/memory", json!({}), "share all volumes"),
        ("node a.js", json!({}), "share its cwd"),
        ("x ~/a.sock", json!({}), "gives all callers a.sock of"),
        ("uv --directory ${HOME} run x", json!({}), "share the whole home"),
        ("x", json!({ "HOME": "/a" }), "share the HOME"),
    ] {
        let Imported { warnings, toml, .. } = import_project(command, &env);
        assert!(warnings.concat().contains(expected) && !toml.contains("\nstate"), "{toml}");
    }
}

#[test]
fn paths_below_the_home_are_copied_or_linked() {
    let none = Value::Null;
    for (command, expected, copies, files) in [
        ("docker run image ~/a", "docker run image ~/a", &none, &json!([".docker"])),
        ("x ~ --dir=~/a/ ~b ~/../c", "x {home} --dir={home}/a/ ~b ${env:HOME}/../c", &json!(["a"]), &none),
        (
            "mcp-server-filesystem ~/a/ ${userHome}/b /c",
            "mcp-server-filesystem ~/a ~/b /c",
            &json!(["a", "b"]),
            &none,
        ),
        (
            "npx server-filesystem@2025.3 ~/a",
            "npx server-filesystem@2025.3 ~/a {home}/a",
            &json!(["a"]),
            &none,
        ),
        ("mcp-server-filesystem", "mcp-server-filesystem ~", &none, &none),
        ("x ~/a:~/b:/c", "x {home}/a:{home}/b:/c", &json!(["a", "b"]), &none),
        ("~/bin/x", "${env:HOME}/bin/x", &none, &none),
        (
            "uv --directory ~/a run x --dir ~/b",
            "uv --directory ${env:HOME}/a run x --dir {home}/b",
            &json!(["b"]),
            &json!(["a"]),
        ),
        ("node ~/a ~/a/b", "node ${env:HOME}/a {home}/a/b", &json!(["a/b"]), &none),
        ("x ~/a/bin/python", "x ${env:HOME}/a/bin/python", &none, &json!(["a/bin/python"])),
    ] {
        let entry = json!({ "command": command, "env": { "HOME": "${HOME}" } });
        let route = &routes(&convert_server(&entry))[0];
        assert_eq!(route["command"], expected.split(' ').collect::<Value>());
        assert_eq!((&route["home_copies"], &route["home_files"]), (copies, files), "{command}");
    }
}

#[test]
fn named_file_becomes_each_users_own() {
    let literal = format!("x {}/no-such.db", std::env::home_dir().expect("a home").display());
    for (command, expected, file) in [
        ("uvx mcp-server-sqlite --db-path ~/no-such.db", "{home}/no-such.db", "no-such.db"),
        ("x --url=sqlite:///${HOME}/no/such.db", "--url=sqlite:///{home}/no/such.db", "no/such.db"),
        ("x --file ~/.no-such", "{home}/.no-such", ".no-such"),
        ("x --db-path ~/no-such", "{home}/no-such", "no-such"),
        ("x file:~/no-such.db?mode=rwc", "file:{home}/no-such.db?mode=rwc", "no-such.db"),
        ("x /a.db,~/no-such.db", "/a.db,{home}/no-such.db", "no-such.db"),
        ("x --db=./such.db", "--db={home}/no/such.db", "no/such.db"),
        (&literal, "{home}/no-such.db", "no-such.db"),
    ] {
        let route = &routes(&convert_server(&json!({ "command": command, "cwd": "~/no" })))[0];
        assert_eq!(route["command"].as_array().and_then(|words| words.last()), Some(&json!(expected)));
        assert_eq!(route["home_files"].is_null(), file.starts_with("no/"), "{command}");
        assert_eq!((&route["home_copies"], &route["state"]), (&json!([file]), &Value::Null));
    }
    for command in ["node ~/no-such.js", "uvx --from ~/no-such x", "x /srv/~/a.db"] {
        assert!(!convert_server(&json!({ "command": command })).toml.contains("home_copies"), "{command}");
    }
}

#[test]
fn says_what_the_private_home_changes() {
    for (command, expected) in [
        (json!("x"), "a server's own restrictions"),
        (json!(["x", r#"{"root":"${HOME}/a"}"#]), "all callers share a path of your home"),
        (json!("uvx awslabs.core-mcp-server"), r#"# home_files = [".aws"]"#),
        (json!(["sh", "-c", ". ~/.profile; x"]), "each caller's private folder"),
    ] {
        let text = convert_server(&json!({ "command": command })).toml;
        assert!(text.contains(expected), "{text}");
    }
}
