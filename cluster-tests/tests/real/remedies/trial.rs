//! The steps of a remedy's test: find the fault's only problem, do what its remedy prints, and see the problem end.

use std::time::Duration;

use anyhow::ensure;
use cluster_tests::real::{Cluster, wait_for};
use ringway_admin_api::{Problem, ProblemKind};

/// Failed requests stay listed for a minute.
const TIMEOUT: Duration = Duration::from_secs(150);

/// Declares a module's tests. Each is an `async fn(Trial) -> Ended`, and so can't return before its problem has ended.
macro_rules! trials {
    ($($(#[$attribute:meta])* $kind:ident: $test:ident,)*) => {
        pub(super) const KINDS: &[ringway_admin_api::ProblemKind] = &[$(ringway_admin_api::ProblemKind::$kind,)*];

        mod ends {
            use crate::remedies::trial::{Ended, Trial};
            $(
                #[tokio::test]
                $(#[$attribute])*
                async fn $test() {
                    let _: Ended = super::$test(Trial(ringway_admin_api::ProblemKind::$kind)).await;
                }
            )*
        }
    };
}
pub(super) use trials;

/// The kind of problem that a test must cause.
#[derive(Clone, Copy)]
pub(super) struct Trial(pub(super) ProblemKind);

/// Shows that a problem was listed, and has ended.
pub(super) struct Ended(());

/// A problem that `status` has listed alone.
pub(super) struct Listed(pub(super) Problem);

impl Trial {
    /// Waits until `node` lists one problem, which has this kind and mentions `cause`.
    pub(super) async fn find(self, cluster: &Cluster, node: &str, cause: &str) -> Listed {
        self.find_while(cluster, node, cause, async || {}).await
    }

    /// Like [`Self::find`], and lets users `work` before each look at the list.
    pub(super) async fn find_while(
        self,
        cluster: &Cluster,
        node: &str,
        cause: &str,
        work: impl AsyncFn(),
    ) -> Listed {
        wait_for(&format!("{node} lists only {} with {cause:?}", self.0.word()), TIMEOUT, async || {
            work().await;
            let mut problems = list(cluster, node).await?;
            let is_found = matches!(&problems[..], [only] if self.0.is(only) && only.cause.contains(cause));
            ensure!(is_found, "{problems:#?}");
            Ok(Listed(problems.remove(0)))
        })
        .await
    }
}

impl Listed {
    /// Asserts that the remedy describes what the test does next.
    #[track_caller]
    pub(super) fn advises(&self, words: &str) {
        assert!(self.0.remedy.contains(words), "{words:?} is not in {:#?}", self.0);
    }

    /// Returns the remedy's text between backticks that begins with `start`: a command, or a line of the configuration.
    #[track_caller]
    pub(super) fn quoted(&self, start: &str) -> &str {
        let mut quotes = self.0.remedy.split('`').skip(1).step_by(2);
        let quote = quotes.find(|quote| quote.starts_with(start));
        quote.unwrap_or_else(|| panic!("`{start}` is not in {:#?}", self.0))
    }

    /// Returns the arguments of the remedy's command `ringway SUBCOMMAND ...`.
    #[track_caller]
    pub(super) fn command(&self, subcommand: &str) -> Vec<&str> {
        self.quoted(&format!("ringway {subcommand}")).split(' ').skip(1).collect()
    }

    /// Waits until `node` lists neither this problem nor another, apart from requests that have failed before the repair.
    pub(super) async fn ends(self, cluster: &Cluster, node: &str) -> Ended {
        let is_past = |other: &Problem| other.kind != self.0.kind && other.failures.is_some();
        wait_for(&format!("{} has ended at {node}", self.0.kind), TIMEOUT, async || {
            let problems = list(cluster, node).await?;
            ensure!(problems.iter().all(is_past), "{problems:#?}");
            Ok(Ended(()))
        })
        .await
    }
}

async fn list(cluster: &Cluster, node: &str) -> anyhow::Result<Vec<Problem>> {
    Ok(serde_json::from_value(cluster.problems(node).await?.into())?)
}
