//! Tests how probes detect session support.

use super::*;
use crate::Priority;
use crate::stdio::probe::{Probes, SessionSupport};

const SESSIONLESS: &str = r#""error":{"code":-32022,"message":"no","data":{"supported":["2026-07-28"]}}"#;

fn probes() -> Probes {
    let children = Arc::new(Children::new());
    Probes::new(children.clone(), Arc::new(Launcher::new(children, ringway_state::test_util::dummy_states())))
}

fn launch(script: &str) -> LaunchSpec {
    LaunchSpec::anonymous(ROUTE, Arc::new(sh(script)), Priority::Call)
}

fn answer(member: &str) -> String {
    format!(r#"read line; echo '{{"jsonrpc":"2.0","id":1,{member}}}'"#)
}

#[tokio::test]
async fn detects_session_support_of_each_new_command() {
    let probes = probes();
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
    let probes = probes();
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
