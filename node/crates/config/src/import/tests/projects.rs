//! Tests of projects' and plugins' files, and of the settings that the output offers.

use super::*;

fn import_at(path: impl AsRef<Path>, file: &Value) -> Imported {
    import(path.as_ref(), file.to_string().as_bytes(), None).expect("servers")
}

#[test]
fn only_project_commands_get_a_cwd() {
    let file = json!({ "servers": { "a": { "command": "node", "args": ["dist/a.js"] } } });
    for path in ["/p/.mcp.json", "/p/.vscode/mcp.json"] {
        assert_eq!(routes(&import_at(path, &file))[0]["cwd"], "/p/");
    }
    let own = std::env::home_dir().expect("a home").join(".cursor/mcp.json");
    assert_eq!(routes(&import_at(own, &file))[0]["cwd"], Value::Null);
}

#[test]
fn converts_plugin_files() {
    let file = json!({
        "mcp": { "command": "${CLAUDE_PLUGIN_ROOT}/x", "args": ["${CLAUDE_PROJECT_DIR:-.}"], "env": {} },
        "web": { "url": "http://h/", "headersHelper": "${CLAUDE_PLUGIN_ROOT}/token ${A} ${env:B}" },
    });
    let imported = import_at("/p/.mcp.json", &file);
    assert_eq!(routes(&imported)[0], json!({ "path": "/mcp", "command": ["/p/x", "/p"] }));
    assert!(
        matches!(&imported.warnings[..], [only] if only.contains("will run the command of headersHelper"))
    );
    let web = &routes(&imported)[1];
    assert_eq!(web["headers_command"], json!(["sh", "-c", "${CLAUDE_PLUGIN_ROOT}/token ${A} $${env:B}"]));
    assert_eq!([&web["cwd"], &web["env"]["CLAUDE_PLUGIN_ROOT"]], ["/p/", "/p"]);
    assert_eq!(web["env"]["CLAUDE_CODE_MCP_SERVER_NAME"], "web");
}

#[test]
fn project_in_hidden_folder_is_used_as_cwd() {
    let file = json!({ "a": { "command": "./x" } });
    assert_eq!(routes(&import_at("/p/.dotfiles/.mcp.json", &file))[0]["cwd"], "/p/.dotfiles/");
    assert_eq!(routes(&import_at("/p/.vscode/mcp.json", &file))[0]["cwd"], "/p/");
}

#[test]
fn env_file_is_reread_and_env_overrides_it() {
    let dir = std::env::temp_dir().join(format!("ringway-env-file-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("writable");
    std::fs::write(dir.join(".env"), "A=old").expect("writable");
    let file = json!({ "a": { "command": "x", "envFile": "${workspaceFolder}/.env" } });
    let text = import_at(dir.join(".mcp.json"), &file).toml + "env = { B = 'own', C = '${header:C}' }";
    let config = load(Some((Path::new("/node.toml"), &text)), Flags::default()).expect("valid");
    assert!(config.private.snapshot().files.contains(&dir.join(".env")));

    let launch = || config.routes[0].command().expect("a command").launch(None, &BTreeMap::new());
    std::fs::write(dir.join(".env"), "A=new\nB=file\nC=file").expect("writable");
    assert_eq!(json!(launch().expect("readable").env), json!({ "A": "new", "B": "own" }));
    std::fs::remove_dir_all(&dir).expect("ours");
    assert!(launch().expect_err("no file").to_string().starts_with("env_file"));
}

#[test]
fn errors_in_appended_lines_name_a_remedy() {
    let imported = format!("sandbox = false\n{}", convert_server(&json!({ "command": "x" })).toml);
    for (line, remedy) in [
        ("auth = { header = 'X-User' }", "move it above"),
        ("listen = '0.0.0.0:8080'", "move it above"),
        ("seeds = []", "move it above"),
        ("max_buffered_bytes = 1", "move it above"),
        ("seedz = []", "unknown key"),
    ] {
        let loaded = load(Some((Path::new("/node.toml"), &format!("{imported}{line}"))), Flags::default());
        let message = loaded.map_or_else(|errors| errors.to_string(), |config| config.warnings.concat());
        assert!(message.contains(remedy), "{line}: {message}");
    }
}

#[test]
fn routes_can_be_appended_to_a_file() {
    let imported = convert_server(&json!({ "command": "docker" }));
    let text = format!("[[route]]\npath = '/old'\ncommand = ['x']{}", imported.routes_toml);
    let config = load(Some((Path::new("/node.toml"), &text)), Flags::default()).expect(&text);
    assert_eq!(config.routes.len(), 3);
}

#[test]
fn only_commands_that_need_the_project_run_in_it() {
    let project = env!("CARGO_MANIFEST_DIR");
    let cwd = |command| {
        let imported = import_at(format!("{project}/.mcp.json"), &json!({ "a": { "command": command } }));
        routes(&imported)[0]["cwd"].take()
    };
    for command in [
        "uvx mcp-server-git --repository .",
        "x --db=new/a.db",
        "x src",
        "bin/x",
        "uv run x",
        "python3 -m x",
        "docker compose run x",
        "pnpm exec playwright-mcp",
    ] {
        assert_eq!(cwd(command), format!("{project}/"), "{command}");
    }
    for command in [
        "npx -y @scope/x@1.2 https://h/a.json",
        "uvx awslabs.core-mcp-server",
        "docker run -i ghcr.io/a/b",
        "node /opt/x.js",
        "github-mcp-server stdio",
    ] {
        assert_eq!(cwd(command), Value::Null, "{command}");
    }
}

#[test]
fn browser_finds_project_files_from_its_state_folder() {
    let file = json!({ "a": { "command": "npx @playwright/mcp@latest --config a.json" } });
    let route = &routes(&import_at("/p/.mcp.json", &file))[0];
    assert_eq!([&route["command"][3], &route["cwd"]], [&json!("/p/a.json"), &Value::Null]);
}
