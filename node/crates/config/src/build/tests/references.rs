//! Tests of references in commands and URLs, and of variables withheld from child processes.

use super::*;
use crate::{Launch, Upstream};
use ringway_http::headers::Headers;

fn route(settings: &str, flags: &Flags) -> Result<Upstream, ConfigErrors> {
    let text = format!("[[route]]\npath = '/mcp'\n{settings}");
    let config = load(Some((Path::new("/node.toml"), &text)), flags.clone());
    config.map(|config| config.routes[0].upstreams[0].clone())
}

fn launch(settings: &str, flags: &Flags, headers: &Headers) -> Launch {
    let Upstream::Stdio(command) = route(settings, flags).expect("valid") else { panic!("a command") };
    command.launch(Some("/folder"), &command.caller_env(headers)).expect("nothing is missing")
}

#[test]
fn variables_stay_withheld_after_reload() {
    // Servers inherit `PIP_*` and `PATH`.
    let flags = Flags::default();
    route("upstream = 'http://a/${env:PIP_URL:-a}'\nheaders = { a = '${env:PIP_HEADER:-a}' }", &flags)
        .expect("valid");
    route("command = ['a', '${env:PIP_COMMAND:-a}', '${env:PIP_SHARED:-a}', '${env:PATH}']", &flags)
        .expect("valid");
    let mut launch = launch("command = 'b'\nenv = { A = '${env:PIP_SHARED:-a}' }", &flags, &Headers::new());
    launch.withheld.retain(|name| name.starts_with("PIP_") || name == "PATH");
    assert_eq!(Vec::from_iter(launch.withheld), ["PIP_COMMAND", "PIP_HEADER", "PIP_URL"]);
}

#[test]
fn header_reference_expands_in_child_env() {
    let settings = "command = 'a'\nenv = { A = 'is ${header:From}', B = '${header:Other}' }";
    let headers = Headers::from_iter([(hyper::header::FROM, "ann".parse().expect("a value"))]);
    let launch = launch(settings, &Flags::default(), &headers);
    assert_eq!(launch.env, [("A".to_owned(), "is ann".to_owned())].into());
    assert!(launch.withheld.contains("B"));
}

#[test]
fn cwd_is_relative_to_the_file() {
    let launch = launch("command = 'a'\ncwd = 'usr'", &Flags::default(), &Headers::new());
    assert_eq!(launch.cwd, crate::WorkingDir::Path("/usr".into()));
}

#[test]
fn expanded_url_is_not_shown() {
    let file = std::env::temp_dir().join(format!("ringway-url-{}", std::process::id()));
    std::fs::write(&file, "s3cret\n").expect("writable");
    let reference = format!("${{file:{}}}", file.display());
    let upstream = route(&format!("upstream = 'http://a/{reference}'"), &Flags::default()).expect("valid");
    assert_eq!(upstream.server().expect("a URL").url.target("/mcp", "/mcp"), "/s3cret");
    assert_eq!(*upstream.display_name(), format!("http://a/{reference}"));
    let error =
        route(&format!("upstream = 'ftp://a/{reference}'"), &Flags::default()).expect_err("FTP").to_string();
    assert!(error.contains(&reference) && !error.contains("s3cret"), "{error}");
    std::fs::remove_file(file).expect("removable");
}

#[test]
fn zone_may_come_from_a_file() {
    let file = std::env::temp_dir().join(format!("ringway-zone-{}", std::process::id()));
    let zone = |default: &str| {
        let reference = format!("${{file:{}{default}}}", file.display());
        read_with([("RINGWAY_ZONE", &reference)], "", Flags::default()).map(|config| config.zone)
    };
    std::fs::write(&file, "eu-1a\n").expect("writable");
    assert_eq!(zone(":-").expect("valid"), "eu-1a".parse().ok());
    std::fs::remove_file(&file).expect("removable");
    assert_eq!(zone(":-").expect("valid"), None);
    assert!(zone("").expect_err("no file").to_string().contains("ringway-zone-"));
}

