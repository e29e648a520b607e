//! What releases are trained with works: `deploy/build-with-profile` runs it for minutes, this for a moment.

use cluster_tests::real::cpu::Cost;
use cluster_tests::training::{self, Size};

#[tokio::test]
#[ignore = "needs taskset"]
async fn every_visit_of_the_training_is_answered_as_expected_and_all_nodes_leave() {
    let _cpu = Cost::Core.reserve().await;
    training::run(Size::GLANCE).await.unwrap();
}
