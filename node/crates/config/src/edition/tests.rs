use super::*;
use crate::{Config, Flags, HomeMode, SharedSettings, load};
use std::path::Path;

const TOKENS: &str =
    "auth.jwt = { issuer = 'https://id.example', audience = 'a', jwks = 'https://id.example/k' }";
const PROXY: &str = "auth = { header = 'X-User' }";
const HTTP: &str = "upstream = 'http://127.0.0.1:1/mcp'";
const STDIO: &str = "command = 'sh'";

fn try_config(top: &str, route: &[&str]) -> Result<Config, ConfigErrors> {
    let text = format!("{top}\n[[route]]\npath = '/a'\n{}", route.join("\n"));
    load(Some((Path::new("/node.toml"), &text)), Flags::default())
}

fn config(top: &str, route: &[&str]) -> Config {
    try_config(top, route).expect("valid")
}

fn behaviour(config: &Config) -> String {
    SharedSettings::new(&config.routes).routes
}

#[test]
fn edition_equals_the_settings_that_warnings_name() {
    for (top, route, expected) in [
        (TOKENS, &[HTTP][..], &[DROPS_VERIFIED_TOKEN][..]),
        ("", &[HTTP, TOKENS, "transport = 'sse'"], &[DROPS_VERIFIED_TOKEN]),
        (PROXY, &[HTTP, "affinity = { header = 'X-Tenant' }"], &[PLAIN_ROUTE_INHERITS_AUTH]),
        (PROXY, &[HTTP, "protocol = 'http'"], &[PLAIN_ROUTE_INHERITS_AUTH]),
        ("", &[HTTP, TOKENS, "protocol = 'http'", "authorization = 'drop'"], &[RECHECKS_PLAIN_STREAMS]),
        ("", &[STDIO], &[PRIVATE_HOME]),
        ("", &[STDIO, "state = true"], &[WORKS_IN_STATE_FOLDER, PRIVATE_HOME, WITHHOLDS_ROOTS]),
        (
            "",
            &[STDIO, "state = 'shared'", "cwd = '/'", "roots = 'pass'"],
            &[PRIVATE_HOME, REFUSES_UNATTRIBUTED_REQUESTS],
        ),
    ] {
        let released = config(top, route);
        assert_eq!(released.unsafe_defaults.len(), expected.len(), "{:?}", released.unsafe_defaults);
        for (warning, default) in released.unsafe_defaults.iter().zip(expected) {
            assert!(warning.contains("/a") && warning.contains(default.setting), "{warning}");
            assert_ne!(behaviour(&config(top, &[route, &[default.setting]].concat())), behaviour(&released));
        }

        let settings: Vec<_> = expected.iter().map(|default| default.setting).collect();
        let explicit = config(top, &[route, &settings].concat());
        let latest = config(&format!("edition = '2027'\n{top}"), route);
        assert_eq!(behaviour(&explicit), behaviour(&latest));
        assert!(explicit.unsafe_defaults.is_empty() && latest.unsafe_defaults.is_empty());
    }
}

#[test]
fn edition_leaves_other_routes_alone() {
    for (top, route) in [
        ("", &[HTTP][..]),
        ("", &[HTTP, "affinity = 'none'"]),
        (PROXY, &[HTTP]),
        (PROXY, &[HTTP, "affinity = 'none'", "auth = 'none'"]),
        (TOKENS, &[HTTP, "auth = 'none'"]),
        (TOKENS, &[HTTP, "authorization = 'pass'"]),
        (TOKENS, &[HTTP, "headers.Authorization = 'Bearer own'"]),
        ("", &[STDIO, "state = true", "env.HOME = '{state}'", "cwd = '/'", "roots = 'pass'"]),
        (
            "",
            &[
                STDIO,
                "state = 'shared'",
                "home = 'shared'",
                "cwd = '/'",
                "roots = 'pass'",
                "unattributed_requests = 'guess'",
            ],
        ),
    ] {
        let released = config(top, route);
        assert_eq!(released.unsafe_defaults, [""; 0]);
        assert_eq!(behaviour(&config(&format!("edition = 2027\n{top}"), route)), behaviour(&released));
    }
}

#[test]
fn flags_get_the_defaults_too() {
    for (edition, mode, warnings) in [(None, HomeMode::Shared, 1), (Some("2027"), HomeMode::Private, 0)] {
        let flags =
            Flags { edition: edition.map(Into::into), command: vec!["sh".into()], ..Flags::default() };
        let replaced = "[[route]]\npath = '/mcp'\ncommand = 'sh'\nstate = true";
        let config = load(Some((Path::new("/node.toml"), replaced)), flags).expect("valid");
        assert_eq!(config.routes[0].command().expect("a command").home.mode, mode);
        assert_eq!(config.unsafe_defaults.len(), warnings);
    }
}

#[test]
fn mistakes_name_their_cause() {
    for (top, route, expected) in [
        ("edition = '2030'", &[STDIO][..], "has 2026, 2027"),
        ("", &[STDIO, "edition = '2027'"], "above the first [[route]]"),
        ("", &[HTTP, "auth = 'inherit'"], "top-level auth"),
        ("", &[HTTP, "home = 'private'"], "home is for a command"),
        ("", &[STDIO, "home = '/srv'"], "\"private\", \"overlay\", \"shared\""),
        ("", &[STDIO, "home = 'private'", "env.HOME = '/srv'"], "env sets HOME"),
        ("", &[STDIO, "home_files = ['../a']"], "inside the home directory"),
        ("", &[STDIO, "home_files = ['~']"], "inside the home directory"),
        ("", &[STDIO, "unattributed_requests = 'guess'"], "state = \"shared\""),
        ("", &[STDIO, "state_exclude = ['*.pid']"], "with state"),
    ] {
        let error = try_config(top, route).expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn home_in_env_file_is_kept_with_a_warning() {
    let file = std::env::temp_dir().join(format!("ringway-home-{}", std::process::id()));
    std::fs::write(&file, "HOME=/srv").expect("written");
    let config = config("edition = 2027", &[STDIO, &format!("env_file = {file:?}")]);
    std::fs::remove_file(file).expect("removed");
    assert_eq!(config.routes[0].command().expect("a command").home.mode, HomeMode::FromEnv);
    assert!(config.warnings[0].contains("the same HOME"));
}
