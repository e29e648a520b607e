use super::*;
use std::future::pending;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

const REQUESTS: usize = 5_000;

impl RequestQueue {
    async fn start(&self, is_overloaded: bool) {
        assert!(self.wait_for_turn(is_overloaded, &DrainSignal::default()).await);
    }
}

/// Sends `REQUESTS` at once, each of which takes three steps. Returns their numbers in the order of their start, and the
/// most requests that were in progress together.
async fn run_burst(is_overloaded: bool) -> (Vec<usize>, usize) {
    let shared = Arc::new((RequestQueue::default(), Mutex::new(Vec::new()), AtomicUsize::new(0)));
    let request = |number| {
        let shared = shared.clone();
        async move {
            let (queue, started, finished) = &*shared;
            queue.start(is_overloaded).await;
            started.locked().push(number);
            for _ in 0..3 {
                yield_now().await;
            }
            started.locked().len() - finished.fetch_add(1, Ordering::Relaxed)
        }
    };
    let in_progress = (0..REQUESTS).map(request).collect::<JoinSet<_>>().join_all().await;
    let started = shared.1.locked().clone();
    (started, in_progress.into_iter().max().expect("a request"))
}

/// Returns a full round, and `count` requests that wait during an overload.
fn full_round(count: usize) -> (Round, Vec<oneshot::Receiver<()>>) {
    let mut round = Round::default();
    let turns = (0..STARTS_PER_ROUND + count).filter_map(|_| round.start_or_enqueue(true)).collect();
    (round, turns)
}

/// Returns the indexes of the requests that start in the next round.
fn next_round(round: &mut Round, turns: &mut [oneshot::Receiver<()>]) -> Vec<usize> {
    round.begin_next();
    (0..turns.len()).filter(|index| turns[*index].try_recv().is_ok()).collect()
}

#[tokio::test(start_paused = true)]
async fn burst_starts_in_order_with_few_requests_in_progress() {
    let (started, most_in_progress) = run_burst(false).await;
    assert!(started.into_iter().eq(0..REQUESTS));
    assert!(most_in_progress <= 5 * STARTS_PER_ROUND, "{most_in_progress}");
}

#[tokio::test(start_paused = true)]
async fn newest_request_starts_first_during_an_overload() {
    let (started, _) = run_burst(true).await;
    let position = |number| started.iter().position(|started| *started == number).expect("a started request");
    assert!(
        position(REQUESTS - 1) < position(REQUESTS / 2) && position(REQUESTS / 2) < position(REQUESTS / 4)
    );
}

#[tokio::test(start_paused = true)]
async fn long_waiting_request_starts_before_newer_ones() {
    let (mut round, mut turns) = full_round(2);
    tokio::time::advance(OVERTAKEN_TIME_MAX).await;
    turns.extend((2..100).filter_map(|_| round.start_or_enqueue(true)));
    assert!(next_round(&mut round, &mut turns).into_iter().eq((0..2).chain(70..100)));
}

#[tokio::test(start_paused = true)]
async fn abandoned_requests_do_not_delay_the_queue() {
    let (mut round, mut turns) = full_round(REQUESTS);
    turns.truncate(STARTS_PER_ROUND);
    assert_eq!(next_round(&mut round, &mut turns).len(), STARTS_PER_ROUND);
    assert!(round.waiting.is_empty());
}

#[tokio::test(start_paused = true)]
async fn endless_and_cancelled_requests_do_not_block_queue() {
    let queue = Arc::new(RequestQueue::default());
    let request = |_| {
        let queue = queue.clone();
        async move {
            queue.start(false).await;
            pending::<()>().await;
        }
    };
    let _endless: JoinSet<()> = (0..REQUESTS).map(request).collect();
    for _ in 0..STARTS_PER_ROUND {
        let mut cancelled: JoinSet<()> = (0..10 * STARTS_PER_ROUND).map(request).collect();
        yield_now().await;
        cancelled.shutdown().await;
    }
    timeout(Duration::from_secs(1), queue.start(false)).await.expect("a turn");
}

#[tokio::test(start_paused = true)]
async fn small_bursts_do_not_wait() {
    let queue = RequestQueue::default();
    for len in 1..=STARTS_PER_ROUND / 2 {
        for _ in 0..len {
            assert!(queue.start_or_enqueue(false).is_none(), "a burst of {len} waits");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn drain_deadline_rejects_waiting_requests() {
    let (queue, drain) = (RequestQueue::default(), DrainSignal::default());
    while queue.start_or_enqueue(false).is_none() {}
    let (has_started, ()) =
        tokio::join!(queue.wait_for_turn(false, &drain), async { drain.abort_requests() });
    assert!(!has_started);
}
