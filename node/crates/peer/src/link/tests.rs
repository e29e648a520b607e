use super::*;
use crate::identity::SERVER_NAME;
use crate::lane_pool::CONNECTIONS_MAX;
use crate::test_support::{echo, endpoint, node, relay, secrets, use_fast_clock, wait_until};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

type Reservation<'a> = Pin<Box<dyn Future<Output = Result<PeerStreamPermit, DialError>> + 'a>>;

/// Starts `count` requests in order, none of which finds room.
async fn enqueue(peers: &Arc<Peers>, to: SocketAddr, lane: Lane, count: usize) -> Vec<Reservation<'_>> {
    let mut requests = Vec::new();
    for _ in 0..count {
        let mut request: Reservation<'_> = Box::pin(peers.reserve_stream(to, lane));
        assert!(poll_once(&mut request).await.is_pending());
        requests.push(request);
    }
    requests
}

async fn poll_once(request: &mut Reservation<'_>) -> Poll<Result<PeerStreamPermit, DialError>> {
    poll_fn(|cx| Poll::Ready(request.as_mut().poll(cx))).await
}

#[tokio::test]
async fn new_connection_serves_oldest_waiting_requests_first() {
    let (a, b) = (node("a", &[1]), node("b", &[1]));
    let peers = Peers::new(a.endpoint.clone());
    let room = usable_streams(CALLS_MAX);
    let mut requests = enqueue(&peers, b.addr, Lane::Calls, room + 1).await;
    let first = requests[0].as_mut().await.expect("a peer");
    let is_on_first =
        |permit: PeerStreamPermit| permit.connection().stable_id() == first.connection().stable_id();

    let Poll::Ready(Ok(last)) = poll_once(&mut requests[room - 1]).await else { panic!("no permit") };
    let overflow = requests[room].as_mut().await.expect("a second connection");
    assert_eq!([last, overflow].map(is_on_first), [true, false]);
}

#[tokio::test]
async fn dial_outlives_the_request_that_began_it() {
    let (a, b) = (node("a", &[1]), node("b", &[1]));
    let peers = Peers::new(a.endpoint.clone());
    let request = enqueue(&peers, b.addr, Lane::Calls, 1).await;
    tokio::task::yield_now().await;
    drop(request);
    wait_until("the dial completes", || peers.link(b.addr).calls.try_reserve().is_some()).await;
}

#[tokio::test]
async fn failed_dial_fails_its_waiters_but_not_later_requests() {
    let (a, b) = (node("a", &[1]), node("b", &[2]));
    let peers = Peers::new(a.endpoint.clone());
    for request in enqueue(&peers, b.addr, Lane::Calls, 100).await {
        assert!(matches!(request.await, Err(DialError::Handshake(_))));
    }
    b.endpoint.set_secrets(&secrets(&[1])).expect("good secrets");
    peers.reserve_stream(b.addr, Lane::Calls).await.expect("a peer");
}

#[tokio::test]
async fn full_lane_rejects_requests_until_a_permit_is_free() {
    let (a, b) = (node("a", &[1]), node("b", &[1]));
    let peers = Peers::new(a.endpoint.clone());
    let mut permits = Vec::new();
    for _ in 0..CONNECTIONS_MAX * usable_streams(CALLS_MAX) {
        permits.push(peers.reserve_stream(b.addr, Lane::Calls).await.expect("room"));
    }
    assert_eq!(permits.len(), 14_272, "docs/configuration.md#limits");
    assert!(matches!(peers.reserve_stream(b.addr, Lane::Calls).await, Err(DialError::Full)));
    permits.pop();
    peers.reserve_stream(b.addr, Lane::Calls).await.expect("room");
}

#[tokio::test]
async fn stream_outlasts_ten_seconds_of_silence() {
    use_fast_clock();
    echo_after_silence(endpoint("a", &[1]), endpoint("b", &[1]), 10).await;
}

#[tokio::test]
async fn stream_outlasts_the_configured_silence() {
    use_fast_clock();
    let patient = |name| {
        let peer_endpoint = Arc::into_inner(endpoint(name, &[1])).expect("not shared yet");
        Arc::new(
            peer_endpoint
                .with_silence_tolerance(Duration::from_secs(30), &secrets(&[1]))
                .expect("good secrets"),
        )
    };
    echo_after_silence(patient("a"), patient("b"), 30).await;
}

async fn echo_after_silence(a: Arc<PeerEndpoint>, b: Arc<PeerEndpoint>, seconds: u64) {
    let (addr, network) = relay::udp(b.local_addr().expect("a bound socket")).await;
    tokio::spawn(echo(b));
    let connecting = a.quic.connect_with(a.credentials().client.clone(), addr, SERVER_NAME);
    let connection = connecting.expect("a good address").await.expect("a peer");
    let (mut send, mut recv) = connection.open_bi().await.expect("a stream");
    for silence in [0, seconds] {
        network.set_cut(true);
        send.write_all(b"call").await.expect("a reader");
        tokio::time::sleep(Duration::from_secs(silence)).await;
        network.set_cut(false);
        recv.read_exact(&mut [0; 4]).await.expect("an echo");
    }
}
