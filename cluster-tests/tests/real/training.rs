//! A short run of the PGO training workload that `deploy/record-profile` uses.

use cluster_tests::real::Cost;
use cluster_tests::training::{self, Size};

#[tokio::test]
#[ignore = "needs taskset"]
async fn training_workload_succeeds_and_nodes_exit() {
    let _cpu = Cost::Core.reserve().await;
    training::run(Size::SMOKE).await.unwrap();
}
