//! The defaults that keep users apart.

use crate::{Config, ConfigErrors, Flags, HomeMode, SharedSettings, load};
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
fn defaults_equal_the_safe_settings() {
    let keyed = "affinity.header = 'Mcp-Param-A'";
    let users = &format!("{PROXY}\nsandbox = false"); // not every system has a sandbox
    for (top, route, safe, other) in [
        (TOKENS, &[HTTP][..], "authorization = 'drop'", "authorization = 'pass'"),
        (PROXY, &[HTTP, "protocol = 'http'"], "auth = 'inherit'", "auth = 'none'"),
        (TOKENS, &[HTTP, "protocol = 'http'"], "recheck_streams = true", "recheck_streams = false"),
        ("", &[STDIO], "home = 'private'", "home = 'shared'"),
        ("", &[STDIO], "roots = 'pass'", "roots = 'none'"),
        ("", &[STDIO, "state = true"], "cwd = '{state}'", "cwd = '/'"),
        ("", &[STDIO, "state = true"], "roots = 'none'", "roots = 'pass'"),
        ("", &[STDIO, "state = 'shared'"], "roots = 'none'", "roots = 'pass'"),
        (
            "",
            &[STDIO, "state = 'shared'"],
            "unattributed_requests = 'refuse'",
            "unattributed_requests = 'guess'",
        ),
        (users, &[STDIO], "cwd = '{home}'", "cwd = '/'"),
        (users, &[STDIO], "roots = 'none'", "roots = 'pass'"),
        (users, &[STDIO, keyed], "affinity_per_caller = true", "affinity_per_caller = false"),
    ] {
        let with = |setting| behaviour(&config(top, &[route, &[setting]].concat()));
        assert_eq!(with(""), with(safe), "{safe}");
        assert_ne!(with(""), with(other), "{other}");
    }
}

#[test]
fn auth_on_any_route_separates_the_users_of_every_command() {
    let guarded = format!("auth = 'none'\n[[route]]\npath = '/b'\n{HTTP}\n{PROXY}");
    let config = config("sandbox = false", &[STDIO, &guarded]);
    let command = config.routes[0].command().expect("a command");
    assert_eq!((command.cwd.as_deref(), command.withholds_roots), (Some("{home}"), true));

    match try_config("", &[STDIO, &guarded]) {
        Ok(config) => assert!(config.routes[0].is_sandboxed()),
        Err(errors) => assert!(errors.to_string().contains("can't provide a sandbox for /a"), "{errors}"),
    }
}

#[test]
fn route_settings_decide_what_a_stop_means() {
    for (setting, expected) in [
        ("", (true, false)),
        ("trust_annotations = false", (false, false)),
        ("rebalance = false", (false, false)),
        ("on_loss = 'expire'", (true, true)),
    ] {
        let config = config("", &[STDIO, setting]);
        let command = config.routes[0].command().expect("a command");
        assert_eq!((command.trusts_read_only, command.ends_sessions), expected, "{setting}");
    }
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
        let errors = try_config("", &[route]).expect_err(route);
        assert!(matches!(&errors.0[..], [error] if error.message.contains("NEVER_SET")), "{errors}");
    }
    let intended = "command = ['sh', '$${env:NEVER_SET}', '${env:NEVER_SET:-}']";
    assert_eq!(config("", &[intended]).warnings, [""; 0]);
}

#[test]
fn flags_get_the_defaults_too() {
    let config = load(None, Flags { command: vec!["sh".into()], ..Flags::default() }).expect("valid");
    assert_eq!(config.routes[0].command().expect("a command").home.mode, HomeMode::Private);
}

#[test]
fn mistakes_name_their_cause() {
    for (top, route, expected) in [
        ("", &[STDIO, "edition = '2027.3'"][..], "above the first [[route]]"),
        ("", &[HTTP, "auth = 'inherit'"], "top-level auth"),
        ("", &[HTTP, "home = 'private'"], "home is for a command"),
        ("", &[STDIO, "env.A = '${header:A:-${env:A}}'"], "can't contain a reference"),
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
    let config = config("", &[STDIO, &format!("env_file = {file:?}")]);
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
        assert_eq!(config("", route).routes[0].needs_quorum, expected, "{route:?}");
    }
}
