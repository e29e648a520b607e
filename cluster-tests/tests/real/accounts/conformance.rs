//! Runs the conformance suite's authorization scenarios with a node as the OAuth client.

use cluster_tests::real::conformance::{self, Suite};
use cluster_tests::real::{Cost, binaries, prepared};
use futures_util::{StreamExt as _, stream};

const SUITE: Suite = Suite::V0_2Requirements20260728;
/// A run mostly waits for its new node to become active.
const RUNS_AT_ONCE: usize = 4;

/// The scenarios that do not apply, and why.
const LEFT_OUT: [(&str, &str); 7] = [
    (
        "basic-cimd",
        "demands a fixed URL as the client's id; Ringway has its own document, and prefers to register",
    ),
    ("client-credentials-basic", "an extension for machines, which have no personal account"),
    ("client-credentials-jwt", "an extension for machines, which have no personal account"),
    ("wif-jwt-bearer", "an extension for machines, which have no personal account"),
    ("enterprise-managed-authorization", "an extension that Ringway lacks: users log in at the vendor"),
    ("dpop", "an extension that Ringway lacks: servers get bearer tokens"),
    ("dpop-nonce", "an extension that Ringway lacks: servers get bearer tokens"),
];

/// What the user or the operator must read in the scenarios where the suite accepts any failure. All others must end with a call's result.
const REFUSALS: [(&str, &str); 7] = [
    ("scope-retry-limit", "needs more permissions"),
    ("resource-mismatch", "which is not the route's upstream"),
    ("iss-supported-missing", "the answer is not from"),
    ("iss-wrong-issuer", "the answer is not from"),
    ("iss-unexpected", "the answer is not from"),
    ("iss-normalized", "the answer is not from"),
    ("metadata-issuer-mismatch", "are for the issuer"),
];

/// Returns the suite's report, unless the scenario passes without a warning.
async fn find_failure(scenario: &str, revision: &str) -> Option<String> {
    let user = format!("node {}", prepared::npm("typescript").unwrap().dir.join("account.mjs").display());
    let mut command = SUITE.command(&conformance::tooling().unwrap());
    command.args(["client", "--scenario", &format!("auth/{scenario}"), "--spec-version", revision]);
    command.args(["--command", &user]).env("RINGWAY", binaries::ringway().await.unwrap());
    let output = tokio::time::timeout(super::TIMEOUT, command.output()).await.expect(scenario).unwrap();

    let report = String::from_utf8_lossy(&output.stderr);
    let ends_as_expected = match REFUSALS.iter().find(|(name, _)| *name == scenario) {
        Some((_, cause)) => report.contains(cause),
        None => !report.contains("Client exited with code"),
    };
    let has_passed = ends_as_expected && report.contains("OVERALL: PASSED");
    println!("{scenario}, {revision}: {}", if has_passed { "passed" } else { "FAILED" });
    (!has_passed).then(|| report.into_owned())
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn node_passes_the_authorization_scenarios() {
    let _cpu = Cost::Core.reserve().await;
    let listed = SUITE.command(&conformance::tooling().unwrap()).args(["list", "--client"]).output().await;
    let listed = String::from_utf8(listed.unwrap().stdout).unwrap();
    // Such as `  - auth/scope-step-up [2025-11-25,2026-07-28]`.
    let scenarios =
        listed.lines().filter_map(|line| line.strip_prefix("  - auth/")?.strip_suffix(']')?.split_once(" ["));
    let scenarios =
        Vec::from_iter(scenarios.filter(|(name, _)| LEFT_OUT.iter().all(|(other, _)| other != name)));
    assert_eq!(scenarios.len(), 26, "{listed}");

    let runs = scenarios
        .into_iter()
        .flat_map(|(name, revisions)| revisions.split(',').map(move |revision| find_failure(name, revision)));
    let failures: Vec<_> =
        stream::iter(runs).buffer_unordered(RUNS_AT_ONCE).filter_map(std::future::ready).collect().await;
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
