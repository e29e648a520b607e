//! Runs the paired cases briefly, so that their products, configurations and checks keep working.

use std::process::Command;

use cluster_tests::real::{Cost, binaries, places};
use serde_json::Value;

#[tokio::test]
#[ignore = "needs nginx, HAProxy, openssl and taskset"]
async fn every_goal_of_the_paired_cases_is_measured() -> anyhow::Result<()> {
    let _cpu = Cost::TwoCores.reserve().await;
    let dir = places::scratch("report")?;
    let mut bench = Command::new(env!("CARGO_BIN_EXE_bench"));
    bench.args(["--glance", "company", "bare", "stdio", "web", "--ringway"]).arg(binaries::ringway().await?);
    let output = bench.arg("--save").arg(&dir).output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let report: Value = serde_json::from_slice(&std::fs::read(dir.join("bench.json"))?)?;
    let goals = report["goals"].as_array().expect("a list");
    assert!(goals.len() == 16 && goals.iter().all(|goal| goal["measured"].is_number()), "{goals:?}");
    Ok(())
}
