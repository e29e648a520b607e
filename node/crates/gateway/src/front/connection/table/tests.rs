use super::*;
use futures::is_evicted;
use std::time::Duration;

mod futures {
    use super::ConnectionPermit;
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Waker};

    pub(in crate::front) fn is_evicted(permit: &ConnectionPermit) -> bool {
        pin!(permit.evicted()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }
}

pub(in crate::front) fn limits(connections_max: usize, connections_per_client_max: Option<usize>) -> Limits {
    let time = Duration::from_secs(10);
    Limits {
        connections_max,
        connections_per_client_max,
        header_time_max: time,
        body_time_max: time,
        send_time_max: time,
        ..Limits::default()
    }
}

fn from(last: u8) -> IpAddr {
    [192, 0, 2, last].into()
}

/// Starts a complete request on the connection.
fn request(permit: &ConnectionPermit) -> RequestGuard {
    let guard = permit.handle(None).begin_request();
    guard.mark_complete().expect("a slot");
    guard
}

#[tokio::test(start_paused = true)]
async fn evicts_oldest_connection_without_request_first() {
    let table = ConnectionTable::new(limits(3, None));
    let [served, old, new] = [1, 2, 3].map(|last| table.admit(from(last)).expect("a free slot"));
    let _answer = request(&served);
    let newest = table.admit(from(4)).expect("a free slot");
    assert!(is_evicted(&old));
    assert!(!is_evicted(&served) && !is_evicted(&new) && !is_evicted(&newest));
    drop(old); // dropped only after its slot was taken
    table.admit(from(5)).expect("a free slot");
    assert!(is_evicted(&new));
}

#[tokio::test(start_paused = true)]
async fn evicts_idle_connections_but_never_busy_ones() {
    let table = ConnectionTable::new(limits(2, None));
    let [served, idle] = [1, 2].map(|last| table.admit(from(last)).expect("a free slot"));
    let _answer = request(&served);
    drop(request(&idle));
    let third = table.admit(from(3)).expect("a free slot");
    assert!(is_evicted(&idle) && !is_evicted(&served));
    let _answer = request(&third);
    assert_eq!(table.admit(from(4)).err(), Some(LimitReached::Node));
    drop(served);
    table.admit(from(4)).expect("a free slot");
}

#[tokio::test(start_paused = true)]
async fn an_upgraded_connection_is_never_idle() {
    let table = ConnectionTable::new(limits(1, None));
    let upgraded = table.admit(from(1)).expect("a free slot");
    let response = request(&upgraded);
    response.mark_upgraded();
    drop(response);
    assert_eq!(table.admit(from(2)).err(), Some(LimitReached::Node));
}

#[tokio::test(start_paused = true)]
async fn client_limit_evicts_only_that_client() {
    let table = ConnectionTable::new(limits(10, Some(2)));
    let other = table.admit(from(9)).expect("a free slot");
    let [one, two] = [(); 2].map(|()| table.admit(from(1)).expect("a free slot"));
    let three = table.admit(from(1)).expect("the first connection's slot");
    assert!(is_evicted(&one) && !is_evicted(&other));
    let _answers = [request(&two), request(&three)];
    assert_eq!(table.admit(from(1)).err(), Some(LimitReached::Client));
    table.admit(from(2)).expect("another client");
}

#[tokio::test(start_paused = true)]
async fn ipv6_network_counts_as_one_client() {
    let table = ConnectionTable::new(limits(9, Some(9)));
    let address = |text: &str| text.parse::<IpAddr>().expect("an address");
    let _permits = ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"].map(|from| table.admit(address(from)));
    assert_eq!(table.state.locked().by_client.get(&Some(address("2001:db8::"))), 2);
}

#[tokio::test(start_paused = true)]
async fn evicted_connection_is_readmitted_if_possible() {
    let table = ConnectionTable::new(limits(2, None));
    let [one, two] = [1, 2].map(|last| table.admit(from(last)).expect("a free slot"));
    let three = table.admit(from(3)).expect("the first connection's slot");
    assert!(is_evicted(&one));
    let first = request(&one); // takes the slot of the second, which has sent no request
    assert!(is_evicted(&two) && !is_evicted(&three));
    let _third = request(&three);
    let second = two.handle(None).begin_request();
    assert_eq!(second.mark_complete(), Err(LimitReached::Node), "two are being served");
    drop((first, second));
    let _second = request(&two);
    assert!(is_evicted(&one), "the first connection is idle");
}

