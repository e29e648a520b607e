//! Seeds that are names: without an address yet, or with a name server that does not answer.

use std::net::Ipv4Addr;
use std::time::Duration;

use cluster_tests::real::cluster::{Plan, names_in_phase};
use cluster_tests::real::http;
use cluster_tests::real::mcp::Session;
use cluster_tests::real::name_server::{Answer, NameServer};
use cluster_tests::real::upstream::{self, Upstream};
use cluster_tests::real::wait::wait_for;

/// A node that finds no address waits for 10 s; the rest is for a busy machine.
const SOON: Duration = Duration::from_secs(40);

/// A loopback address that no other test and no other run has.
fn address(test: u8, host: u8) -> Ipv4Addr {
    let [.., high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high | 0x80, low, (test << 4) + host)
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_name_server_that_is_silent_keeps_nobody_from_joining_at_an_address_as_root() {
    let names = NameServer::start(address(1, 1), Answer::Silence).await.unwrap();
    let mut cluster = Plan::nodes(2).under("c", names.under()).start().await.unwrap();
    let seeds = ["--seed", "one.test:7400", "--seed", "two.test:7400"];
    cluster.add("c", &seeds).await.unwrap();
    cluster.settled().await.unwrap();
    wait_for("c says that no name server answers", SOON, async || {
        let members = cluster.admin_json("c", "/v1/members").await?;
        for seed in ["one.test:7400", "two.test:7400"] {
            let mut seeds = members["seeds"].as_array().into_iter().flatten();
            let found = seeds.find(|found| found["seed"] == seed).map(|found| &found["found"]);
            anyhow::ensure!(found.is_some_and(|found| found == "no_name_server"), "{members}");
        }
        Ok(())
    })
    .await;

    // Alone with such names it might be anywhere: it does not serve, and says why.
    let lost = cluster.start_alone("c", &seeds).await.unwrap();
    wait_for("it says why it has not joined", SOON, async || {
        let ready = http::get(&lost.admin_url("/readyz")).await?;
        let text = ready.text();
        anyhow::ensure!(
            ready.status == 503 && text.contains("no name server answers for one.test"),
            "{text}"
        );
        Ok(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn nodes_whose_common_name_has_no_address_yet_start_alone_and_become_one_cluster_as_root() {
    let names = NameServer::start(address(2, 1), Answer::NoSuchName).await.unwrap();
    let upstreams = Upstream::several(1, Upstream::fixture).await.unwrap();
    let pods = [("a", address(2, 2)), ("b", address(2, 3)), ("c", address(2, 4))];
    let mut plan = Plan::nodes(0).upstreams(&upstream::urls(&upstreams)).flags(&["--seed", "pods.test:7477"]);
    for (name, _) in pods {
        plan = plan.under(name, names.under());
    }
    let cluster = plan.start().await.unwrap();
    let mut nodes = Vec::new();
    for (name, at) in pods {
        nodes.push(cluster.start_alone(name, &["--peer", &format!("{at}:7477")]).await.unwrap());
    }
    wait_for("each of them says what it waits for", SOON, async || {
        for node in &nodes {
            let text = http::get(&node.admin_url("/readyz")).await?.text();
            anyhow::ensure!(text.contains("pods.test:7477 has no address yet"), "{text}");
            anyhow::ensure!(text.contains("starts alone in"), "{text}");
        }
        Ok(())
    })
    .await;
    let session =
        wait_for("a serves without the others", SOON, async || Session::open(&nodes[0].url("/mcp")).await)
            .await;

    names.say(Answer::Addresses(pods.map(|(_, at)| at).to_vec()));
    wait_for("all are one cluster", SOON, async || {
        for node in &nodes {
            let members = http::get(&node.admin_url("/v1/members")).await?.json()?;
            anyhow::ensure!(names_in_phase(&members, "active") == ["a", "b", "c"], "{members}");
        }
        Ok(())
    })
    .await;
    for (call, node) in (1..).zip(&nodes) {
        assert_eq!(session.count(&node.url("/mcp"), call).await.unwrap(), call);
    }
}
