//! Reads a cluster's list of problems.

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::cluster::{Cluster, SETTLE_DEADLINE};
use super::wait::{try_wait_for, wait_for};

impl Cluster {
    /// Returns the problems that the node `name` lists for the cluster. Each must have a cause and a remedy.
    pub async fn problems(&self, name: &str) -> anyhow::Result<Vec<Value>> {
        let status = self.admin_json(name, "/v1/status").await?;
        let problems = status["problems"].as_array().context("no list of problems")?;
        let is_explained = |problem: &Value| {
            ["cause", "remedy"].iter().all(|key| problem[key].as_str().is_some_and(|text| !text.is_empty()))
        };
        ensure!(
            problems.iter().all(is_explained) && problems.is_empty() == (status["health"] == "ok"),
            "{status}"
        );
        Ok(problems.clone())
    }

    /// Waits until the node `name` lists a problem of `kind` that mentions `text`, and returns that problem.
    pub async fn wait_for_problem(&self, name: &str, kind: &str, text: &str) -> Value {
        wait_for(&format!("{name} lists {kind} with {text:?}"), SETTLE_DEADLINE, async || {
            let problems = self.problems(name).await?;
            let found =
                problems.iter().find(|problem| problem["kind"] == kind && problem.to_string().contains(text));
            found.cloned().with_context(|| Value::from(problems).to_string())
        })
        .await
    }

    /// Waits until the node `name` lists no problem, apart from failed requests, which count for a minute.
    pub async fn wait_until_healthy(&self, name: &str) -> anyhow::Result<()> {
        try_wait_for(&format!("{name} lists no problem"), SETTLE_DEADLINE, async || {
            let problems = self.problems(name).await?;
            ensure!(
                problems.iter().all(|problem| problem["failures"].is_object()),
                "{}",
                Value::from(problems)
            );
            Ok(())
        })
        .await
    }
}
