//! Tests of the conversion of clients' files.

mod codex;
mod existing;
mod projects;
mod teams;
mod windows;

use super::*;
use crate::{Flags, Upstream, load};
use proptest::prelude::*;
use serde_json::json;
use std::collections::BTreeMap;

/// Imports a user's file, and asserts that the result is valid apart from missing variables and files.
fn convert(file: &str) -> Imported {
    let imported =
        import(Path::new("/project/.editor/claude_desktop_config.json"), file.as_bytes(), None).expect(file);
    let errors = load(Some((Path::new("/node.toml"), &imported.toml)), Flags::default()).err();
    for error in errors.unwrap_or_default().0 {
        let message = error.message.to_lowercase();
        assert!(
            ["is not set", "no such", "does not exist"].iter().any(|cause| message.contains(cause)),
            "{message}\n{}",
            imported.toml
        );
    }
    imported
}

fn convert_server(entry: &Value) -> Imported {
    convert(&json!({ "mcpServers": { "a": entry, "z": { "command": "z" } } }).to_string())
}

/// Returns the routes without `home`, after asserting that each command's is private.
fn routes(imported: &Imported) -> Value {
    let mut routes = toml::from_str::<Value>(&imported.toml).expect("TOML")["route"].take();
    for route in routes.as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        assert_eq!(route.remove("home"), route.get("command").map(|_| "private".into()));
    }
    routes
}

#[test]
fn accepts_json_dialects_that_editors_write() {
    let file = "\u{feff}// mine\r\n{ \"mcp\": { \"inputs\": [], \"servers\": {\r\n\
                /* \"old\": {}, */ \"a\": { \"command\": \"x\", \"args\": [\"//\", \"/*b*/\",], },\r\n}}}";
    assert_eq!(routes(&convert(file)), json!([{ "path": "/a", "command": ["x", "//", "/*b*/"] }]));
}

#[test]
fn converts_each_kind_of_server() {
    for (entry, mut expected, note) in [
        (
            json!({ "command": "${BIN:-x}", "args": ["${userHome}/../b", "${workspaceFolder}/a", 8], "timeout": 9 }),
            json!({ "command": ["${env:BIN:-x}", "${env:HOME}/../b", "/project/a", "8"] }),
            "Not converted: timeout.",
        ),
        (
            json!({ "command": "x", "cwd": "./w", "env": { "A": "$RW_A", "B": "$5", "KEY": "a$b", "N": 1 } }),
            json!({ "command": ["x"], "cwd": "/project/w", "env": { "A": "${env:RW_A}", "B": "$5", "KEY": "a$b", "N": "1" } }),
            "The value of KEY was copied",
        ),
        (
            json!({ "command": "npx", "args": ["mcp-remote", "A:${T}", "${file:key}"], "env": { "T": "t" } }),
            json!({ "command": ["npx", "mcp-remote", "A:${T}", "$${file:key}"], "env": { "T": "t" } }),
            "could be this route's upstream",
        ),
        (
            json!({ "command": "node ./a.js", "envFile": ".env" }),
            json!({ "command": ["node", "./a.js"], "cwd": "/project/", "env_file": "/project/.env" }),
            "all callers share its cwd",
        ),
        (
            json!({ "serverUrl": "http://h/sse?a=b", "headers": { "X": "Bearer ${input:my-token}", "Connection": "a" } }),
            json!({ "upstream": "http://h/sse?a=b", "transport": "sse", "headers": { "X": "Bearer ${env:MCP_INPUT_MY_TOKEN}" } }),
            "Needs the environment variable MCP_INPUT_MY_TOKEN.",
        ),
        (
            json!({ "type": "sse", "url": "${RW_URL}" }),
            json!({ "upstream": "${env:RW_URL}", "transport": "sse" }),
            "RW_URL",
        ),
        (
            json!({ "httpUrl": "http://h/sse", "oauth": {} }),
            json!({ "upstream": "http://h/sse" }),
            "logs users in",
        ),
        (
            json!({ "url": "unix:///a.sock#/mcp", "cwd": "/" }),
            json!({ "upstream": "unix:/a.sock:/mcp" }),
            ": cwd.",
        ),
        (
            json!({ "command": "x", "env": { "A": null, "B": "b" } }),
            json!({ "command": ["x"], "env": { "B": "b" } }),
            "Any copied value may be a secret",
        ),
        (
            json!({ "command": { "path": "x", "args": ["y"], "env": { "B": "b" }, "cwd": null }, "settings": {} }),
            json!({ "command": ["x", "y"], "env": { "B": "b" } }),
            "Not converted: settings.",
        ),
        (json!({ "url": "$RW_URL" }), json!({ "upstream": "${env:RW_URL}" }), "end it with /"),
    ] {
        let imported = convert_server(&entry);
        expected["path"] = "/a".into();
        assert_eq!(routes(&imported)[0], expected);
        assert!(imported.toml.contains(note), "{}", imported.toml);
    }
}

