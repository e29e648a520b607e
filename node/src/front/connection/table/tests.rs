use super::*;
use futures::is_sent_away;
use std::time::Duration;

mod futures {
    use super::ConnectionPermit;
    use std::{future::Future, pin::pin, task::Context, task::Waker};

    /// Whether the connection has been evicted by now.
    pub(in crate::front) fn is_sent_away(permit: &ConnectionPermit) -> bool {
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
    }
}

fn from(last: u8) -> IpAddr {
    [192, 0, 2, last].into()
}

/// A complete request on that connection.
fn request(permit: &ConnectionPermit) -> RequestGuard {
    let guard = permit.handle(false).enter();
    guard.mark_complete().expect("its place, or another");
    guard
}

#[tokio::test(start_paused = true)]
async fn connections_without_a_request_are_evicted_first_the_oldest_of_them() {
    let table = ConnectionTable::new(limits(3, None));
    let [served, old, new] = [1, 2, 3].map(|last| table.admit(from(last)).expect("a place"));
    let _answer = request(&served);
    let newest = table.admit(from(4)).expect("a place");
    assert!(is_sent_away(&old));
    assert!(!is_sent_away(&served) && !is_sent_away(&new) && !is_sent_away(&newest));
    drop(old); // later than its place was taken
    table.admit(from(5)).expect("a place");
    assert!(is_sent_away(&new));
}

#[tokio::test(start_paused = true)]
async fn idle_connections_are_evicted_next_and_busy_ones_never() {
    let table = ConnectionTable::new(limits(2, None));
    let [served, idle] = [1, 2].map(|last| table.admit(from(last)).expect("a place"));
    let _answer = request(&served);
    drop(request(&idle));
    let third = table.admit(from(3)).expect("a place");
    assert!(is_sent_away(&idle) && !is_sent_away(&served));
    let _answer = request(&third);
    assert_eq!(table.admit(from(4)).err(), Some(Full::Node));
    drop(served);
    table.admit(from(4)).expect("a place is free");
}

#[tokio::test(start_paused = true)]
async fn an_upgraded_connection_is_never_idle() {
    let table = ConnectionTable::new(limits(1, None));
    let upgraded = table.admit(from(1)).expect("a place");
    let response = request(&upgraded);
    response.stays();
    drop(response);
    assert_eq!(table.admit(from(2)).err(), Some(Full::Node));
}

#[tokio::test(start_paused = true)]
async fn the_limit_per_client_evicts_only_its_own_connections() {
    let table = ConnectionTable::new(limits(10, Some(2)));
    let other = table.admit(from(9)).expect("a place");
    let [one, two] = [(); 2].map(|()| table.admit(from(1)).expect("a place"));
    let three = table.admit(from(1)).expect("in the place of the first");
    assert!(is_sent_away(&one) && !is_sent_away(&other));
    let _answers = [request(&two), request(&three)];
    assert_eq!(table.admit(from(1)).err(), Some(Full::Client));
    table.admit(from(2)).expect("another client");
}

#[tokio::test(start_paused = true)]
async fn a_network_of_ipv6_is_one_client() {
    let table = ConnectionTable::new(limits(9, Some(9)));
    let address = |text: &str| text.parse::<IpAddr>().expect("an address");
    let _permits = ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"].map(|from| table.admit(address(from)));
    assert_eq!(table.state.locked().by_client.get(&address("2001:db8::")), 2);
}

#[tokio::test(start_paused = true)]
async fn an_evicted_connection_is_served_if_there_is_room_again() {
    let table = ConnectionTable::new(limits(2, None));
    let [one, two] = [1, 2].map(|last| table.admit(from(last)).expect("a place"));
    let three = table.admit(from(3)).expect("in the place of the first");
    assert!(is_sent_away(&one));
    let first = request(&one); // now in the place of the second, which has asked for nothing yet
    assert!(is_sent_away(&two) && !is_sent_away(&three));
    let _third = request(&three);
    let second = two.handle(false).enter();
    assert_eq!(second.mark_complete(), Err(Full::Node), "two are being served");
    drop((first, second));
    let _second = request(&two);
    assert!(is_sent_away(&one), "it is between two requests");
}

