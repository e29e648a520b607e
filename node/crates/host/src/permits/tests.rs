use super::Priority::{Call, Listener, Probe, Spare};
use super::*;
use crate::timers::{QUEUE_POLL, ROOM_WAIT, SLOT_TIME_MAX};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

const ROUTE: RouteId = RouteId(1);
const OTHER: RouteId = RouteId(2);
const MIB: u64 = 1 << 20;

/// One idle server, which takes longer than [`ROOM_WAIT`] to exit.
struct IdleServer {
    route: RouteId,
    idleness: Idleness,
    permit: Mutex<Option<Permit>>,
}

impl IdleServers for IdleServer {
    fn idlest(&self, route: RouteId, _: Need) -> Option<Idleness> {
        (route == self.route && self.permit.locked().is_some()).then_some(self.idleness)
    }

    fn stop_idlest(&self, _: RouteId, _: Need) {
        let permit = self.permit.locked().take().expect("a running server");
        tokio::spawn(async move {
            sleep(QUEUE_POLL * 4).await;
            permit.mark_stopping();
            sleep(ROOM_WAIT * 3).await;
        });
    }
}

fn on_busy_core(route_max: usize) -> Arc<Permits> {
    let permits = Permits::new(Cpu { cores: 1, busy_time: || None });
    permits.set_route_limit(ROUTE, route_max);
    permits
}

async fn idle_server(permits: &Arc<Permits>, route: RouteId, idle_s: u64) -> Arc<IdleServer> {
    offer_server(permits, route, Idleness { is_unnoticed: true, time: Duration::from_secs(idle_s) }).await
}

async fn offer_server(permits: &Arc<Permits>, route: RouteId, idleness: Idleness) -> Arc<IdleServer> {
    let permit = busy_server(permits, route, 100).await;
    let server = Arc::new(IdleServer { route, idleness, permit: Some(permit).into() });
    permits.register(&server);
    server
}

async fn request(permits: &Arc<Permits>, priority: Priority) -> JoinHandle<Result<Permit, Limit>> {
    let permits = permits.clone();
    let request = tokio::spawn(async move { permits.acquire(ROUTE, priority).await });
    sleep(QUEUE_POLL * 2).await;
    request
}

