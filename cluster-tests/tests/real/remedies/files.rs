//! The remedies for files, settings and lasting conditions.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::real::http::Client;
use cluster_tests::real::{
    Authority, Cluster, Issuer, Plan, Route, Session, issuer, places, run_ringway, wait_until,
};
use http_body_util::Full;
use hyper::Response;
use nix::sys::stat::Mode;
use serde_json::json;

use super::trial::{Ended, Listed, Trial, trials};
use crate::day_two::{Office, SERVER, server};

const TIMEOUT: Duration = Duration::from_secs(60);
const NO_ROUTES: &str = "route = []";

trials! {
    CertificateExpired: expired_certificate,
    CertificateExpiring: expiring_certificate,
    NoKeys: empty_key_file,
    NoKeys: missing_key_file,
    IssuerUnknown: issuer_down_at_first_start,
    IssuerUnreachable: issuer_down_at_restart,
    FileRefused: mistyped_setting,
    RestartWouldFail: missing_interpreter,
    RestartWouldFail: missing_script,
    CheckUnfinished: hanging_file,
    SecretsExposed: readable_secret_file,
    AuditFailing: audit_reader_gone,
    AuditFailing: audit_file_not_rotated,
    RestartNeeded: changed_zone,
    #[ignore = "waits for a minute"]
    NodeRestarting: crash_loop,
    LastingWarning: failing_collector,
    #[ignore = "waits for two minutes"]
    LastingWarning: repeated_warning,
}

async fn start(config: &str) -> Cluster {
    Plan::nodes(1).config(config).start().await.unwrap()
}

async fn restart(cluster: &mut Cluster) {
    cluster.drain("a", TIMEOUT).await.unwrap();
    cluster.join("a").await.unwrap();
}

fn make_fifo(path: &Path) {
    nix::unistd::mkfifo(path, Mode::S_IRWXU).unwrap();
}

async fn expired_certificate(trial: Trial) -> Ended {
    renew_certificate(trial, -24, "expired on").await
}

async fn expiring_certificate(trial: Trial) -> Ended {
    renew_certificate(trial, 24, "expires on").await
}

async fn renew_certificate(trial: Trial, hours_left: i64, cause: &str) -> Ended {
    let authority = Authority::new();
    let cluster = start(&format!("{}{NO_ROUTES}", authority.renew())).await;
    let (mut params, key) = (rcgen::CertificateParams::default(), rcgen::KeyPair::generate().unwrap());
    let end_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs().saturating_add_signed(hours_left * 3_600);
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(end_s);
    authority.write_pem("cert.pem", &params.self_signed(&key).unwrap().pem());
    authority.write_pem("key.pem", &key.serialize_pem());

    let problem = trial.find(&cluster, "a", cause).await;
    problem.advises("renew the certificate");
    authority.renew();
    problem.ends(&cluster, "a").await
}

async fn empty_key_file(trial: Trial) -> Ended {
    let Office { cluster, key_file, .. } = Office::start(1, "", &[server("/mcp", &[])]).await;
    fs::write(key_file, "").unwrap();

    let problem = trial.find(&cluster, "a", "has no keys").await;
    let [arguments @ .., ">>", file] = &problem.command("api-key")[..] else { panic!("{:?}", problem.0) };
    let line = run_ringway(arguments).await.unwrap().assert_code(0).stdout;
    OpenOptions::new().append(true).open(file).unwrap().write_all(line.as_bytes()).unwrap();
    problem.ends(&cluster, "a").await
}

async fn missing_key_file(trial: Trial) -> Ended {
    let Office { cluster, key_file, keys, .. } = Office::start(1, "", &[server("/mcp", &[])]).await;
    fs::remove_file(&key_file).unwrap();

    let problem = trial.find(&cluster, "a", "can't be read").await;
    problem.advises("restore the file");
    fs::write(key_file, &keys[0].1).unwrap();
    problem.ends(&cluster, "a").await
}

async fn issuer_config(issuer: &Issuer) -> String {
    format!("sandbox = false\n{}{}", issuer::auth_config(&issuer.serve().await.unwrap()), server("/mcp", &[]))
}

async fn issuer_down_at_first_start(trial: Trial) -> Ended {
    let issuer = Issuer::new().unwrap();
    let config = issuer_config(&issuer).await;
    issuer.start_outage();
    let cluster = start(&config).await;

    let problem = trial.find(&cluster, "a", "all tokens are refused").await;
    problem.advises("the nodes reach the issuer");
    issuer.end_outage().unwrap();
    problem.ends(&cluster, "a").await
}