#[test]
fn converts_opencode_and_project_entries() {
    let file = json!({
        "mcp": { "a": { "type": "local", "command": ["x", "{file:k}", "{a}"], "environment": { "K": "{env:RW_K}" } } },
        "projects": { "/other": { "mcpServers": { "a": { "command": "./y" } } } },
    });
    let expected = json!([
        { "path": "/a", "command": ["x", "${file:/project/.editor/k}", "{a}"], "env": { "K": "${env:RW_K}" } },
        { "path": "/a-2", "command": ["./y"], "cwd": "/other/" },
    ]);
    assert_eq!(routes(&convert(&file.to_string())), expected);
}

#[test]
fn tool_filters_become_rules() {
    let deny = json!({ "name": ["rm"], "deny": true });
    for (mut entry, expected) in [
        (json!({ "excludeTools": ["rm"] }), json!([deny, { "name": ["*"] }])),
        (
            json!({ "disabledTools": "rm", "includeTools": ["ls", "rm"] }),
            json!([deny, { "name": ["ls", "rm"] }]),
        ),
        (json!({ "disabled_tools": ["rm"] }), json!([deny, { "name": ["*"] }])),
        (json!({ "blockedTools": ["rm"] }), json!([deny, { "name": ["*"] }])),
        (json!({ "includeTools": [] }), json!([])),
        (json!({ "tools": ["*"], "disabledTools": [], "alwaysAllow": ["ls"] }), Value::Null),
    ] {
        entry["command"] = "x".into();
        assert_eq!(routes(&convert_server(&entry))[0]["tools"], expected);
    }
}

#[test]
fn skipped_servers_are_reported_with_a_reason() {
    for (entry, reason) in [
        (json!({ "command": "x", "disabled": true }), "disabled"),
        (json!({ "command": "x", "enabled": false }), "disabled"),
        (json!({ "command": "x", "isActive": false }), "disabled"),
        (json!({ "command": "x", "includeTools": ["a", "b"], "enabledTools": ["a"] }), "enabledTools"),
        (json!({ "command": "x", "sandboxEnabled": true }), "sandbox"),
        (json!({ "command": "x", "excludeTools": { "rm": true } }), "excludeTools"),
        (json!({ "command": "x", "args": ["$${A}"] }), "right before"),
        (json!({ "command": "x", "args": ["${A:-${B}}"] }), "nests"),
        (json!({ "type": "ws", "url": "ws://h" }), "transport"),
        (json!({ "url": "https://me:hidden@h/${A}" }), "password"),
        (json!({ "url": "http://h", "headers": { "X": "${file:key}" } }), "header X"),
        (json!({ "args": ["x"] }), "no command"),
    ] {
        let imported = convert_server(&entry);
        assert_eq!(routes(&imported), json!([{ "path": "/z", "command": ["z"] }]));
        assert!(imported.warnings[0].contains(reason), "{:?}", imported.warnings);
        assert!(imported.toml.contains(&imported.warnings[0]) && !imported.toml.contains("hidden"));
    }
}

#[test]
fn restrictions_outside_entries_are_applied_or_reported() {
    let server = json!({ "command": "x" });
    let file = json!({
        "mcpServers": { "a": server, "b": server, "c": server },
        "mcp": { "allowed": ["a", "b"], "excluded": ["b"] },
        "tools": { "exclude": ["rm"] },
    });
    let imported = convert(&file.to_string());
    assert_eq!(routes(&imported), json!([{ "path": "/a", "command": ["x"] }]));
    assert!(imported.warnings.len() == 3 && imported.warnings[2].contains("add deny rules"));
}

