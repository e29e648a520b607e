//! Checks that `ringway status` shows a fault and the calls that it fails, and nothing in a healthy cluster.

use anyhow::ensure;
use ringway_chaos::schedule::{Fault, FaultKind};
use serde_json::Value;

use crate::real::Cluster;
use crate::real::cluster::SETTLE_DEADLINE;
use crate::real::wait::try_wait_for;

fn names(problem: &Value, node: &str) -> bool {
    problem["nodes"].as_array().is_some_and(|nodes| nodes.iter().any(|name| name == node))
}

/// While a fault keeps nodes away, an unaffected node must name each of them.
pub(super) async fn check_fault_shows(cluster: &Cluster, fault: &Fault) -> anyhow::Result<()> {
    let keeps_away = matches!(
        fault.kind,
        FaultKind::Kill | FaultKind::Freeze | FaultKind::Partition | FaultKind::ZoneLoss
    );
    let Some(observer) = cluster.names().into_iter().find(|name| keeps_away && !fault.nodes.contains(name))
    else {
        return Ok(());
    };
    try_wait_for(&format!("{observer} names the absent nodes"), SETTLE_DEADLINE, async || {
        let problems = cluster.problems(&observer).await?;
        let is_named = |node: &String| {
            problems.iter().any(|problem| problem["failures"].is_null() && names(problem, node))
        };
        ensure!(fault.nodes.iter().all(is_named), "{}", Value::from(problems));
        Ok(())
    })
    .await
}

/// After a fault, only failed calls and repeated kills may remain. The calls must show for each node in `failed_at`.
pub(super) async fn check_recovery_shows(cluster: &Cluster, failed_at: &[String]) -> anyhow::Result<()> {
    for node in failed_at {
        // Until the node has checked its server again, `route_down` may stand for those calls.
        try_wait_for(&format!("{node} lists its failed calls"), SETTLE_DEADLINE, async || {
            let problems = cluster.problems(node).await?;
            let is_shown =
                problems.iter().any(|problem| problem["kind"] == "requests_failing" && names(problem, node));
            ensure!(is_shown, "{}", Value::from(problems));
            Ok(())
        })
        .await?;
    }
    let observer = &cluster.names()[0];
    try_wait_for(&format!("{observer} lists no present fault"), SETTLE_DEADLINE, async || {
        let problems = cluster.problems(observer).await?;
        let is_past =
            |problem: &Value| problem["failures"].is_object() || problem["kind"] == "node_restarting";
        ensure!(problems.iter().all(is_past), "{}", Value::from(problems));
        Ok(())
    })
    .await
}
