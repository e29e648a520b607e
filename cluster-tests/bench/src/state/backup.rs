//! What history and a backup add to durable state: latency of a write, and uploads for a small change in a large folder.

use std::time::Duration;

use anyhow::ensure;
use serde_json::json;

use super::{CASE, Caller, FOLDER_BYTES};
use crate::context::Bench;
use crate::report::{Figure, Goal, RINGWAY, Report, Spread};
use cluster_tests::dice::SeededRng;
use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::route::Route;
use cluster_tests::real::{binaries, places, wait};

const WITH: &str = "with history and backup";
const WITHOUT: &str = "with neither";
const UPLOADED: &str = "ringway_backup_uploaded_bytes_total";
/// At 2 ms per write, a round lasts long enough for the holders to archive versions twice.
const WRITES_PER_ROUND: usize = 1_000;
/// One pass adds the last versions to the history, and the next one closes the file.
const ARCHIVING_TIME: Duration = Duration::from_millis(2_500);

/// Compares `plain`, a session at `route`, with a session in a cluster that has history and a backup.
pub(super) async fn measure(
    bench: &Bench,
    report: &mut Report,
    route: Route,
    plain: &mut Caller,
) -> anyhow::Result<()> {
    let folder = places::scratch("backup")?;
    let key = binaries::run_ringway(&["secret"]).await?.stdout;
    // With the default interval, a round could end between two uploads.
    let table = format!("[backup]\nurl = {folder:?}\nkey = {:?}\ninterval = \"100ms\"", key.trim());
    let cluster =
        Plan::nodes(3).config(format!("{}{table}", route.text("state_history", "30d"))).start().await?;
    let mut caller = Caller::open(&cluster, "/mcp").await?;

    measure_writes(bench, report, &cluster, &mut caller, plain).await?;

    caller.call("fill", json!({"bytes": FOLDER_BYTES})).await?;
    let mut total = wait_for_upload(&cluster, FOLDER_BYTES as f64).await?;
    let mut kilobytes = Vec::new();
    let mut rng = SeededRng::new(1);
    for _ in 0..bench.size.rounds {
        caller.call("flip", json!({"offset": rng.below(FOLDER_BYTES)})).await?;
        let before = total;
        total = wait_for_upload(&cluster, before).await?;
        kilobytes.push((total - before) / 1e3);
    }
    let setting = "one byte changed in a file of 100 MB";
    let uploaded = Spread::new(kilobytes);
    report.goal(
        format!("{CASE}: uploaded to the backup, {setting}"),
        Goal::AtMost(1_000.0),
        "kB",
        Some(&uploaded),
    );
    report.row(Figure::new(CASE, setting, "uploaded to the backup", "kB"), RINGWAY, uploaded);
    report.note("state: the backup is a folder on the nodes' disk, with an upload every 100 ms.");

    caller.session.delete(&caller.url).await?;
    drop(cluster);
    let _ = std::fs::remove_dir_all(folder);
    Ok(())
}

/// Alternates between the two clusters. Both servers get the same calls, and so hold the same data.
async fn measure_writes(
    bench: &Bench,
    report: &mut Report,
    cluster: &Cluster,
    caller: &mut Caller,
    plain: &mut Caller,
) -> anyhow::Result<()> {
    let (mut with, mut without) = (Vec::new(), Vec::new());
    // The first round only warms up.
    for _ in 0..=bench.size.rounds {
        let before = cluster.metric_total(UPLOADED, &[]).await?;
        with.push(median_write_ms(caller).await?);
        // The clusters share a disk, so this one's background work must not slow down the other.
        wait_for_upload(cluster, before).await?;
        tokio::time::sleep(ARCHIVING_TIME).await;
        without.push(median_write_ms(plain).await?);
    }
    let state = cluster.admin_json("a", "/v1/state").await?["states"][0]["id"].clone();
    let history =
        cluster.admin_json("a", &format!("/v1/state-history/{}", state.as_str().unwrap_or_default())).await?;
    ensure!(history["versions"][1].is_object(), "the history has no earlier version: {history}");

    let figure = Figure::new(CASE, "saved write, small folder", "p50", "ms");
    report.row(figure.clone(), WITH, Spread::new(with.split_off(1)));
    report.row(figure.clone(), WITHOUT, Spread::new(without.split_off(1)));
    let added = report.difference(&figure, WITH, WITHOUT);
    report.goal(
        format!("{CASE}: p50 that history and backup add to a write"),
        Goal::AtMost(1.0),
        "ms",
        added.as_ref(),
    );
    Ok(())
}

async fn median_write_ms(caller: &mut Caller) -> anyhow::Result<f64> {
    let mut times = Vec::new();
    for _ in 0..WRITES_PER_ROUND {
        times.push(caller.call("write", json!({"n": caller.calls})).await?);
    }
    Ok(Spread::new(times).median())
}

/// Waits until more than `bytes` are uploaded and nothing is pending. Returns the total.
async fn wait_for_upload(cluster: &Cluster, bytes: f64) -> anyhow::Result<f64> {
    wait::try_wait_for("the backup has the change", Duration::from_secs(60), async || {
        ensure!(cluster.metric_total(UPLOADED, &[]).await? > bytes);
        ensure!(cluster.metric_total("ringway_backup_lag_seconds", &[]).await? == 0.0);
        cluster.metric_total(UPLOADED, &[]).await
    })
    .await
}
