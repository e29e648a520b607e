//! The background tasks of a node.

use ringway_runtime::boxed;
use tokio::task::JoinSet;

/// Background tasks that run as long as the node. The first one that ends stops the node, even without an error.
#[derive(Debug, Default)]
pub(super) struct Tasks(JoinSet<anyhow::Result<()>>);

impl Tasks {
    pub(super) fn spawn(&mut self, task: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
        self.0.spawn(boxed(task));
    }

    /// Spawns a task that must never end. If it does, the node fails with `message`.
    pub(super) fn spawn_essential(
        &mut self,
        message: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(async move {
            task.await;
            anyhow::bail!(message)
        });
    }

    /// Waits until a task ends, and returns its error or panic.
    pub(super) async fn join_next(&mut self) -> anyhow::Result<()> {
        match self.0.join_next().await {
            Some(joined) => joined?,
            None => Ok(()),
        }
    }
}