#[test]
fn reference_errors_name_their_cause() {
    for (settings, cause) in [
        ("command = 'a'\ncwd = '${env:RINGWAY_UNSET}'", "RINGWAY_UNSET is not set"),
        ("upstream = '${env:RINGWAY_UNSET}'", "RINGWAY_UNSET is not set"),
        ("command = 'a'\nenv = { A = '${file:dev/null}' }", "env: A: /dev/null: the file is empty"),
        ("command = 'a'\ncwd = '${header:From:-a}'", "only in env"),
        ("command = 'a'\ncwd = 'absent'", "no such directory"),
        ("command = 'a'\ncwd = '{state}'", "with `state`"),
        ("upstream = 'http://a'\nsandbox = true", "for a command"),
    ] {
        let error = route(settings, &Flags::default()).expect_err(settings).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn reference_without_a_value_is_a_warning_while_installing() {
    let flags = Flags { only_installs: true, ..Flags::default() };
    let home = std::env::var("HOME").expect("tests have a home");
    for (text, cause) in [
        ("${header:From}", "only in env"),
        ("${header:From:-s3cret}", "only in env"),
        ("${env:RINGWAY_UNSET}", "RINGWAY_UNSET is not set"),
        ("${file:absent}", "/absent does not exist"),
    ] {
        let settings = format!("command = ['sh', '{text} ${{env:HOME}} ${text}']");
        assert_eq!(launch(&settings, &flags, &Headers::new()).arguments, [format!("{text} {home} {text}")]);
        let url = format!("upstream = 'http://a/?k={text}'");
        let upstream = route(&url, &flags).expect("valid");
        assert_eq!(*upstream.name(), format!("http://a/?k={text}"));

        for settings in [settings, url] {
            let text = format!("[[route]]\npath = '/mcp'\n{settings}");
            let warnings =
                load(Some((Path::new("/node.toml"), &text)), flags.clone()).expect("valid").warnings;
            let [warning] = &warnings[..] else { panic!("{warnings:?}") };
            assert!(
                warning.starts_with("line 3") && warning.contains(cause) && !warning.contains("s3cret"),
                "{warning}"
            );
        }
    }

    let launch = launch("command = 'a'\nenv = { A = '${env:RINGWAY_UNSET}' }", &flags, &Headers::new());
    assert_eq!(launch.env["A"], "${env:RINGWAY_UNSET}");
}

#[test]
fn reload_fails_if_a_referenced_file_has_disappeared() {
    let file = std::env::temp_dir().join(format!("ringway-token-{}", std::process::id()));
    for settings in ["command = ['a', '${file:FILE}']", "upstream = 'http://a/${file:FILE}'"] {
        let settings = settings.replace("FILE", &file.to_string_lossy());
        let flags = Flags::default();
        std::fs::write(&file, "token").expect("writable");
        route(&settings, &flags).expect("valid");
        std::fs::remove_file(&file).expect("removable");
        assert!(route(&settings, &flags).expect_err("no file").to_string().contains("ringway-token"));
    }
}

#[test]
fn caller_state_is_sandboxed_by_default() {
    let caller = "state = 'caller'\nauth = { header = 'X-User' }";
    for (settings, expected) in
        [(caller, true), (&format!("{caller}\nsandbox = false"), false), ("state = true", false)]
    {
        let is_sandboxed = match route(&format!("command = 'a'\n{settings}"), &Flags::default()) {
            Ok(upstream) => matches!(upstream, Upstream::Stdio(command) if command.is_sandboxed),
            Err(error) => error.to_string().contains("sandbox = false"),
        };
        assert_eq!(is_sandboxed, expected, "{settings}");
    }
}

#[test]
fn shared_state_refuses_values_of_a_caller() {
    let shared = |settings: &str| route(&format!("state = 'shared'\n{settings}"), &Flags::default());
    let Ok(Upstream::Stdio(command)) = shared("command = ['a', '${env:PATH}']") else { panic!("a command") };
    assert!(command.state.is_serial && command.state.retention.is_none());

    for reference in ["${header:x-token}", "${caller:name}", "${claim:team}"] {
        for settings in
            [format!("command = 'a'\nenv.A = '{reference}'"), format!("command = ['a', '{reference}']")]
        {
            let message = shared(&settings).expect_err(&settings).to_string();
            assert!(message.contains(&format!("all callers, so it can't use {reference}")), "{message}");
        }
    }
}