#[test]
fn unknown_restrictions_are_reported() {
    for (mut file, key) in [
        (json!({ "projects": { "/p": { "disabledMcpServers": ["db"] } } }), Some("disabledMcpServers")),
        (json!({ "deniedMcpServers": [{ "serverCommand": ["x"] }] }), Some("deniedMcpServers")),
        (json!({ "mode": { "plan": { "tools": { "*": false } } } }), Some("mode")),
        (
            json!({ "assistant": { "profiles": { "p": { "context_servers": { "db": {} } } } } }),
            Some("assistant"),
        ),
        (json!({ "blocked": ["mcp__db__drop"] }), Some("blocked")),
        (json!({ "mcp": { "excluded": ["DB"] } }), Some("mcp.excluded")),
        (json!({ "theme": "dbx", "inputs": [{ "id": "db" }], "toolbar": { "title": true } }), None),
        (json!({ "projects": { "/p": { "allowedTools": [], "disabledMcpServers": ["other"] } } }), None),
    ] {
        file["mcpServers"] = json!({ "db": { "command": "x" } });
        let warnings = convert(&file.to_string()).warnings;
        let keys: Vec<_> = warnings.iter().filter_map(|warning| warning.split('"').nth(1)).collect();
        assert_eq!(keys, key.as_slice(), "{file}");
    }
}

#[test]
fn import_warns_about_each_copied_secret() {
    let args = |args: &[&str]| json!({ "command": "x", "args": args });
    let env = |name: &str, value: &str| json!({ "command": "x", "env": { name: value } });
    for (entry, label) in [
        (env("DATABASE_URL", "postgres://u:hidden@h/d"), Some("The value of DATABASE_URL")),
        (env("GH_PAT", "hidden"), Some("The value of GH_PAT")),
        (env("TOKEN", "${RW_A:-hidden}"), Some("The value of TOKEN")),
        (args(&["postgresql://u:hidden@localhost/db"]), Some("Argument 1")),
        (args(&["--api-key", "hidden"]), Some("Argument 2")),
        (args(&["--api-key=hidden", "a"]), Some("Argument 1")),
        (args(&["-e", "GITHUB_TOKEN=hidden"]), Some("Argument 2")),
        (args(&["--header", "Authorization: Bearer hidden"]), Some("Argument 2")),
        (json!({ "url": "http://h/mcp?a=b&api_key=hidden" }), Some("The URL")),
        (json!({ "url": "http://h/0123456789abcdef0123456789/mcp" }), Some("The URL")),
        (env("PATH", "/bin:/usr/bin"), None),
        (args(&["--api-key", "${RW_A}", "postgres://u:${RW_A}@h/d", "-e", "TOKEN"]), None),
        (
            json!({ "url": "http://h/mcp?key=${RW_A}", "headers": { "Authorization": "Bearer ${RW_A}" } }),
            None,
        ),
    ] {
        let text = convert_server(&entry).toml;
        let notes = text.lines().filter_map(|line| line.strip_prefix("# ")?.split_once(" was copied"));
        let labels: Vec<_> = notes.map(|(label, _)| label).collect();
        assert_eq!(labels, label.as_slice(), "{entry}");
    }
}

#[test]
fn urls_without_a_path_get_the_root() {
    for (url, expected) in [
        ("http://h:1", "http://h:1/"),
        ("http://h?a=/b", "http://h/?a=/b"),
        ("http://h:${RW_PORT}", "http://h:${env:RW_PORT}/"),
        ("unix:///a.sock", "unix:/a.sock:/"),
        ("http://h/", "http://h/"),
        ("http://h${RW_PATH}", "http://h${env:RW_PATH}"),
    ] {
        assert_eq!(routes(&convert_server(&json!({ "url": url })))[0]["upstream"], expected);
    }
}

#[test]
fn inputs_become_distinct_variables() {
    let file = json!({ "servers": {
        "a": { "command": "x", "args": ["${input:path}", "${input:a-b}"] },
        "b": { "command": "x", "args": ["${input:a_b}", "${input:a-b}"] },
    } });
    let expected = json!([
        { "path": "/a", "command": ["x", "${env:MCP_INPUT_PATH}", "${env:MCP_INPUT_A_B}"] },
        { "path": "/b", "command": ["x", "${env:MCP_INPUT_A_B_2}", "${env:MCP_INPUT_A_B}"] },
    ]);
    assert_eq!(routes(&convert(&file.to_string())), expected);
}