#[tokio::test(start_paused = true)]
async fn call_stops_one_server_within_the_reached_limit() {
    for (route_max, expected) in [(2, [true, false, true]), (9, [true, true, false])] {
        let permits = on_busy_core(route_max);
        permits.set_node_limit(Some(3));
        let servers = [
            idle_server(&permits, ROUTE, 10).await,
            idle_server(&permits, ROUTE, 20).await,
            idle_server(&permits, OTHER, 30).await,
        ];
        assert!(permits.acquire(ROUTE, Listener).await.is_err());
        assert!(permits.acquire(ROUTE, Spare).await.is_err());

        let _permit = permits.acquire(ROUTE, Call).await.expect("the idle server's room");
        assert_eq!(servers.map(|server| server.permit.locked().is_some()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn server_that_causes_no_refusal_stops_first() {
    let permits = on_busy_core(2);
    let servers = [
        offer_server(&permits, ROUTE, Idleness { is_unnoticed: false, time: Duration::from_secs(900) }).await,
        idle_server(&permits, ROUTE, 10).await,
    ];
    let _permit = permits.acquire(ROUTE, Call).await.expect("an idle server's room");
    assert_eq!(servers.map(|server| server.permit.locked().is_some()), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn call_waits_only_for_room_in_prospect() {
    for (holder, expected) in [(Probe, None), (Listener, None), (Call, Some(Limit::RouteSessions))] {
        let permits = on_busy_core(1);
        let held = permits.acquire(ROUTE, holder).await;
        let (first, second) = (request(&permits, Call).await, request(&permits, Call).await);
        sleep(ROOM_WAIT * 5).await;
        drop(held);
        assert_eq!(first.await.expect("no panic").err(), expected);
        assert!(second.await.expect("no panic").is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn room_goes_to_calls_then_listeners_then_spares() {
    let permits = on_busy_core(1);
    let mut held = permits.acquire(ROUTE, Call).await.expect("room");
    let requests =
        [request(&permits, Spare).await, request(&permits, Listener).await, request(&permits, Call).await];
    for next in requests.into_iter().rev() {
        drop(held);
        held = next.await.expect("no panic").expect("the freed room");
    }
}

#[tokio::test(start_paused = true)]
async fn busy_cpu_queues_the_starts_of_each_route() {
    let permits = on_busy_core(9);
    let _listeners = [request(&permits, Listener).await, request(&permits, Listener).await];
    assert!(permits.acquire(ROUTE, Listener).await.is_err());
    let first = permits.acquire(ROUTE, Call).await.expect("room");
    let calls = [request(&permits, Call).await, request(&permits, Call).await, request(&permits, Call).await];
    let granted = || calls.each_ref().map(JoinHandle::is_finished);
    permits.acquire(OTHER, Call).await.expect("room");
    assert_eq!(granted(), [true, false, false]);

    first.mark_started();
    sleep(ROOM_WAIT * 2).await;
    assert_eq!(granted(), [true, true, false]);
    sleep(SLOT_TIME_MAX).await;
    assert_eq!(granted(), [true; 3]);
}

#[tokio::test(start_paused = true)]
async fn idle_cpu_allows_more_starts() {
    let permits = Permits::new(Cpu { cores: 1, busy_time: || Some(Duration::ZERO) });
    let calls = [request(&permits, Call).await, request(&permits, Call).await, request(&permits, Call).await];
    assert!(calls.iter().all(JoinHandle::is_finished));
}

/// Returns permits with a budget of 1,000 MiB, and so a margin of 100 MiB.
fn with_memory() -> Arc<Permits> {
    let permits = Permits::new(Cpu { cores: 16, busy_time: || None });
    permits.set_memory(Memory { limit: 1_000 * MIB, budget: 1_000 * MIB });
    permits
}

async fn busy_server(permits: &Arc<Permits>, route: RouteId, size_mib: u64) -> Permit {
    let permit = permits.acquire(route, Call).await.expect("room");
    permit.meter().set(size_mib * MIB);
    permit.mark_started();
    permit
}

/// Requests twenty permits at once, and returns how many are granted after `time`.
async fn count_granted(permits: &Arc<Permits>, priority: Priority, time: Duration) -> usize {
    let requests = (0..20).map(|_| {
        let permits = permits.clone();
        async move { timeout(time, permits.acquire(ROUTE, priority)).await.ok()?.ok() }
    });
    JoinSet::from_iter(requests).join_all().await.iter().flatten().count()
}

fn room(permits: &Permits) -> Room {
    permits.occupancy([ROUTE])[0].2
}

#[tokio::test(start_paused = true)]
async fn starts_reserve_their_size_and_leave_headroom() {
    for (priority, expected) in [(Call, 7), (Listener, 6), (Spare, 6)] {
        let permits = with_memory();
        let _first = busy_server(&permits, ROUTE, 100).await;
        assert_eq!(count_granted(&permits, priority, ROOM_WAIT).await, expected, "{priority:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn few_servers_of_unknown_size_start_at_once() {
    for priority in [Call, Listener] {
        let granted = count_granted(&with_memory(), priority, SLOT_TIME_MAX * 3).await;
        assert!((1..=3).contains(&granted), "{priority:?}: {granted}");
    }
}

#[tokio::test(start_paused = true)]
async fn grown_server_counts_fully_but_is_not_typical() {
    let permits = with_memory();
    let grown = busy_server(&permits, ROUTE, 100).await;
    for (size_mib, expected) in [(600, Room::Ample), (700, Room::Free), (701, Room::Full)] {
        grown.meter().set(size_mib * MIB);
        assert_eq!(room(&permits), expected);
    }
    assert_eq!(permits.acquire(ROUTE, Call).await.err(), Some(Limit::Memory));
}

#[tokio::test(start_paused = true)]
async fn empty_node_tries_an_oversized_server_but_attracts_none() {
    let permits = with_memory();
    drop(busy_server(&permits, ROUTE, 1_100).await);
    assert!(room(&permits) > Room::Free);
    assert_eq!(count_granted(&permits, Call, ROOM_WAIT).await, 1);
}

#[tokio::test(start_paused = true)]
async fn large_start_waits_for_as_many_exits_as_it_needs() {
    let permits = with_memory();
    let _busy = busy_server(&permits, ROUTE, 300).await;
    let mut servers = Vec::new();
    for idle_s in 1..=4 {
        servers.push(idle_server(&permits, OTHER, idle_s).await);
    }
    assert_eq!(room(&permits), Room::Evictable);

    let began = Instant::now();
    let _permit = permits.acquire(ROUTE, Call).await.expect("the idle servers' memory");
    assert!(began.elapsed() > ROOM_WAIT * 3);
    assert_eq!(
        Vec::from_iter(servers.iter().map(|server| server.permit.locked().is_some())),
        [true, true, false, false]
    );
}

#[tokio::test(start_paused = true)]
async fn relief_stops_only_as_many_servers_as_needed() {
    let permits = with_memory();
    let _idle = [idle_server(&permits, OTHER, 1).await, idle_server(&permits, OTHER, 2).await];
    let grower = busy_server(&permits, ROUTE, 650).await;
    assert!(!permits.relieve());

    grower.meter().set(700 * MIB);
    while permits.relieve() {
        sleep(QUEUE_POLL).await;
    }
    assert_eq!(permits.counters().evicted, 1);
}

#[tokio::test(start_paused = true)]
async fn pids_are_room_like_memory() {
    let permits = with_memory();
    permits.set_pids(Pids { limit: 100, budget: 100 });
    let idle = idle_server(&permits, OTHER, 1).await;
    idle.permit.locked().as_ref().expect("a running server").meter().set_pids(30);
    let first = permits.acquire(ROUTE, Call).await.expect("room");
    first.meter().set_pids(30);
    first.mark_started();
    assert_eq!(room(&permits), Room::Evictable);

    let _second = permits.acquire(ROUTE, Call).await.expect("the idle server's pids");
    assert_eq!((permits.counters().evicted, room(&permits)), (1, Room::Full));
    assert_eq!(permits.acquire(ROUTE, Call).await.err(), Some(Limit::Pids));
    first.meter().set_pids(100);
    assert!(permits.fits_session(), "a session without a process needs no pids");
}
