use super::*;
use std::time::Duration;
use tokio::net::TcpSocket;

impl OverloadDetector {
    /// Accepts `count` connections in a row. Returns how often other tasks run in between.
    fn accept_streak(&mut self, count: u32, now: Instant) -> u32 {
        self.accept_streak_with(&Vacancies::default(), count, now)
    }

    fn accept_streak_with(&mut self, vacancies: &Vacancies, count: u32, now: Instant) -> u32 {
        let accept = |_| {
            let rounds = self.rounds_before_accept(BATCH_LEN, vacancies);
            self.record_accept(now);
            rounds
        };
        (0..count).map(accept).sum()
    }
}

fn overloaded(now: Instant) -> OverloadDetector {
    let mut detector = OverloadDetector::default();
    detector.accept_streak(BACKLOG, now - 2 * OVERLOADED_AFTER);
    detector.accept_streak(1, now);
    assert!(detector.is_overloaded());
    detector
}

#[test]
fn bursts_that_fit_the_queue_do_not_count_as_overload() {
    let mut detector = OverloadDetector::default();
    for minute in 0..3 {
        let now = Instant::now() + Duration::from_secs(60 * minute);
        assert_eq!(detector.accept_streak(BACKLOG, now), 63);
        assert!(!detector.is_overloaded());
        detector.record_empty(now);
    }
}

#[test]
fn bursts_that_are_accepted_within_a_second_do_not_count_as_overload() {
    let mut now = Instant::now();
    let mut detector = OverloadDetector::default();
    for _ in 0..3 {
        detector.record_accept(now);
        now += OVERLOADED_AFTER;
        detector.accept_streak(3 * BACKLOG, now);
        assert!(!detector.is_overloaded());
        detector.record_empty(now);
    }
}

#[test]
fn overload_throttles_accepts_once_backlog_is_drained() {
    let now = Instant::now();
    let mut never_empty = overloaded(now);
    assert_eq!(never_empty.accept_streak(BACKLOG, now), 64);
    assert_eq!(never_empty.accept_streak(100, now), 100 * ROUNDS_PER_EXTRA_CLIENT);

    let mut emptied = overloaded(now);
    emptied.record_empty(now);
    assert_eq!(emptied.accept_streak(100, now), 99 * ROUNDS_PER_EXTRA_CLIENT);
}

#[test]
fn overload_replaces_departed_clients_without_throttling() {
    let now = Instant::now();
    let yields_after = |departures| {
        let (mut detector, vacancies) = (overloaded(now), Vacancies::default());
        detector.record_empty(now);
        for _ in 0..departures {
            vacancies.add();
        }
        detector.accept_streak_with(&vacancies, 100, now)
    };
    assert_eq!(yields_after(10), 89 * ROUNDS_PER_EXTRA_CLIENT);
    assert_eq!(yields_after(1_000), 1 + (99 - BATCH_LEN) * ROUNDS_PER_EXTRA_CLIENT);
}

#[test]
fn overload_lasts_while_the_queue_is_never_empty() {
    let mut now = Instant::now();
    let mut detector = overloaded(now);
    detector.record_empty(now);
    for _ in 0..100 {
        now += Duration::from_secs(1);
        detector.accept_streak(1, now);
        assert_eq!(detector.backlog(), SHORT_BACKLOG);
    }
}

/// Returns the backlog of an overloaded node after each of eight bursts. `burst_len` gets the backlog before the burst.
fn backlogs_after_bursts(burst_time: Duration, burst_len: impl Fn(u32) -> u32) -> [u32; 8] {
    let mut now = Instant::now();
    let mut detector = overloaded(now);
    detector.record_empty(now);
    [(); 8].map(|()| {
        now += BACKLOG_GROW_EVERY;
        detector.record_accept(now);
        now += burst_time;
        detector.accept_streak(burst_len(detector.backlog()) - 1, now);
        detector.record_empty(now);
        detector.record_empty(now);
        detector.backlog()
    })
}

#[test]
fn overload_ends_although_bursts_overflow_the_short_queue() {
    let growing = [32, 64, 128, 256, 512, 1_024, 2_048, BACKLOG];
    for len in [500, BACKLOG] {
        assert_eq!(backlogs_after_bursts(BURST_TIME_MAX, |_| len), growing, "{len}");
    }
    // Linux queues one connection more than the backlog.
    let on_slow_node = backlogs_after_bursts(10 * BURST_TIME_MAX, |backlog| backlog + 1);
    assert_eq!(on_slow_node, growing);
}

#[test]
fn overload_lasts_although_a_flood_pauses() {
    assert_eq!(backlogs_after_bursts(2 * BURST_TIME_MAX, |_| 500), [SHORT_BACKLOG; 8]);
    assert_eq!(backlogs_after_bursts(Duration::ZERO, |_| BACKLOG + 1), [SHORT_BACKLOG; 8]);
}

#[test]
fn connection_flood_shrinks_a_grown_accept_queue() {
    let mut now = Instant::now();
    let mut detector = overloaded(now);
    while detector.backlog() < 256 {
        now += BACKLOG_GROW_EVERY;
        detector.record_empty(now);
    }
    detector.accept_streak(512, now);
    assert_eq!(detector.backlog(), 256);
    now += 2 * BURST_TIME_MAX;
    detector.accept_streak(1, now);
    assert_eq!(detector.backlog(), SHORT_BACKLOG);
    assert_eq!(detector.accept_streak(256, now), 256 / BATCH_LEN, "the queued clients");
}

/// Returns how many of `count` clients the kernel admits while nothing accepts them, and empties the queue.
async fn queue_len(queue: &AcceptQueue, count: usize) -> usize {
    let addr = queue.listener.local_addr().expect("an address");
    // On loopback, a handshake takes microseconds, and a dropped one is retried after a second.
    let connect = |_| std::net::TcpStream::connect_timeout(&addr, Duration::from_millis(900)).ok();
    let clients: Vec<_> = (0..count).map_while(connect).collect();
    for _ in &clients {
        queue.listener.accept().await.expect("a queued client");
    }
    clients.len()
}

#[tokio::test]
async fn queue_is_short_only_during_an_overload() {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    let addr = socket.local_addr().expect("an address");
    let gauge = Gauge::default();
    let mut queue =
        AcceptQueue::new(socket.listen(BACKLOG).expect("a listener"), false, Arc::default(), gauge.clone());
    let connect = || std::net::TcpStream::connect(addr).expect("a listening port");

    // One client always waits, so the queue is never empty.
    let mut waiting = connect();
    for count in 0..=BACKLOG {
        assert_eq!(gauge.get(), 0);
        if count == BACKLOG {
            tokio::time::pause();
            tokio::time::advance(OVERLOADED_AFTER).await;
            tokio::time::resume();
        }
        let accepted = std::mem::replace(&mut waiting, connect());
        queue.accept().await.expect("a client");
        SockRef::from(&accepted).set_linger(Some(Duration::ZERO)).expect("a socket"); // frees its port
    }

    assert_eq!(gauge.get(), 1);
    queue.accept().await.expect("the last client");
    assert!(queue_len(&queue, 100).await < 50);

    tokio::time::pause();
    assert!(tokio::time::timeout(Duration::from_secs(2), queue.accept()).await.is_err());
    assert_eq!(gauge.get(), 0);
    assert_eq!(queue_len(&queue, 100).await, 100);
}
