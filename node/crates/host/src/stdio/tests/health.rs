//! Tests for the reports about failed children.

use super::*;
use proto::wire::StartFailure;

const REQUEST: &str = r#"{"jsonrpc":"2.0","id":1,"method":"initialize"}"#;
const RESPOND: &str = r#"read line; echo '{"jsonrpc":"2.0","id":1,"result":{}}'"#;

/// Starts a child, sends it a request, and waits until the child has ended by itself.
async fn run_to_end(children: &Children, command: &ChildCommand) -> Arc<CommandHealth> {
    if let Ok(mut pipe) = children.start(ROUTE, command, SESSION, None).await {
        let _ = pipe.to.send(Message::parse(REQUEST.into()).expect("JSON-RPC").into()).await;
        while next(&mut pipe).await.is_some() {}
    }
    wait_all_exited(children).await;
    children.health(ROUTE, command)
}

fn last_error(health: &CommandHealth) -> String {
    health.last_error().expect("an error").message.to_string()
}

#[tokio::test]
async fn start_failure_reports_cause_and_stderr() {
    let children = Children::new(None);
    for (command, cause, error) in [
        (
            command("no-such-program", &[]),
            StartFailure::NotFound,
            "can't start no-such-program: No such file",
        ),
        (command("/dev/null", &[]), StartFailure::NotPermitted, "can't start /dev/null: Permission denied"),
        (sh("exit 0"), StartFailure::Exited(0), "it exited with status 0 at its start"),
        (sh("read line; kill -9 $$"), StartFailure::Killed(9), "it was killed by signal 9 at its start"),
        (
            sh(r"printf 'loading\nno such folder\n\n' >&2; exit 3"),
            StartFailure::Exited(3),
            "it exited with status 3 at its start; stderr: no such folder",
        ),
        (
            sh(r"printf 'Error: no module\n  at load\nNode.js v20' >&2; exit 1"),
            StartFailure::Exited(1),
            "it exited with status 1 at its start; stderr: Error: no module ... Node.js v20",
        ),
    ] {
        let health = run_to_end(&children, &command).await;
        assert!(health.is_failing() && last_error(&health).starts_with(error), "{}", last_error(&health));
        assert_eq!(health.recent_start_failure().await, Some(cause));
    }
}

#[tokio::test]
async fn successful_start_clears_failing_status() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("installed");
    let command = sh(&format!("test -e {} || exit 1; {RESPOND}", file.display()));
    let children = Children::new(None);
    assert!(run_to_end(&children, &command).await.is_failing());
    fs::write(file, "").expect("written");
    assert!(!run_to_end(&children, &command).await.is_failing());
}

#[tokio::test]
async fn crash_marks_command_as_failing_temporarily() {
    let health =
        run_to_end(&Children::new(None), &sh(&format!("{RESPOND}; echo out of memory >&2; exit 7"))).await;
    assert_eq!(last_error(&health), "it exited with status 7; stderr: out of memory");
    assert!(health.is_failing() && health.recent_start_failure().await.is_none());
    tokio::time::pause();
    tokio::time::advance(TIMEOUT).await;
    assert!(!health.is_failing());
}

#[tokio::test]
async fn stop_is_a_failure_only_after_start_timeout() {
    for (start_timeout, is_failing) in [(TIMEOUT, false), (Duration::ZERO, true)] {
        let command = ChildCommand { start_timeout, ..sh("read line; read line; exit 1") };
        let children = Children::new(None);
        let pipe = children.start(ROUTE, &command, SESSION, None).await.expect("a shell");
        send(&pipe, REQUEST).await;
        wait_until("the request is taken", || pipe.to.capacity() == pipe.to.max_capacity()).await;
        drop(pipe);
        wait_all_exited(&children).await;
        assert_eq!(children.health(ROUTE, &command).is_failing(), is_failing);
    }
}

#[tokio::test]
async fn unresponsive_child_counts_as_failing_unless_running_a_tool() {
    for (method, is_failing) in [("server/discover", true), ("tools/call", false)] {
        let command = sh("read line; read line");
        let children = Children::new(None);
        let pipe = children.start(ROUTE, &command, SESSION, None).await.expect("a shell");
        send(&pipe, REQUEST.replace("initialize", method).leak()).await;
        wait_until("the request is taken", || pipe.to.capacity() == pipe.to.max_capacity()).await;
        tokio::time::pause();
        tokio::time::sleep(command.start_timeout * 2).await;
        tokio::time::resume();
        assert_eq!(children.health(ROUTE, &command).is_failing(), is_failing, "{method}");
    }
}

#[tokio::test]
async fn quoted_stderr_has_no_secrets() {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    io::Write::write_all(&mut file, b"Bearer token-from-a-file").expect("written");
    let argument = format!("--token=${{file:{}}}", file.path().display());
    let mut command = command("sh", &["-c", r#"echo "bad $KEY, $0, ${0##* }" >&2; exit 1"#, &argument]);
    command.env.insert("KEY".to_owned(), "a-literal-key".to_owned());
    let error = last_error(&*run_to_end(&Children::new(None), &command).await);
    assert!(error.ends_with("stderr: bad ***, --token=***, ***"), "{error}");
}

#[tokio::test]
async fn caller_without_a_key_leaves_the_command_healthy() {
    for (value, is_failing) in [("${header:X-Key}", false), ("${header:X-Key:-default}", true)] {
        let mut command = sh("exit 1");
        command.env.insert("KEY".into(), value.into());
        let health = run_to_end(&Children::new(None), &command).await;
        assert_eq!(health.is_failing(), is_failing);
        assert_eq!(health.recent_start_failure().await, Some(StartFailure::Exited(1)));
    }
}
