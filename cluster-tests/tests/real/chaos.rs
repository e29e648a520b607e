//! Runs the `chaos` program, which injects faults under continuous load and checks the results.

use std::time::Duration;

use cluster_tests::real::cpu::reserve_nodes;
use cluster_tests::real::process::die_with_parent;
use cluster_tests::real::{Cost, binaries, prepared};
use futures_util::{StreamExt as _, stream};
use tokio::process::Command;

const DEADLINE: Duration = Duration::from_secs(360);

/// Clients keep using a draining node for a second.
const ROLLOUT: &str = "--faults rollout --pause 0s --count 1 --rate 40 --linger 1s";

#[tokio::test]
async fn rolling_restart_fails_no_call() {
    let report = chaos(&format!("--nodes 3 --sessions 15 --drain-in 6s {ROLLOUT}")).await;
    assert!(report.contains("rollout       3 nodes in "), "there was no rollout");
}

#[tokio::test]
#[ignore = "takes a minute"]
async fn rolling_restart_of_nine_nodes_fails_no_call() {
    let _cpu = Cost::TwoCores.reserve().await;
    let report = chaos(&format!("--nodes 9 --sessions 45 --drain-in 30s {ROLLOUT}")).await;
    assert!(report.contains("rollout       9 nodes in "), "there was no rollout");
}

#[tokio::test]
#[ignore = "takes half a minute"]
async fn upstream_faults_lose_no_live_session() {
    let _cpu = Cost::HalfCore.reserve().await;
    let faults =
        "kill,balancer-reload,balancer-restart,replica-kill,replica-rollout,address-change,config-reload";
    // Two rounds, so that each fault also strikes sessions that have been through all the others.
    let load = "--nodes 3 --sessions 9 --rate 30";
    let report = chaos(&format!("{load} --pause 0s --down 1s --faults {faults} --count 14")).await;
    assert_each_occurred(&report, faults, "2");
}

/// A light background load, for runs that test agents or faults.
const LIGHT: &str = "--seed 1 --nodes 3 --sessions 9 --rate 15 --pause 1s";

#[tokio::test]
#[ignore = "takes half a minute"]
async fn drains_and_rollouts_fail_no_long_running_calls() {
    let _cpu = Cost::HalfCore.reserve().await;
    let shared = format!("{LIGHT} --agents 18 --longest 7s --drain-timeout 20s --faults rollout --count 1");
    let stdio =
        format!("{LIGHT} --upstream stdio --agents 9 --longest 6s --drain-in 20s --faults drain --count 1");
    let (shared, stdio) = tokio::join!(chaos(&shared), chaos(&stdio));
    for report in [shared, stdio] {
        let done = report.lines().find(|line| line.contains("work done")).unwrap();
        for kind in ["call,", "elicitation", "request state", "sessionless call", "task"] {
            assert!(done.contains(kind), "no {kind}: {done}");
        }
    }
}

#[tokio::test]
#[ignore = "needs root, and takes half a minute"]
async fn brief_faults_lose_no_state_as_root() {
    let _cpu = Cost::HalfCore.reserve().await;
    let load = format!("{LIGHT} --upstream stdio --glitch 4s --hold 7s");
    tokio::join!(
        inject_each_in_namespaces(&load, "pause,flap"),
        inject_each_in_namespaces(&load, "mute,deaf,outage"),
        inject_each_in_namespaces(&load, "partial,partial-one-way"),
    );
}

#[tokio::test]
#[ignore = "needs root, and takes half a minute"]
async fn zone_loss_loses_no_write_as_root() {
    let _cpu = Cost::TwoCores.reserve().await;
    let load = "--seed 1 --nodes 9 --zones 3 --upstream saved --sessions 27 --rate 15 --pause 2s";
    inject_each_in_namespaces(load, "zone-loss").await;
}

#[tokio::test]
async fn faults_lose_no_acknowledged_write() {
    let _cpu = Cost::HalfCore.reserve().await;
    let faults = "--no-idle --count 4 --faults child-kill,kill,drain,kill-all";
    run(&format!("state --seed 1 --servers file,tools,capability --no-sandbox {faults}"), &[]).await;
}

#[tokio::test]
#[ignore = "needs root, Node.js and Python"]
async fn real_servers_lose_no_write_as_root() {
    let _cpu = Cost::Core.reserve().await;
    let faults = "--no-idle --count 8 --faults child-kill,kill,freeze,drain,join,full-disk,stop-all,kill-all";
    let report = run(&format!("state --seed 1 --servers memory,sqlite {faults}"), &[]).await;
    assert!(report.contains("FullDisk"), "no disk was filled");
}

