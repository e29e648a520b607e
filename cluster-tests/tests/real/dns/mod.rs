//! Tests the cluster's DNS server. Nodes listen on loopback and advertise client addresses from the documentation
//! ranges, to which nothing connects.

mod delegated;
mod query;

use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use anyhow::ensure;
use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::{Cluster, Cost, Node, Plan, places, run_ringway, wait_for};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;

const NAME: &str = "mcp.example.test.";
const ZONE: &str = "dns_name = 'mcp.example.test'\ndns_servers = ['ns1.example.test', 'ns2.example.test']\n";

/// Node `a` is at 192.0.2.1 and 2001:db8::1, `b` at .2 and ::2, and so on.
fn host_number(name: char) -> u8 {
    name as u8 - b'a' + 1
}

fn plan(nodes: usize) -> Plan {
    let plan = Plan::nodes(nodes).config(format!("{ZONE}dns_listen = '127.0.0.1:0'"));
    ('a'..='z').fold(plan, |plan, name| {
        let variable = format!("RINGWAY_CLIENT_ADDRESS=192.0.2.{0},2001:db8::{0}", host_number(name));
        plan.wrapper(&name.to_string(), vec!["env".to_owned(), variable])
    })
}

fn server(node: &Node) -> SocketAddr {
    node.process.stdout()[0].split_once(" dns=").expect("in the ready line").1.parse().unwrap()
}

/// Waits until `node` resolves the name to exactly the nodes whose letters are in `expected`.
async fn wait_for_records(node: &Node, expected: &str) {
    let expected: Vec<IpAddr> = expected.chars().map(|name| [192, 0, 2, host_number(name)].into()).collect();
    let what = format!("{} answers {expected:?}", node.process.name());
    wait_for(&what, SETTLE_DEADLINE, async || {
        let found = query::addresses(&query::udp(server(node), NAME, RecordType::A).await?)?;
        ensure!(found == expected, "{found:?}");
        Ok(())
    })
    .await;
}

async fn wait_for_servfail(node: &Node) {
    wait_for("it answers SERVFAIL", SETTLE_DEADLINE, async || {
        let response = query::udp(server(node), NAME, RecordType::A).await?;
        ensure!(response.response_code == ResponseCode::ServFail, "{response}");
        Ok(())
    })
    .await;
}

async fn listen_addrs(cluster: &Cluster, node: &str) -> Vec<String> {
    let membership = cluster.admin_json(node, "/v1/members").await.unwrap();
    let members = membership["members"].as_array().unwrap().iter();
    members.map(|listed_node| listed_node["listen"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn serves_dns_over_udp_and_tcp() {
    let cluster = plan(1).start().await.unwrap();
    wait_for_records(cluster.node("a"), "a").await;
    let at = server(cluster.node("a"));
    let response = query::tcp(at, NAME, RecordType::AAAA).await.unwrap();
    assert!(response.authoritative && !response.recursion_available);
    assert_eq!(query::addresses(&response).unwrap(), ["2001:db8::1".parse::<IpAddr>().unwrap()]);
    assert_eq!(query::udp(at, NAME, RecordType::NS).await.unwrap().answers.len(), 2);
    for (name, of) in [(NAME, RecordType::AXFR), ("example.test.", RecordType::A)] {
        assert_eq!(query::tcp(at, name, of).await.unwrap().response_code, ResponseCode::Refused);
    }
}

#[tokio::test]
async fn records_follow_kills_and_joins() {
    let mut cluster = plan(3).start().await.unwrap();
    wait_for_records(cluster.node("a"), "abc").await;
    cluster.kill("c").await.unwrap();
    wait_for_records(cluster.node("a"), "ab").await;
    cluster.join("d").await.unwrap();
    wait_for_records(cluster.node("a"), "abd").await;
    wait_for_records(cluster.node("d"), "abd").await;
}

/// With eight nodes, each has a peer that is not its witness.
#[tokio::test]
#[ignore = "runs eight nodes"]
async fn hung_node_is_removed_from_records_until_thawed() {
    let _cpu = Cost::TwoCores.reserve().await;
    let cluster = plan(8).default_takeover_after().start().await.unwrap();
    wait_for_records(cluster.node("a"), "abcdefgh").await;
    cluster.freeze("h").unwrap();
    for node in &cluster.names()[..7] {
        wait_for_records(cluster.node(node), "abcdefg").await;
    }
    cluster.thaw("h").unwrap();
    wait_for_records(cluster.node("a"), "abcdefgh").await;
    wait_for_records(cluster.node("h"), "abcdefgh").await;
}

#[tokio::test]
async fn node_returns_servfail_while_it_has_no_lease() {
    let cluster = plan(3).default_takeover_after().start().await.unwrap();
    wait_for_records(cluster.node("a"), "abc").await;
    ["b", "c"].into_iter().for_each(|name| cluster.freeze(name).unwrap());
    wait_for_servfail(cluster.node("a")).await;
    ["b", "c"].into_iter().for_each(|name| cluster.thaw(name).unwrap());
    wait_for_records(cluster.node("a"), "abc").await;
}

#[tokio::test]
async fn joining_node_returns_servfail() {
    let cluster = plan(1).start().await.unwrap();
    cluster.freeze("a").unwrap();
    let joining = cluster.start_untracked("b", &[]).await.unwrap();
    wait_for_servfail(&joining).await;
}

#[tokio::test]
async fn draining_node_returns_only_other_nodes() {
    let cluster = plan(3).start().await.unwrap();
    wait_for_records(cluster.node("c"), "abc").await;
    cluster.begin_drain("c", Duration::from_secs(60)).await.unwrap();
    wait_for_records(cluster.node("c"), "ab").await;
    wait_for_records(cluster.node("a"), "ab").await;
}

#[tokio::test]
async fn node_list_shows_client_addresses() {
    let stated = vec!["env".to_owned(), "RINGWAY_CLIENT_ADDRESS=192.0.2.3:443".to_owned()];
    let mut cluster = plan(1).config("").wrapper("b", Vec::new()).wrapper("c", stated).start().await.unwrap();
    cluster.add("b", &["--listen", "0.0.0.0:0"]).await.unwrap();
    cluster.join("c").await.unwrap();
    let [a, b] = ["a", "b"].map(|name| cluster.listen(name).port());
    let expected = [format!("192.0.2.1:{a}"), format!("127.0.0.1:{b}"), "192.0.2.3:443".to_owned()];
    for node in cluster.names() {
        assert_eq!(listen_addrs(&cluster, &node).await, expected);
    }
    assert!(cluster.listen("b").ip().is_unspecified(), "the ready line has the bound address");
}

#[tokio::test]
async fn port_in_use_is_an_error() {
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
    for taken in [udp.local_addr().unwrap(), tcp.local_addr().unwrap()] {
        let plan = Plan::nodes(1).config(format!("{ZONE}dns_listen = '{taken}'"));
        let message = format!("{:#}", plan.start().await.unwrap_err());
        assert!(message.contains(&format!("dns_listen {taken}")) && message.contains("in use"), "{message}");
    }
}

#[tokio::test]
async fn check_command_prints_dns_settings() {
    let file = places::scratch_file("node.toml", ZONE).unwrap();
    let output = run_ringway(&["check", file.to_str().unwrap()]).await.unwrap();
    assert!(output.stdout.contains("answers DNS for mcp.example.test at 127.0.0.1:53"), "{}", output.stdout);
}