#[test]
fn names_become_distinct_paths() {
    let names = ["A B", "a/b", "x\n[[route]]", "笔记"];
    let servers = BTreeMap::from(names.map(|name| (name, json!({ "command": "x" }))));
    let expected =
        ["/a-b", "/a-b-2", "/x-route", "/server"].map(|path| json!({ "path": path, "command": ["x"] }));
    assert_eq!(routes(&convert(&json!({ "servers": servers }).to_string())), json!(expected));
}

#[test]
fn merged_route_lists_servers_without_login() {
    let server = json!({ "command": "x" });
    let file = json!({ "servers": { "all": server, "b": { "url": "http://h", "oauth": {} }, "c": server } });
    let merge = |path| import(Path::new("/mcp.json"), file.to_string().as_bytes(), Some(path));
    let imported = merge("/all").expect("a free path");
    let expected = json!({ "path": "/all", "merge": [{ "route": "/all-2" }, { "route": "/c" }] });
    assert_eq!(routes(&imported)[3], expected);
    assert!(imported.warnings[0].starts_with("/b is not merged"));
    for path in ["all", "/a b", "/c/sse"] {
        assert!(merge(path).expect_err(path).to_string().contains(path));
    }
}

#[test]
fn errors_name_the_cause() {
    for (file, cause) in [
        ("{\n\"mcpServers\": ]", "line 2"),
        (r#"{ "servers": { "a": { "command": "a\qb" } } }"#, "invalid JSON"),
        ("", "no servers"),
        ("# mine\nmcpServers:\n  - command: a=b", "YAML"),
        ("<?xml version=\"1.0\"?>\n<servers/>", "XML"),
        ("codex mcp add a --env A=b -- x", "shell command"),
        ("[[route]]\npath = '/a'", "configuration of Ringway"),
        ("model = 'm'", "TOML without [mcp_servers.NAME]"),
        ("[mcp_servers.a]\ncommand = x", "invalid TOML on line 2"),
        ("```toml\n[mcp_servers.a]\n```", "invalid TOML on line 1"),
        ("```json\n{}\n```", "invalid JSON"),
        (r#"{ "statusLine": { "type": "command", "command": "x" } }"#, "no servers"),
        (r#"{ "servers": { "a": 1 } }"#, "not an object"),
    ] {
        let error = import(Path::new("/mcp.json"), file.as_bytes(), None).expect_err(file).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

proptest! {
    #[test]
    fn literal_text_reaches_the_server_unchanged(
        text in r##"(\$\{(file:a|header:a|a\.b)\}|a\{state\}|\$|"""|'{3}|\r\n|[\\"'#\x00-\x20\x7f\u{85}ä😀]){0,8}"##,
    ) {
        let entry = json!({ "command": "x", "args": [text], "env": { &text: text } });
        let config = load(Some((Path::new("/node.toml"), &convert_server(&entry).toml)), Flags::default());
        let config = config.expect("valid");
        let Upstream::Stdio(command) = &config.routes[0].upstreams[0] else { panic!("not a command") };
        let launch = command.launch(None, &BTreeMap::new()).expect("no references");
        prop_assert_eq!(launch.arguments, [text.as_str()]);
        prop_assert_eq!(launch.env, BTreeMap::from([(text.clone(), text)]));
    }
}

#[test]
fn unprintable_text_is_escaped_and_keeps_its_value() {
    for odd in ["\u{9b}", "a'\"\\\n\r\t\u{1b}\u{7f}\u{202e}\u{e0041}\u{e9}"] {
        let entry =
            json!({ "command": "x", "args": [odd], "env": { odd: odd }, "excludeTools": [odd], odd: 1 });
        let imported = convert_server(&entry);
        let printed = imported.toml.replace('\n', "");
        assert!(!printed.contains(ringway_text::is_unprintable), "{printed:?}");
        let route = &routes(&imported)[0];
        assert_eq!([&route["command"][1], &route["env"][odd], &route["tools"][0]["name"][0]], [odd; 3]);
    }
}

#[test]
fn empty_route_list_makes_way() {
    assert_eq!(Imported::without_empty_routes("log = 'a'\nroute = [ ] # none\n"), "log = 'a'\n # none\n");
    assert_eq!(Imported::without_empty_routes("[[route]]\n"), "[[route]]\n");
}
