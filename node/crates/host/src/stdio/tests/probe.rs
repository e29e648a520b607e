//! Tests how probes detect session support.

use super::*;
use crate::Priority;
use crate::stdio::probe::{Probes, Proof, SessionSupport};

const SESSIONLESS: &str = r#""error":{"code":-32022,"message":"no","data":{"supported":["2026-07-28"]}}"#;

fn launch(script: &str) -> LaunchSpec {
    LaunchSpec::anonymous(ROUTE, Arc::new(sh(script)), Priority::Call)
}

fn answer(member: &str) -> String {
    format!(r#"read line; echo '{{"jsonrpc":"2.0","id":1,{member}}}'"#)
}

#[tokio::test]
async fn detects_session_support_of_each_new_command() {
    let probes = Probes::standalone();
    for (script, expected) in [
        (answer(SESSIONLESS), SessionSupport::Sessionless),
        (answer(&SESSIONLESS.replace('[', r#"["2025-06-18","#)), SessionSupport::Sessions),
        ("exit 1".to_owned(), SessionSupport::Unknown),
        (answer(r#""result":{}"#), SessionSupport::Sessions),
    ] {
        assert_eq!(probes.session_support(&launch(&script), TIMEOUT).await, expected, "{script}");
    }
}

#[tokio::test]
async fn rejected_initialize_triggers_one_shared_probe() {
    let probes = Probes::standalone();
    let dir = tempfile::tempdir().expect("a directory");
    let launch = launch(&format!("mkdir {}/once || exit; {}", dir.path().display(), answer(SESSIONLESS)));
    probes.record_session(ROUTE, &launch.command);
    assert_eq!(probes.session_support(&launch, TIMEOUT).await, SessionSupport::Sessions);

    probes.record_rejection(ROUTE, &launch.command);
    for time_max in [Duration::ZERO, TIMEOUT] {
        probes.session_support(&launch, time_max).await;
    }
    assert_eq!(probes.session_support(&launch, Duration::ZERO).await, SessionSupport::Sessionless);
}

#[tokio::test]
async fn failed_start_counts_only_if_the_probe_can_tell() {
    let route = |(script, settings): (&str, &str)| {
        let text = format!("[[route]]\npath = '/a'\ncommand = ['sh', '-c', {script:?}]\n{settings}");
        ringway_config::load(Some(("a.toml".as_ref(), &text)), Default::default())
            .expect("valid")
            .routes
            .remove(0)
    };
    let (works, key) = (&*answer(r#""result":{}"#), "env.KEY = '${header:x-key}'");
    for (previous, new, expected) in [
        (("exit 1", ""), (works, ""), Some(true)),
        ((works, ""), ("exit 2", ""), Some(false)),
        ((works, key), ("exit 2", key), Some(false)),
        (("exit 1", ""), ("exit 2", ""), None),
        ((works, ""), ("exit 2", key), None),
        ((works, ""), ("exit 2", "max_sessions = 1"), None),
        ((works, ""), (works, "max_sessions = 1\nenv.PATH = '/absent'"), Some(false)),
    ] {
        let verdict = match Probes::standalone().prove(&route(new), Some(&route(previous))).await {
            Proof::Passed => Some(true),
            Proof::Failed(_) => Some(false),
            Proof::Inconclusive(_) => None,
        };
        assert_eq!(verdict, expected, "{previous:?} to {new:?}");
    }
}