#[tokio::test(start_paused = true)]
async fn idle_connections_are_evicted_before_new_ones() {
    let table = ConnectionTable::new(limits(3, None));
    let [idle, one, two] = [1, 2, 3].map(|last| table.admit(from(last)).expect("a place"));
    drop(request(&idle));
    let _three = table.admit(from(4)).expect("in the place of the idle one");
    assert!(is_sent_away(&idle) && !is_sent_away(&one) && !is_sent_away(&two));
}

#[tokio::test(start_paused = true)]
async fn slow_clients_are_evicted_before_idle_connections() {
    let table = ConnectionTable::new(limits(2, None));
    let [idle, slow] = [1, 2].map(|last| table.admit(from(last)).expect("a place"));
    drop(request(&idle));
    tokio::time::advance(Duration::from_millis(NEWCOMER_TIME_MS + 1)).await;
    let _new = table.admit(from(3)).expect("in the place of the slow one");
    assert!(is_sent_away(&slow) && !is_sent_away(&idle));
}

#[tokio::test(start_paused = true)]
async fn a_complete_request_protects_its_connection_from_eviction() {
    let table = ConnectionTable::new(limits(1, None));
    let permit = table.admit(from(1)).expect("a place");
    let guard = permit.handle(false).enter();
    guard.mark_complete().expect("its own place");
    assert_eq!(table.admit(from(2)).err(), Some(Full::Node));
    assert!(!is_sent_away(&permit));
}

#[tokio::test(start_paused = true)]
async fn a_client_evicted_within_a_request_is_told_why() {
    let table = ConnectionTable::new(limits(1, None));
    let [silent, asking] = [1, 2].map(|last| table.turn_away(from(last), Full::Client).handle(false));
    assert_eq!(asking.refusal(), None, "it is not there any more");
    let places = [1, 2].map(|last| table.turn_away(from(last), Full::Client));
    let _half = places[1].handle(false).enter();
    assert_eq!(places.each_ref().map(|permit| permit.handle(false).refusal()), [None, Some(Full::Client)]);
    drop(silent);
}

#[tokio::test(start_paused = true)]
async fn connections_without_a_slot_are_limited_and_get_time_to_be_read() {
    let table = ConnectionTable::new(limits(1, None));
    let served = table.admit(from(1)).expect("a place");
    let _answer = request(&served);
    let (mut turned_away, mut closing) = (Vec::new(), Vec::new());
    for _ in 0..EVICTED_MIN {
        turned_away.push(table.turn_away(from(2), Full::Node));
        closing.extend(turned_away.last().map(|permit| tokio::spawn(permit.closes())));
    }
    assert!(!table.state.locked().can_turn_away(), "they have yet to be heard");
    table.can_turn_away().await;
    assert!(!closing.iter().any(|closing| closing.is_finished()));
    let began = Instant::now();
    let one_more = table.turn_away(from(2), Full::Node);
    let closed = closing.remove(0);
    closed.await.expect("no panic");
    assert!(began.elapsed().is_zero() && !closing.iter().any(|closing| closing.is_finished()));
    one_more.closes().await;
    assert_eq!(began.elapsed().as_millis(), EVICTED_TIME_MS.into(), "each has its time where there is room");
    drop((turned_away, one_more));
    assert!(table.state.locked().evicted.is_empty() && table.state.locked().heard.is_empty());
}

#[tokio::test(start_paused = true)]
async fn other_limits_count_for_the_connections_that_there_are() {
    let table = ConnectionTable::new(limits(10, None));
    let held: Vec<_> = (0..3).map(|_| table.admit(from(1)).expect("a place")).collect();
    let _answers: Vec<_> = held.iter().map(request).collect();
    table.set_limits(limits(10, Some(3)));
    assert_eq!(table.admit(from(1)).err(), Some(Full::Client));
    table.set_limits(limits(3, None));
    assert_eq!(table.admit(from(2)).err(), Some(Full::Node));
    table.set_limits(limits(4, None));
    assert!(table.admit(from(1)).is_ok());
}
