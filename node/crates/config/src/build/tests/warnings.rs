//! Tests of the warnings about stdio servers.

use super::*;
use std::os::unix::fs::PermissionsExt;

fn load_route(settings: &str) -> Config {
    read(&format!("[[route]]\npath = '/a'\n{settings}")).expect(settings)
}

#[test]
fn warns_only_if_program_cannot_be_started() {
    let dir = std::env::temp_dir().join(format!("ringway-programs-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("writable");
    for (name, text, mode) in [
        ("good", "#!/bin/sh -e\n", 0o755),
        ("a b", "", 0o755),
        ("sh", "", 0o644),
        ("crlf", "#!/bin/sh\r\n", 0o755),
    ] {
        std::fs::write(dir.join(name), text).expect("writable");
        std::fs::set_permissions(dir.join(name), PermissionsExt::from_mode(mode)).expect("ours");
    }

    for (settings, expected) in [
        ("command = 'sh'", None),
        ("command = 'DIR/a b'", None),
        ("command = './good'\ncwd = 'DIR'", None),
        ("command = 'good'\nenv = { PATH = '/absent:DIR' }", None),
        ("command = 'good'\nenv = { PATH = '.' }\ncwd = 'DIR'", None),
        ("command = 'sh'\nenv = { PATH = 'DIR:/bin' }", None),
        ("command = 'good'\nenv = { PATH = '${header:Path}' }", None),
        ("command = './good'\ncwd = '{state}'\nstate = true", None),
        ("command = 'ringway-absent'", Some("\"ringway-absent\" was not found in PATH")),
        ("command = 'ringway-absent'\ncwd = 'DIR'", Some("was not found")),
        ("command = './good'", Some("was not found")),
        ("command = 'sh'\nenv = { PATH = '/absent' }", Some("was not found in the route's PATH")),
        ("command = 'DIR/sh'", Some("is not an executable file")),
        ("command = 'DIR'", Some("is not an executable file")),
        ("command = 'DIR/crlf'", Some("interpreter")),
        ("command = 'npx -y @scope/a'", Some("one string per word")),
    ] {
        let warnings = load_route(&settings.replace("DIR", &dir.to_string_lossy())).warnings;
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{settings}: {warnings:?}");
        assert!(warnings.concat().contains(expected.unwrap_or_default()), "{settings}: {warnings:?}");
    }
    std::fs::remove_dir_all(dir).expect("ours");
}

#[test]
fn missing_program_is_shown_without_secrets() {
    let value = std::env::var("CARGO_MANIFEST_DIR").expect("set by cargo");
    for command in [
        "'a s3cret'",
        "'/a --key s3cret'",
        "'KEY=s3cret a'",
        "['/a', 's3cret']",
        "'${env:CARGO_MANIFEST_DIR}'",
    ] {
        let config = load_route(&format!("command = {command}"));
        let shown = format!("{} {}", config.warnings[0], config.routes[0].upstreams[0]);
        assert!(!shown.contains("s3cret") && !shown.contains(&value), "{shown}");
    }
}

#[test]
fn withheld_variable_is_named() {
    let is_named = |settings| {
        let text = crate::describe_variables(&load_route(&format!("command = 'sh'\n{settings}")));
        text.is_some_and(|text| text.contains("CARGO_PKG_NAME"))
    };
    assert!(is_named(""));
    assert!(!is_named("pass_env = ['CARGO_PKG_NAME']"));
    assert!(!is_named("env = { A = '${env:CARGO_PKG_NAME}' }"));
}

#[test]
fn backup_credentials_are_withheld_without_a_warning() {
    let key = ClusterSecret::from_entropy([7; 32]).to_text();
    let backup = format!("url = 's3://b'\nkey = '{key}'\noptions.token = '${{env:CARGO_PKG_NAME}}'");
    let config = load_route(&format!("command = 'sh'\n[backup]\n{backup}"));
    assert_eq!(config.warnings, [""; 0]);
    assert!(config.private.snapshot().variables.contains("CARGO_PKG_NAME"));
}
