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

    let (mut with, mut without) = (Vec::new(), Vec::new());
    for _ in 0..bench.size.rounds {
        with.push(caller.median_ms("write").await?);
        without.push(plain.median_ms("write").await?);
    }
    let figure = Figure::new(CASE, "saved write, small folder", "p50", "ms");
    report.row(figure.clone(), WITH, Spread::new(with));
    report.row(figure.clone(), WITHOUT, Spread::new(without));
    let added = report.difference(&figure, WITH, WITHOUT);
    report.goal(
        format!("{CASE}: p50 that history and backup add to a write"),
        Goal::AtMost(1.0),
        "ms",
        added.as_ref(),
    );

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

/// Waits until more than `bytes` are uploaded and nothing is pending. Returns the total.
async fn wait_for_upload(cluster: &Cluster, bytes: f64) -> anyhow::Result<f64> {
    wait::try_wait_for("the backup has the change", Duration::from_secs(60), async || {
        ensure!(cluster.metric_total(UPLOADED, &[]).await? > bytes);
        ensure!(cluster.metric_total("ringway_backup_lag_seconds", &[]).await? == 0.0);
        cluster.metric_total(UPLOADED, &[]).await
    })
    .await
}