#[tokio::test(start_paused = true)]
async fn idle_connections_are_evicted_before_new_ones() {
    let table = ConnectionTable::new(limits(3, None));
    let [idle, one, two] = [1, 2, 3].map(|last| table.admit(from(last)).expect("a free slot"));
    drop(request(&idle));
    let _three = table.admit(from(4)).expect("the idle connection's slot");
    assert!(is_evicted(&idle) && !is_evicted(&one) && !is_evicted(&two));
}

#[tokio::test(start_paused = true)]
async fn slow_clients_are_evicted_before_idle_connections() {
    let table = ConnectionTable::new(limits(2, None));
    let [idle, slow] = [1, 2].map(|last| table.admit(from(last)).expect("a free slot"));
    drop(request(&idle));
    tokio::time::advance(Duration::from_millis(NEWCOMER_TIME_MS + 1)).await;
    let _new = table.admit(from(3)).expect("the slow client's slot");
    assert!(is_evicted(&slow) && !is_evicted(&idle));
}

#[tokio::test(start_paused = true)]
async fn a_complete_request_protects_its_connection_from_eviction() {
    let table = ConnectionTable::new(limits(1, None));
    let permit = table.admit(from(1)).expect("a free slot");
    let guard = permit.handle(None).begin_request();
    guard.mark_complete().expect("the connection's slot");
    assert_eq!(table.admit(from(2)).err(), Some(LimitReached::Node));
    assert!(!is_evicted(&permit));
}

#[tokio::test(start_paused = true)]
async fn client_evicted_mid_request_gets_the_reason() {
    let table = ConnectionTable::new(limits(1, None));
    let [silent, sending] = [1, 2].map(|last| table.reject(from(last), LimitReached::Client).handle(None));
    assert_eq!(sending.limit_to_report(), None, "the permit was dropped");
    let permits = [1, 2].map(|last| table.reject(from(last), LimitReached::Client));
    let _half = permits[1].handle(None).begin_request();
    let reported = permits.each_ref().map(|permit| permit.handle(None).limit_to_report());
    assert_eq!(reported, [None, Some(LimitReached::Client)]);
    drop(silent);
}

#[tokio::test(start_paused = true)]
async fn rejected_connections_are_bounded_and_get_grace() {
    let table = ConnectionTable::new(limits(1, None));
    let served = table.admit(from(1)).expect("a free slot");
    let _answer = request(&served);
    let (mut rejected, mut closing) = (Vec::new(), Vec::new());
    for _ in 0..EVICTED_MIN {
        rejected.push(table.reject(from(2), LimitReached::Node));
        closing.extend(rejected.last().map(|permit| tokio::spawn(permit.must_close())));
    }
    assert!(!table.state.locked().has_reject_capacity(), "the read grace has not passed");
    table.wait_reject_capacity().await;
    assert!(!closing.iter().any(|closing| closing.is_finished()));

    let began = Instant::now();
    let one_more = table.reject(from(2), LimitReached::Node);
    let closed = closing.remove(0);
    closed.await.expect("no panic");
    assert!(began.elapsed().is_zero() && !closing.iter().any(|closing| closing.is_finished()));
    one_more.must_close().await;
    assert_eq!(began.elapsed().as_millis(), EVICTED_TIME_MS.into(), "the full grace period");
    drop((rejected, one_more));
    assert!(table.state.locked().evicted.is_empty() && table.state.locked().closable.is_empty());
}

#[tokio::test(start_paused = true)]
async fn new_limits_count_existing_connections() {
    let table = ConnectionTable::new(limits(10, None));
    let held: Vec<_> = (0..3).map(|_| table.admit(from(1)).expect("a free slot")).collect();
    let _answers: Vec<_> = held.iter().map(request).collect();
    table.set_limits(limits(10, Some(3)));
    assert_eq!(table.admit(from(1)).err(), Some(LimitReached::Client));
    table.set_limits(limits(3, None));
    assert_eq!(table.admit(from(2)).err(), Some(LimitReached::Node));
    table.set_limits(limits(4, None));
    assert!(table.admit(from(1)).is_ok());
}

#[tokio::test(start_paused = true)]
async fn only_served_clients_free_an_accept_slot() {
    let table = ConnectionTable::new(limits(10, None));
    let admit = || table.admit(from(1)).expect("a free slot");
    let leaves_vacancy = |permit: ConnectionPermit| {
        drop(permit);
        table.vacancies.take()
    };
    assert!(!leaves_vacancy(admit()));

    let [served, impatient] = [admit(), admit()];
    request(&served).mark_answered();
    request(&impatient).mark_answered();
    drop(request(&impatient));
    assert!(leaves_vacancy(served));
    assert!(!leaves_vacancy(impatient));

    let rejected = table.reject(from(1), LimitReached::Node);
    rejected.handle(None).begin_request().mark_answered();
    assert!(!leaves_vacancy(rejected));
}
