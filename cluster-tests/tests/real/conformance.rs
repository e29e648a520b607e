//! Runs the official conformance suites through a cluster behind a round-robin balancer. Every check that the server
//! passes directly must still pass, with HTTP and stdio upstreams.

use cluster_tests::real::conformance::{self, Suite, SuiteResults};
use cluster_tests::real::prepared::{self, Npm};
use cluster_tests::real::{Balancer, Cluster, Cost, Plan, Route, Upstream, binaries, upstream};
use tokio::sync::OnceCell;

use super::prepare::{HttpSetup, counting_children, counting_cluster};

/// The suite awards this check only if the response stream ends before the result. A stdio server can't end one, and a
/// merged route resumes its member's stream by itself.
const ONLY_OVER_HTTP: [&str; 1] = ["server-sse-polling/server-sse-disconnect-resume"];

#[tokio::test]
#[ignore = "needs Node.js"]
async fn conformance_suites_pass_through_cluster() {
    let _cpu = Cost::Core.reserve().await;
    let tooling = conformance::tooling().unwrap();
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 3).await;
    for suite in [Suite::V0_1_16All, Suite::V0_2Requirements20251125] {
        assert_matches_baseline(suite, &cluster, &[], &tooling).await;
    }
    let forwards = cluster.metric_total("ringway_forwards_total", &[]).await.unwrap();
    assert!(forwards > 50.0, "the suites were hardly forwarded: {forwards}");
    // Use one replica: without sessions any replica gets any request, and replicas do not announce each other's
    // changes.
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    assert_matches_baseline(Suite::V0_2Requirements20260728, &cluster, &[], &tooling).await;
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn session_suites_pass_with_stdio_upstream() {
    let _cpu = Cost::Core.reserve().await;
    let tooling = conformance::tooling().unwrap();
    let cluster = counting_children(3).await.cluster;
    for suite in [Suite::V0_1_16All, Suite::V0_2Requirements20251125] {
        assert_matches_baseline(suite, &cluster, &ONLY_OVER_HTTP, &tooling).await;
    }
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn session_suites_pass_through_merged_route() {
    let _cpu = Cost::Core.reserve().await;
    let tooling = conformance::tooling().unwrap();
    let server = Upstream::fixture().await.unwrap();
    let node = Route::upstream(&server.url);
    let merged = Route::merge(&[("/first", ""), ("/second", "second_")]);
    let routes = [merged, node.clone().at("/first"), node.at("/second")];
    let cluster = Plan::nodes(3).routes(&routes).start().await.unwrap();
    for suite in [Suite::V0_1_16All, Suite::V0_2Requirements20251125] {
        assert_matches_baseline(suite, &cluster, &ONLY_OVER_HTTP, &tooling).await;
    }
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn sessionless_suite_passes_with_stdio_upstream() {
    let _cpu = Cost::Core.reserve().await;
    let tooling = conformance::tooling().unwrap();
    let route = Route::command(&upstream::fixture_stdio().await.unwrap()).principal_affinity();
    let cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    assert_matches_baseline(Suite::V0_2Requirements20260728, &cluster, &[], &tooling).await;
}

/// The client scenarios that cover OAuth login or depend on exact headers and events.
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
async fn client_oauth_scenarios_pass_through_node() {
    let _cpu = Cost::Core.reserve().await;
    let tooling = conformance::tooling().unwrap();
    let client = prepared::npm("typescript").unwrap();
    let ringway = binaries::ringway().await.unwrap();
    for scenario in CLIENT_SCENARIOS {
        let through = conformance::run_client(scenario, Some(&ringway), &tooling, &client).await.unwrap();
        if through.0 > 0 && through.0 == through.1 {
            continue; // the maximum score, so no direct run is needed
        }
        let direct = conformance::run_client(scenario, None, &tooling, &client).await.unwrap();
        println!("{scenario}: direct {direct:?}, through a node {through:?}");
        assert!(direct.0 > 0 && through.0 >= direct.0, "{scenario}: {direct:?}, proxied {through:?}");
    }
}

/// Returns the cached results of a suite against the fixture alone, which passes every check.
async fn baseline(suite: Suite, tooling: &Npm) -> &'static SuiteResults {
    static BASELINES: [OnceCell<SuiteResults>; 3] = [const { OnceCell::const_new() }; 3];
    let checks = match suite {
        Suite::V0_1_16All => 47,
        Suite::V0_2Requirements20251125 => 84,
        Suite::V0_2Requirements20260728 => 197, // includes the tasks extension, which the suite does not score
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

/// Asserts that a suite has no regressions through the cluster, apart from the checks in `exceptions`.
async fn assert_matches_baseline(suite: Suite, cluster: &Cluster, exceptions: &[&str], tooling: &Npm) {
    let balancer = Balancer::start(cluster.listen_addrs()).await.unwrap();
    let direct = baseline(suite, tooling).await;
    let through = conformance::run(suite, &balancer.url("/mcp"), tooling).await.unwrap();
    let count = |totals: &SuiteResults| format!("{} passed, {} failed", totals.passed, totals.failed);
    println!("{suite:?}: direct {}; through the cluster {}", count(direct), count(&through));
    assert_eq!(through.regressions_from(direct), exceptions, "{suite:?}: {:#?}", through.failures());
    // A timing-dependent check (which of three responses was a stream) may pass only through the cluster.
    assert!(through.passed + u32::try_from(exceptions.len()).unwrap() >= direct.passed, "{suite:?}");
    assert_eq!((through.failed, through.exit), (direct.failed, direct.exit), "{:#?}", through.failures());
    assert!(through.passes_all_of("dns-rebinding-protection"), "{:#?}", through.failures());
}