async fn issuer_down_at_restart(trial: Trial) -> Ended {
    let issuer = Issuer::new().unwrap();
    let mut cluster = start(&issuer_config(&issuer).await).await;
    let state_dir = cluster.state_home("a").join("ringway");
    wait_until("the keys are saved", TIMEOUT, async || {
        let mut files = fs::read_dir(&state_dir).unwrap().map(|entry| entry.unwrap().path());
        files.any(|file| {
            file.to_string_lossy().contains("issuer-keys") && file.extension() == Some("json".as_ref())
        })
    })
    .await;
    issuer.start_outage();
    restart(&mut cluster).await;

    let problem = trial.find(&cluster, "a", "only tokens of its known keys work").await;
    Session::open_as(Client::with_token(&issuer.token("ann")), &cluster.url("a")).await.unwrap();
    problem.advises("the nodes reach the issuer");
    issuer.end_outage().unwrap();
    problem.ends(&cluster, "a").await
}

async fn mistyped_setting(trial: Trial) -> Ended {
    let cluster = start(NO_ROUTES).await;
    cluster.write_config(&format!("max_sesions = 5\n{NO_ROUTES}")).unwrap();

    let problem = trial.find(&cluster, "a", "a restart would fail").await;
    assert!(problem.0.cause.contains("max_sesions"), "{:?}", problem.0);
    let status = cluster.admin_json("a", "/v1/status").await.unwrap();
    assert_eq!(status["survival"]["drain_risks"]["a"], "solve file_refused first");
    problem.advises("correct the file");
    cluster.write_config(&format!("max_sessions = 5\n{NO_ROUTES}")).unwrap();
    problem.ends(&cluster, "a").await
}

async fn missing_interpreter(trial: Trial) -> Ended {
    let dir = places::scratch("server").unwrap();
    let (script, interpreter) = (dir.join("server"), dir.join("team-sh"));
    fs::write(&script, format!("#!/usr/bin/env team-sh{SERVER}")).unwrap();
    fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();
    symlink("/bin/sh", &interpreter).unwrap();
    let path = format!("{}:/usr/bin:/bin", dir.display());
    let route = Route::command(&[script.display().to_string()]).env(&[("PATH", &path)]);
    restore_file(trial, &route, &interpreter, "interpreter \"team-sh\" was not found").await
}

async fn missing_script(trial: Trial) -> Ended {
    let script = places::scratch_file("server.sh", SERVER).unwrap();
    let route = Route::command(&["sh".to_owned(), script.display().to_string()]);
    restore_file(trial, &route, &script, "server.sh was not found").await
}

/// Takes away a `file` that the route's command needs, while nobody calls.
async fn restore_file(trial: Trial, route: &Route, file: &Path, cause: &str) -> Ended {
    let cluster = start(&route.to_string()).await;
    cluster.wait_until_healthy("a").await.unwrap();
    let away = file.with_extension("away");
    fs::rename(file, &away).unwrap();

    let problem = trial.find(&cluster, "a", cause).await;
    problem.advises("correct this");
    fs::rename(away, file).unwrap();
    problem.ends(&cluster, "a").await
}

/// A pipe without a writer hangs like a dead mount.
async fn hanging_file(trial: Trial) -> Ended {
    let token = places::scratch_file("token", "a-token").unwrap();
    let cluster = start(&server("/mcp", &[&format!("${{file:{}}}", token.display())]).to_string()).await;
    cluster.wait_until_healthy("a").await.unwrap();
    let (pipe, next) = (token.with_file_name("pipe"), token.with_file_name("next"));
    make_fifo(&pipe);
    fs::hard_link(&pipe, &next).unwrap();
    fs::rename(&next, &token).unwrap();

    let problem = trial.find(&cluster, "a", "not read in time").await;
    problem.advises("check the disks and mounts");
    let mut writer = OpenOptions::new().read(true).write(true).open(pipe).unwrap();
    fs::write(&next, "a-token").unwrap();
    fs::rename(next, token).unwrap();
    writer.write_all(b"a-token").unwrap();
    drop(writer);
    problem.ends(&cluster, "a").await
}

async fn readable_secret_file(trial: Trial) -> Ended {
    let cluster = start(NO_ROUTES).await;
    fs::set_permissions(cluster.secret_flag()[1], Permissions::from_mode(0o644)).unwrap();

    let problem = trial.find(&cluster, "a", "every user of this machine").await;
    let mut shell = tokio::process::Command::new("sh");
    assert!(shell.args(["-c", problem.quoted("chmod")]).status().await.unwrap().success());
    problem.ends(&cluster, "a").await
}