#[tokio::test]
#[ignore = "needs root, and takes a minute"]
async fn partitions_and_scale_out_lose_no_write_as_root() {
    let _cpu = Cost::TwoCores.reserve().await;
    let state = "state --seed 1 --servers file --no-sandbox";
    let cuts = format!("{state} --count 4 --faults partition,partial,one-way,stale-survivor");
    let growth = format!("{state} --count 1 --faults grow");
    let (cuts, _) = tokio::join!(run(&cuts, &[]), run(&growth, &[]));
    assert!(cuts.contains("StaleSurvivor"), "no link was cut");
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock and network namespaces, and takes two minutes"]
async fn overlapping_faults_keep_the_invariants() {
    let _cpu = Cost::Core.reserve().await;
    let report = run("overlap --seed 1", &[]).await;
    for event in [
        "Kill ",
        "KillServer",
        "KillSidecar",
        " Cut",
        "PowerCut",
        "Drain",
        "Start n1",
        "Pause",
        "SlowDisk",
        "BusyCpu",
        "Reload",
    ] {
        assert!(report.contains(event), "the timeline has no {event}");
    }
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock and network namespaces, and takes twelve minutes"]
async fn twenty_seeds_of_overlapping_faults_pass() {
    let _cpu = Cost::TwoCores.reserve().await;
    let run_seed = async |seed| try_run(&format!("overlap --seed {seed}"), &[]).await.err();
    // A run has up to five nodes with a dozen servers each, and itself keeps a core busy at times.
    let verdicts: Vec<_> = stream::iter(2..22).map(run_seed).buffer_unordered(2).collect().await;
    let failures = Vec::from_iter(verdicts.into_iter().flatten());
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
#[ignore = "needs etcd, Landlock and network namespaces, and takes two minutes"]
async fn writes_are_timed_beside_etcd() {
    let _cpu = Cost::Core.reserve().await;
    let report = run("writes --seed 1", &[]).await;
    for fault in ["frozen", "starved", "lossy"] {
        let row = report.lines().find(|line| line.starts_with(&format!("| {fault} "))).unwrap();
        assert!(!row.contains(" of 0 writes"), "{row}");
    }
}

#[tokio::test]
#[ignore = "needs version 0.8.0 and Landlock, and takes two minutes"]
async fn paused_upgrade_from_0_8_0_loses_no_write() {
    let _cpu = Cost::HalfCore.reserve().await;
    run("upgrade --seed 1 --from", &[prepared::ringway("0.8.0").unwrap().to_str().unwrap()]).await;
}

/// Injects each of the faults once, in a cluster whose links can be cut.
async fn inject_each_in_namespaces(load: &str, faults: &str) {
    let arguments = format!("{load} --faults {faults} --count {}", faults.split(',').count());
    assert_each_occurred(&run(&arguments, &[]).await, faults, "1");
}

fn assert_each_occurred(report: &str, faults: &str, times: &str) {
    for fault in faults.split(',') {
        let has_row = report.lines().any(|line| line.split_whitespace().take(2).eq([fault, times]));
        assert!(has_row, "{fault} did not occur {times} times: {report}");
    }
}

async fn chaos(arguments: &str) -> String {
    run(arguments, &["--loopback"]).await
}

/// Runs `chaos`, asserts that it succeeds and returns its report.
async fn run(arguments: &str, more: &[&str]) -> String {
    try_run(arguments, more).await.unwrap_or_else(|verdict| panic!("{verdict}"))
}

/// Returns the report of a successful run, or else the verdict.
async fn try_run(arguments: &str, more: &[&str]) -> Result<String, String> {
    let nodes = arguments.split(' ').skip_while(|word| *word != "--nodes").nth(1);
    let _cpu = reserve_nodes(nodes.map_or(3, |count| count.parse().unwrap())).await;
    let mut chaos = Command::new(env!("CARGO_BIN_EXE_chaos"));
    chaos.args(arguments.split(' ')).args(more);
    chaos.arg("--ringway").arg(binaries::ringway().await.unwrap());
    chaos.arg("--fixture-mcp").arg(binaries::fixture_mcp().await.unwrap());
    die_with_parent(&mut chaos);
    let output = tokio::time::timeout(DEADLINE, chaos.output()).await.expect("chaos exits in time").unwrap();
    let report = String::from_utf8_lossy(&output.stdout).into_owned();
    // The verdict comes first, because CI logs may cut long output.
    let verdict = report.lines().last().unwrap_or_default();
    println!("{verdict}\n{}{report}", String::from_utf8_lossy(&output.stderr));
    if output.status.success() { Ok(report) } else { Err(format!("{arguments}: {verdict}")) }
}
