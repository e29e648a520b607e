//! The official conformance suites through a cluster behind a balancer that knows no sessions: whatever one
//! server passes by itself over HTTP has to pass there too, be the cluster's upstreams over HTTP or over stdio.

use cluster_tests::real::balancer::Balancer;
use cluster_tests::real::binaries;
use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::conformance::{self, Suite, Totals};
use cluster_tests::real::cpu::Cost;
use cluster_tests::real::prepared::{self, Npm};
use cluster_tests::real::route::Route;
use cluster_tests::real::upstream::{self, Upstream};
use tokio::sync::OnceCell;

use super::prepare::{Parts, counting_children, counting_cluster};

/// What no bridge from stdio can give: over stdio a server has no word for "close this stream now and let the client
/// come back", and so the suite, which waits for the stream to end before the answer, gets the answer instead.
const ONLY_OVER_HTTP: [&str; 1] = ["server-sse-polling/server-sse-disconnect-resume"];

#[tokio::test]
#[ignore = "needs Node.js"]
async fn the_suites_lose_nothing_on_the_way_through_a_cluster() {
    let _cpu = Cost::Core.reserve().await;
    let tooling = conformance::tooling().unwrap();
    let Parts { cluster, upstreams: _upstreams } = counting_cluster(3, 3).await;
    for suite in [Suite::V0_1_16All, Suite::V0_2Requirements20251125] {
        compare(suite, &cluster, &[], &tooling).await;
    }
    let forwards = cluster.metric_of_all("ringway_forwards_total", &[]).await.unwrap();
    assert!(forwards > 50.0, "the suites were hardly forwarded: {forwards}");
    // Without sessions any replica takes any request, and one replica's changes are not announced by the others.
    let Parts { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    compare(Suite::V0_2Requirements20260728, &cluster, &[], &tooling).await;
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn the_suites_of_sessions_lose_nothing_on_the_way_to_a_child() {
    let _cpu = Cost::Core.reserve().await;
    let tooling = conformance::tooling().unwrap();
    let cluster = counting_children(3).await.cluster;
    for suite in [Suite::V0_1_16All, Suite::V0_2Requirements20251125] {
        compare(suite, &cluster, &ONLY_OVER_HTTP, &tooling).await;
    }
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn the_suite_without_sessions_loses_nothing_on_the_way_to_a_callers_child() {
    let _cpu = Cost::Core.reserve().await;
    let tooling = conformance::tooling().unwrap();
    let route = Route::command(&upstream::fixture_stdio().await.unwrap()).of_one_principal();
    let cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    compare(Suite::V0_2Requirements20260728, &cluster, &[], &tooling).await;
}

/// Of the client half: what logins at a server need, and what depends on each header and event.
const CLIENT_SCENARIOS: [&str; 24] = [
    "sse-retry",
    "request-metadata",
    "http-standard-headers",
    "auth/metadata-default",
    "auth/metadata-var1",
    "auth/metadata-var2",
    "auth/metadata-var3",
    "auth/basic-cimd",
    "auth/scope-from-www-authenticate",
    "auth/scope-from-scopes-supported",
    "auth/scope-omitted-when-undefined",
    "auth/scope-step-up",
    "auth/scope-retry-limit",
    "auth/token-endpoint-auth-basic",
    "auth/token-endpoint-auth-post",
    "auth/token-endpoint-auth-none",
    "auth/pre-registration",
    "auth/resource-mismatch",
    "auth/offline-access-scope",
    "auth/offline-access-not-supported",
    "auth/authorization-server-migration",
    "auth/iss-supported",
    "auth/iss-wrong-issuer",
    "auth/metadata-issuer-mismatch",
];

#[tokio::test]
#[ignore = "needs Node.js"]
async fn a_client_logs_in_to_a_server_through_a_node_as_it_does_directly() {
    let _cpu = Cost::Core.reserve().await;
    let tooling = conformance::tooling().unwrap();
    let client = prepared::npm("typescript").unwrap();
    let ringway = binaries::ringway().await.unwrap();
    for scenario in CLIENT_SCENARIOS {
        let through = conformance::run_client(scenario, Some(&ringway), &tooling, &client).await.unwrap();
        if through.0 > 0 && through.0 == through.1 {
            continue; // a direct run can't do better
        }
        let direct = conformance::run_client(scenario, None, &tooling, &client).await.unwrap();
        println!("{scenario}: direct {direct:?}, through a node {through:?}");
        assert!(
            direct.0 > 0 && through.0 >= direct.0,
            "{scenario}: {direct:?} directly, {through:?} through a node"
        );
    }
}

/// The result of a suite against the fixture alone, which passes every check.
async fn baseline(suite: Suite, tooling: &Npm) -> &'static Totals {
    static BASELINES: [OnceCell<Totals>; 3] = [const { OnceCell::const_new() }; 3];
    let checks = match suite {
        Suite::V0_1_16All => 47,
        Suite::V0_2Requirements20251125 => 84,
        Suite::V0_2Requirements20260728 => 197, // with the extension for tasks, which the suite does not score
    };
    let run = async || {
        let fixture = Upstream::fixture().await.unwrap();
        let totals = conformance::run(suite, &fixture.url, tooling).await.unwrap();
        assert_eq!((totals.passed, totals.failed, totals.exit), (checks, 0, 0), "{totals:?}");
        assert!(totals.warnings().is_empty(), "{totals:?}");
        totals
    };
    BASELINES[suite as usize].get_or_init(run).await
}

/// Runs a suite against a server and against a cluster; but for the checks in `but`, nothing may be lost or fail.
async fn compare(suite: Suite, cluster: &Cluster, but: &[&str], tooling: &Npm) {
    let balancer = Balancer::start(cluster.listens()).await.unwrap();
    let direct = baseline(suite, tooling).await;
    let through = conformance::run(suite, &balancer.url("/mcp"), tooling).await.unwrap();
    let count = |totals: &Totals| format!("{} passed, {} failed", totals.passed, totals.failed);
    println!("{suite:?}: direct {}; through the cluster {}", count(direct), count(&through));
    assert_eq!(through.lost_from(direct), but, "{suite:?}: {:#?}", through.failures());
    // A check that depends on the moment (which of three answers was a stream) may pass here and not there.
    assert!(through.passed + u32::try_from(but.len()).unwrap() >= direct.passed, "{suite:?}");
    assert_eq!((through.failed, through.exit), (direct.failed, direct.exit), "{:#?}", through.failures());
    assert!(through.passes_all_of("dns-rebinding-protection"), "{:#?}", through.failures());
}