/// Makes calls until their audit lines show the problem.
async fn find_by_calls(trial: Trial, cluster: &Cluster, cause: &str) -> Listed {
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let call =
        async || drop(session.post(&url, &cluster_tests::real::mcp::call(2, "limited", json!({}))).await);
    trial.find_while(cluster, "a", cause, call).await
}

async fn audit_reader_gone(trial: Trial) -> Ended {
    let pipe = places::scratch("audit").unwrap().join("pipe");
    make_fifo(&pipe);
    let open_reader =
        || -> File { OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(&pipe).unwrap() };
    let reader = open_reader();
    let cluster = start(&format!("audit = {pipe:?}\n{}", server("/mcp", &[]))).await;
    drop(reader);

    let problem = find_by_calls(trial, &cluster, "calls are not recorded").await;
    problem.advises("repair its disk or reader");
    let _reader = open_reader();
    problem.ends(&cluster, "a").await
}

async fn audit_file_not_rotated(trial: Trial) -> Ended {
    let file = places::scratch("audit").unwrap().join("audit");
    let obstacle = file.with_extension("1");
    fs::create_dir(&obstacle).unwrap();
    fs::write(&file, "\n".repeat(1 << 20)).unwrap();
    let audit = format!("audit = {{ file = {file:?}, max_bytes = '1MiB', keep = 1 }}");
    let cluster = start(&format!("{audit}\n{}", server("/mcp", &[]))).await;

    let problem = find_by_calls(trial, &cluster, "can't rotate").await;
    problem.advises(&format!("rename {} to {}", file.display(), obstacle.display()));
    fs::remove_dir(obstacle).unwrap();
    problem.ends(&cluster, "a").await
}

async fn changed_zone(trial: Trial) -> Ended {
    let mut cluster = start(NO_ROUTES).await;
    cluster.write_config(&format!("zone = 'north'\n{NO_ROUTES}")).unwrap();

    let problem = trial.find(&cluster, "a", "north").await;
    problem.advises("drain and restart");
    restart(&mut cluster).await;
    problem.ends(&cluster, "a").await
}

async fn crash_loop(trial: Trial) -> Ended {
    let mut cluster = start(NO_ROUTES).await;
    for _ in 0..3 {
        cluster.kill("a").await.unwrap();
        cluster.join("a").await.unwrap();
    }

    let problem = trial.find(&cluster, "a", "killed 3 times").await;
    problem.advises("A minute of running");
    problem.ends(&cluster, "a").await
}

#[tokio::test]
async fn orderly_restarts_are_no_problem() {
    let mut cluster = start(NO_ROUTES).await;
    for _ in 0..4 {
        assert!(cluster.terminate("a", TIMEOUT).await.unwrap().success());
        cluster.join("a").await.unwrap();
    }
    let problems = cluster.problems("a").await.unwrap();
    assert!(problems.iter().all(|problem| problem["kind"] != "node_restarting"), "{problems:?}");
}

/// The default `state_dir` exists, but is not usable. With a private home, the node would not start.
async fn failing_collector(trial: Trial) -> Ended {
    let status = Arc::new(AtomicU16::new(503));
    let answered = status.clone();
    let collector = cluster_tests::real::server::start(move |_| {
        let response = Response::builder().status(answered.load(Ordering::Relaxed));
        std::future::ready(response.body(Full::new(Bytes::from("{}"))).unwrap())
    })
    .await;
    let cluster =
        start(&format!("otlp = 'http://{collector}'\notlp_sample = 1.0\n{}", server("/mcp", &[]))).await;
    Session::open(&cluster.url("a")).await.unwrap();

    let problem = trial.find(&cluster, "a", "span export failed").await;
    problem.advises("start the collector");
    status.store(200, Ordering::Relaxed);
    problem.ends(&cluster, "a").await
}

/// Each reload warns of the same likely mistake.
async fn repeated_warning(trial: Trial) -> Ended {
    let cluster = start(&server("/mcp", &["{state}"]).to_string()).await;
    let reload = async || cluster.node("a").process.signal(libc::SIGHUP).unwrap();

    let problem = trial.find_while(&cluster, "a", "the log keeps warning", reload).await;
    problem.advises("correct what the warning names");
    cluster.write_config(&server("/mcp", &[]).to_string()).unwrap();
    problem.ends(&cluster, "a").await
}
