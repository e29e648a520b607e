//! A withdrawn right ends the processes and the streams that hold it, and no others.

use std::convert::Infallible;
use std::fs;

use bytes::Bytes;
use cluster_tests::real::{Refusal, Route, binaries, issuer, mcp, server, wait_until};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Request, Response};
use nix::sys::signal::kill;
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{TIMEOUT, Team, User, assert_has, call, tools};
use crate::sandbox::{SHELL, Shell};

/// Closes when the node abandons the call.
type HeldCall = mpsc::Sender<Result<Frame<Bytes>, Infallible>>;

impl Team {
    fn remove_key(&self, user: &User) {
        let keys = fs::read_to_string(&self.key_file).unwrap();
        let others: String =
            keys.split_inclusive('\n').filter(|line| !line.starts_with(&user.name)).collect();
        fs::write(&self.key_file, others).unwrap();
    }
}

async fn start_job(shell: &Shell) -> Pid {
    Pid::from_raw(shell.run("sleep 600 >/dev/null 2>&1 & echo $!").await.parse().unwrap())
}

async fn wait_for_end(job: Pid) {
    wait_until("the job has ended", TIMEOUT, async || kill(job, None).is_err()).await;
}

/// Starts a server that finishes no call. The tool `stream` gets as far as the head of an event stream.
async fn start_holding_server() -> (String, mpsc::Receiver<HeldCall>) {
    let (calls_tx, calls) = mpsc::channel(8);
    let address = server::start(move |request: Request<Incoming>| {
        let calls_tx = calls_tx.clone();
        async move {
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let message: Value = serde_json::from_slice(&body).unwrap_or_default();
            let head = |kind| Response::builder().header("content-type", kind).header("mcp-session-id", "s");
            if message["method"] != "tools/call" {
                let result = json!({ "protocolVersion": "2025-06-18", "capabilities": {}, "tools": [] });
                let body = Full::from(mcp::result(&message["id"], result).to_string());
                let status = if message["id"].is_null() { 202 } else { 200 };
                return head("application/json").status(status).body(body.boxed()).unwrap();
            }

            let (held, events) = mpsc::channel(1);
            calls_tx.send(held).await.unwrap();
            if message["params"]["name"] != "stream" {
                std::future::pending::<()>().await;
            }
            head("text/event-stream").body(StreamBody::new(ReceiverStream::new(events)).boxed()).unwrap()
        }
    });
    (format!("http://{}/mcp", address.await), calls)
}

#[tokio::test]
async fn jobs_end_with_their_token_or_last_key() {
    let route = Route::command(&["bash", "-c", SHELL].map(str::to_owned)).text("state", "caller");
    let route = route.text("account", "token").env(&[("TOKEN", "${account:token}")]);
    let (team, [mut ann, mut bob]) = Team::start(2, "", &[route]).await;
    let (a, b) = (team.cluster.url("a"), team.cluster.url("b"));
    ann.change(&a, "/mcp", ("token", "first")).await;
    bob.change(&a, "/mcp", ("token", "other")).await;
    let anns = Shell(ann.open(&a).await, b.clone());
    let bobs = Shell(bob.open(&b).await, a.clone());
    let bobs_job = start_job(&bobs).await;

    // One of these nodes does not run the process.
    for page in [&a, &b] {
        let job = start_job(&anns).await;
        ann.change(page, "/mcp", ("token", page)).await;
        wait_for_end(job).await;
        anns.0.expect_refusal(&b, "true", Refusal::Restarted).await;
        assert_eq!(anns.run("echo $TOKEN").await, *page);
    }

    team.cluster.write_config(&format!("{}\nidle_timeout = '1h'", team.config)).unwrap();
    for node in ["a", "b"] {
        team.cluster.wait_for_log(node, "kind=\"reloaded\"").await;
    }

    let job = start_job(&anns).await;
    let (new_key, line) = issuer::api_key(&bob.name).await.unwrap();
    let keep_only_bobs_new_key = format!("echo {} >{}; sleep 600", line.trim(), team.key_file.display());
    assert_has(&call(&anns.0, &b, &keep_only_bobs_new_key).await, "access was revoked");
    wait_for_end(job).await;
    for url in [&a, &b] {
        wait_until("the old key is refused", TIMEOUT, async || {
            call(&bobs.0, url, "true").await.contains("401")
        })
        .await;
    }
    bob.key = new_key;
    assert!(Shell(bob.open(&a).await, a).succeeds(&format!("kill -0 {bobs_job}")).await);
}

#[tokio::test]
async fn http_calls_end_with_their_account_or_key() {
    let (upstream, mut calls) = start_holding_server().await;
    let route = Route::upstream(&upstream);
    let without_account = route.to_string();
    let route = route.text("account", "token");
    let with_account = route.to_string();
    let (team, mut users) = Team::start::<3>(2, "", &[route]).await;
    let (a, b) = (team.cluster.url("a"), team.cluster.url("b"));

    let mut running = Vec::new();
    for user in &mut users {
        user.change(&a, "/mcp", ("token", "t")).await;
        let session = user.open(&a).await;
        for (id, tool, url) in [(1, "stream", &a), (2, "stream", &b), (3, "silent", &b)] {
            let (session, url) = (session.clone(), url.clone());
            let result = tokio::spawn(async move { session.call(&url, id, tool, json!({})).await });
            running.push((result, calls.recv().await.unwrap()));
        }
    }
    let mut assert_next_users_calls_end = async || {
        for (result, held) in running.drain(..3) {
            assert_has(&result.await.unwrap().unwrap_err().to_string(), r#""mayHaveRun":true"#);
            wait_until("the server's stream is closed", TIMEOUT, async || held.is_closed()).await;
        }
        assert!(running.iter().all(|(result, held)| !result.is_finished() && !held.is_closed()));
        assert!(calls.is_empty(), "a call was repeated");
    };

    users[0].change(&b, "/mcp", ("action", "disconnect")).await;
    assert_next_users_calls_end().await;
    team.remove_key(&users[1]);
    assert_next_users_calls_end().await;
    team.cluster.write_config(&team.config.replace(&with_account, &without_account)).unwrap();
    assert_next_users_calls_end().await;
}

#[tokio::test]
async fn merged_session_is_told_what_a_disconnection_loses() {
    let command = [binaries::fixture_mcp().await.unwrap().display().to_string(), "--markers".to_owned()];
    let member =
        Route::command(&command).at("/own").text("account", "token").env(&[("MARKER", "${account:token}")]);
    let (team, users) = Team::start::<2>(1, "", &[member, Route::merge(&[("/own", "")])]).await;
    let url = team.cluster.url("a");
    for (mut user, has_called) in users.into_iter().zip([true, false]) {
        user.change(&url, "/own", ("token", "first")).await;
        let session = user.open(&url).await;
        let plant =
            async || session.post(&url, &mcp::call(1, "plant", json!({}))).await.unwrap().reply().unwrap();
        if has_called {
            assert_eq!(Refusal::of(&plant().await), None);
        }
        for (field, has_tools) in [(("action", "disconnect"), false), (("token", "second"), true)] {
            user.change(&url, "/own", field).await;
            wait_until("the tools change", TIMEOUT, async || {
                tools(&session, &url).await.contains("plant") == has_tools
            })
            .await;
        }
        assert_eq!(Refusal::of(&plant().await), has_called.then_some(Refusal::StateLost));
    }
}
