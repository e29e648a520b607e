//! A stream has one reader, the newest: clients that have lost their connection come back at another node
//! before anybody has noticed the loss, and some servers answer 409 to a second reader.

use cluster_tests::real::cluster::Cluster;
use cluster_tests::real::cpu::Cost;
use cluster_tests::real::http::Stream;
use cluster_tests::real::mcp::{Session, call, said};
use cluster_tests::real::upstream::{self, Upstream};
use serde_json::json;

use super::lost_and_found::{SERVED_AGAIN, announce};

/// A cluster in front of one server, a session, and two nodes that don't own it.
struct Scene {
    session: Session,
    elsewhere: [String; 2],
    cluster: Cluster,
    _upstream: Vec<Upstream>,
}

impl Scene {
    async fn new(upstream: Upstream) -> Scene {
        let upstream = vec![upstream];
        let cluster = Cluster::start(3, &upstream::urls(&upstream)).await.unwrap();
        let session = Session::open(&cluster.url("a")).await.unwrap();
        let owner = cluster.owner("a", &session.id).await.unwrap();
        let others: Vec<_> = cluster.names().into_iter().filter(|name| *name != owner).collect();
        let elsewhere = [cluster.url(&others[0]), cluster.url(&others[1])];
        Scene { session, elsewhere, cluster, _upstream: upstream }
    }

    /// Has the server say a number on its own stream.
    async fn announce(&self, n: u64) {
        announce(&self.cluster.url("a"), &self.session, n).await;
    }
}

/// The next number that was announced, and its event's id.
async fn next_announced(stream: &mut Stream) -> (u64, Option<String>) {
    loop {
        let event = stream.event(SERVED_AGAIN).await.unwrap().expect("the stream ends");
        let message: serde_json::Value = serde_json::from_str(&event.data).unwrap_or_default();
        if let Some(number) = message["params"]["data"]["announced"].as_u64() {
            return (number, event.id);
        }
    }
}

/// The servers that allow one reader.
async fn strict() -> [Upstream; 2] {
    [Upstream::strict_typescript().await.unwrap(), Upstream::strict_python().await.unwrap()]
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn the_newest_stream_takes_over_at_once_from_one_that_nobody_knows_to_be_dead() {
    let _cpu = Cost::HalfCore.reserve().await;
    for upstream in strict().await {
        let scene = Scene::new(upstream).await;
        let mut forgotten = Vec::new();
        for round in 1..=8 {
            let mut stream = scene.session.listen(&scene.elsewhere[round % 2]).await.unwrap();
            // The server answers 409 for as long as the node keeps the older stream open.
            assert_eq!(stream.status, 200, "{round}");
            scene.announce(round as u64).await;
            assert_eq!(next_announced(&mut stream).await.0, round as u64);
            // Its connection is closed just before the next one, or stays open without anybody who reads.
            if round % 4 < 2 {
                forgotten.push(stream);
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn a_stream_is_resumed_while_its_dead_reader_still_seems_to_live() {
    let _cpu = Cost::QuarterCore.reserve().await;
    let upstream = Upstream::strict_typescript().await.unwrap();
    let scene = Scene::new(upstream).await;
    let mut dead = scene.session.listen(&scene.elsewhere[0]).await.unwrap();
    scene.announce(1).await;
    let (_, id) = next_announced(&mut dead).await;
    scene.announce(2).await; // which nobody reads
    let mut resumed = scene.session.resume(&scene.elsewhere[1], &id.unwrap()).await.unwrap();
    assert_eq!(resumed.status, 200);
    assert_eq!(next_announced(&mut resumed).await.0, 2);
    scene.announce(3).await;
    assert_eq!(next_announced(&mut resumed).await.0, 3);
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn two_at_once_get_a_stream_and_one_of_them_the_events() {
    let _cpu = Cost::QuarterCore.reserve().await;
    for upstream in strict().await {
        let scene = Scene::new(upstream).await;
        for round in 1..=4 {
            let [one, other] = &scene.elsewhere;
            let (one, other) = tokio::join!(scene.session.listen(one), scene.session.listen(other));
            let (mut one, mut other) = (one.unwrap(), other.unwrap());
            assert_eq!((one.status, other.status), (200, 200));
            scene.announce(round).await;
            let announced = tokio::select! {
                (announced, _) = next_announced(&mut one) => announced,
                (announced, _) = next_announced(&mut other) => announced,
            };
            assert_eq!(announced, round);
        }
    }
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn to_resume_a_call_displaces_its_older_reader_and_not_the_servers_own_stream() {
    let _cpu = Cost::QuarterCore.reserve().await;
    let upstream = Upstream::strict_typescript().await.unwrap();
    let scene = Scene::new(upstream).await;
    let [one, other] = &scene.elsewhere;
    let mut own = scene.session.listen(one).await.unwrap();
    scene.announce(1).await;
    assert_eq!(next_announced(&mut own).await.0, 1);

    let mut answer = scene.session.post_stream(other, &call(7, "slow", json!({"ms": 5_000}))).await.unwrap();
    let id = answer.event(SERVED_AGAIN).await.unwrap().and_then(|primed| primed.id).unwrap();
    drop(answer);
    let dead = scene.session.resume(one, &id).await.unwrap();
    let mut resumed = scene.session.resume(other, &id).await.unwrap();
    assert_eq!((dead.status, resumed.status), (200, 200));
    scene.announce(2).await;
    assert_eq!(next_announced(&mut own).await.0, 2);
    let reply = resumed.message(SERVED_AGAIN).await.unwrap().expect("the stream ends without an answer");
    assert_eq!((&reply["id"], said(&reply)), (&json!(7), Some("slept 5000 ms")), "{reply}");
    scene.announce(3).await;
    assert_eq!(next_announced(&mut own).await.0, 3);
}
