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

/// The tests of real nodes cover the sandbox, which not every system has.
#[test]
fn auth_on_any_route_separates_the_users_of_every_command() {
    let guarded = format!("[[route]]\npath = '/b'\n{HTTP}\n{PROXY}");
    let keyed = "affinity.header = 'Mcp-Param-A'";
    for (route, other, expected) in [
        (&[STDIO][..], "", &[][..]),
        (&[STDIO], &guarded, &[WORKS_IN_HOME, WITHHOLDS_ROOTS_WITHOUT_STATE]),
        (&[STDIO, PROXY, "env.HOME = '/srv/${caller:name}'", "roots = 'pass'"], "", &[WORKS_IN_HOME]),
        (&[STDIO, PROXY, "home = 'shared'"], "", &[WITHHOLDS_ROOTS_WITHOUT_STATE]),
        (&[STDIO, PROXY, "state = true"], "", &[]),
        (&[STDIO, PROXY, "state = true", keyed], "", &[AFFINITY_PER_CALLER]),
        (&[STDIO, PROXY, "state = true", keyed, "affinity_per_caller = false"], "", &[]),
    ] {
        let load = |edition: &str, settings: &[&str]| {
            config(&format!("edition = {edition}\nsandbox = false"), &[route, settings, &[other]].concat())
        };
        let (released, latest) = (load("2027", &[]), load("2027.1", &[]));
        assert_eq!(released.unsafe_defaults.len(), expected.len(), "{:?}", released.unsafe_defaults);
        for (warning, default) in released.unsafe_defaults.iter().zip(expected) {
            assert!(warning.contains(default.risk), "{warning}");
            assert_ne!(behaviour(&load("2027", &[default.setting])), behaviour(&released));
        }

        let settings: Vec<_> = expected.iter().map(|default| default.setting).collect();
        assert_eq!(behaviour(&load("2027", &settings)), behaviour(&latest));
        assert_eq!(latest.unsafe_defaults, [""; 0]);
    }
}

#[test]
fn only_new_edition_evicts_by_loss() {
    for (edition, setting, expected) in [
        ("2027", "trust_annotations = true", (false, false)),
        ("2027.1", "", (true, true)),
        ("2027.1", "trust_annotations = false", (false, true)),
        ("2027.1", "rebalance = false", (false, true)),
    ] {
        let config = config(&format!("edition = {edition}"), &[STDIO, setting]);
        let command = config.routes[0].command().expect("a command");
        assert_eq!((command.trusts_read_only, command.protects_memory), expected, "{edition} {setting}");
    }
}

#[test]
fn only_new_edition_expires_sessions_with_a_hub() {
    for (edition, setting, expected) in [
        ("2027.2", "on_loss = 'expire'", false),
        ("2027.3", "on_loss = 'expire'", true),
        ("2027.3", "", false),
    ] {
        let config = config(&format!("edition = {edition}"), &[STDIO, "state = 'shared'", setting]);
        assert_eq!(
            config.routes[0].command().expect("a command").ends_sessions,
            expected,
            "{edition} {setting}"
        );
    }
}

#[test]
fn released_edition_warns_of_a_missing_sandbox() {
    let released = config("edition = 2027", &[STDIO, PROXY, "state = true"]);
    assert!(!released.routes[0].is_sandboxed());
    assert!(released.unsafe_defaults[0].contains(SANDBOXED.setting));
}

#[test]
fn reference_without_a_value_is_one_error() {
    for route in [
        "command = ['sh', '${env:NEVER_SET}']",
        "command = 'sh'\nenv.A = '${env:NEVER_SET}'",
        "command = 'sh'\nenv.A = '${file:NEVER_SET}'",
        "upstream = 'http://127.0.0.1:1/mcp?key=${env:NEVER_SET}'",
        "upstream = '${env:NEVER_SET}'",
    ] {
        let errors = try_config("edition = '2027.1'", &[route]).expect_err(route);
        assert!(matches!(&errors.0[..], [error] if error.message.contains("NEVER_SET")), "{errors}");
    }
    let intended = "command = ['sh', '$${env:NEVER_SET}', '${env:NEVER_SET:-}']";
    assert_eq!(config("edition = '2027.1'", &[intended]).warnings, [""; 0]);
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
        ("edition = 2027.1", &[STDIO, "env.A = '${header:A:-${env:A}}'"], "can't contain a reference"),
        ("", &[HTTP, "sandbox = false"], "sandbox is for a command"),
        ("", &[STDIO, "cwd = '{home}/a'"], "the whole value"),
        ("", &[HTTP, "headers_command = 'sh'", "cwd = '{home}'"], "no home of its own"),
        ("", &[STDIO, "affinity_per_caller = true"], "a command with auth"),
        ("", &[STDIO, "home = '/srv'"], "\"private\", \"overlay\", \"shared\""),
        ("", &[STDIO, "home = 'private'", "env.HOME = '/srv'"], "env sets HOME"),
        ("", &[STDIO, "home_files = ['../a']"], "inside the home directory"),
        ("", &[STDIO, "home_files = ['~']"], "inside the home directory"),
        ("", &[STDIO, "unattributed_requests = 'guess'"], "state = \"shared\""),
        ("", &[STDIO, "state_exclude = ['*.pid']"], "with `state`"),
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

#[test]
fn only_shared_http_servers_need_no_quorum() {
    use crate::NeedsQuorum::{AcrossHosts, Always, Never};
    const SHARED: &str = "upstream = 'http://10.0.0.9/mcp'";
    for (route, expected) in [
        (&[SHARED][..], Never),
        (&[SHARED, "protocol = 'http'"], Never),
        (&[HTTP], AcrossHosts),
        (&["upstream = ['http://10.0.0.9/mcp', 'http://LocalHost:1/mcp']"], AcrossHosts),
        (&[SHARED, "transport = 'sse'"], Always),
        (&[STDIO], Always),
    ] {
        assert_eq!(config("edition = '2027.3'", route).routes[0].needs_quorum, expected, "{route:?}");
        assert_eq!(config("edition = '2027.2'", route).routes[0].needs_quorum, expected, "{route:?}");
        assert_eq!(config("edition = '2027.1'", route).routes[0].needs_quorum, Always, "{route:?}");
    }
}
