use super::Priority::{Call, Listener, Probe, Spare};
use super::ledger::{ROOM_WAIT, SLOT_TIME_MAX};
use super::*;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const ROUTE: RouteId = RouteId(1);
const OTHER: RouteId = RouteId(2);

/// One idle server, which takes longer than [`ROOM_WAIT`] to exit.
struct IdleServer {
    route: RouteId,
    idle_time: Duration,
    permit: Mutex<Option<Permit>>,
}

impl IdleServers for IdleServer {
    fn idlest(&self, route: RouteId) -> Option<Duration> {
        (route == self.route && self.permit.locked().is_some()).then_some(self.idle_time)
    }

    fn stop_idlest(&self, _: RouteId) {
        let permit = self.permit.locked().take().expect("a running server");
        tokio::spawn(async move {
            sleep(POLL_INTERVAL * 4).await;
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
    let permit = permits.acquire(route, Call).await.expect("room");
    permit.mark_started();
    let server =
        Arc::new(IdleServer { route, idle_time: Duration::from_secs(idle_s), permit: Some(permit).into() });
    permits.register(&server);
    server
}

async fn request(permits: &Arc<Permits>, priority: Priority) -> JoinHandle<Result<Permit, Limit>> {
    let permits = permits.clone();
    let request = tokio::spawn(async move { permits.acquire(ROUTE, priority).await });
    sleep(POLL_INTERVAL * 2).await;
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
