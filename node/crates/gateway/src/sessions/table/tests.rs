//! Tests of the session table: expiry, sleep, handover and takeover.

use super::*;
use crate::backends::choice::Backend;
use crate::sessions::http_sse::Outbox;
use http_body_util::BodyExt;
use hyper::header::HeaderValue;
use proto::id::{Birth, Incarnation, RouteId, Tag};
use proto::wire::{MemoryUse, SessionState, Verdict};
use ringway_config::{Protocol, Upstream};
use ringway_decisions::succession::Succession;
use ringway_http::body::poll_body;
use std::task::Poll;

fn node(tag: u32) -> NodeRef {
    NodeRef { tag: Tag(tag), inc: Incarnation(1) }
}

fn route(idle_timeout: Duration) -> Arc<Route> {
    let route = ringway_config::test_util::route(Protocol::Mcp, None);
    Arc::new(Route { id: RouteId::from_path("/mcp"), path: "/mcp".into(), idle_timeout, ..route })
}

fn nonce(number: u8) -> Nonce {
    Nonce([number; 12])
}

fn record(number: u8, opener: NodeRef) -> Record {
    let birth = Birth::new(0, opener, RouteId::from_path("/mcp"));
    Record::new(nonce(number), birth, b"{}".as_slice().into(), 60)
}

fn upstream_session() -> UpstreamSession {
    upstream_session_at(&backend())
}

fn backend() -> Arc<Backend> {
    Arc::new(Backend::for_route(&route(Duration::ZERO)))
}

fn upstream_session_at(backend: &Arc<Backend>) -> UpstreamSession {
    let replica = backend.replicas.current()[0].clone();
    UpstreamSession::new(replica, HeaderValue::from_static("x"), Default::default(), None)
}

/// Returns a table of node 1 with one session that was opened there.
fn table(idle_timeout: Duration) -> (SessionTable, SessionGuard) {
    let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
    let guard = table.insert(record(1, node(1)), route(idle_timeout), upstream_session());
    (table, guard)
}

fn expire(table: &SessionTable) -> Vec<Arc<LiveSession>> {
    let (expired, next) = table.expire(None, |_| Expiry::End);
    assert_eq!(next, None, "one batch suffices");
    expired
}

/// Takes over all sessions that verdicts assign to this node, and returns their number.
fn catch_up(table: &SessionTable) -> usize {
    let mut count = 0;
    loop {
        match table.catch_up(&resolve) {
            TakeoverStep::Done => return count,
            TakeoverStep::TakenOver(_, more) => count += more,
            TakeoverStep::More => {}
        }
    }
}

fn count(table: &SessionTable) -> usize {
    table.entries.locked().live.len()
}

fn resolve(_: &Record) -> Option<(Arc<Route>, Option<UpstreamSession>)> {
    Some((route(Duration::MAX), None))
}

#[test]
fn only_unused_session_expires() {
    let (table, guard) = table(Duration::ZERO);
    assert!(expire(&table).is_empty());
    assert_eq!(table.holding(nonce(1)), SessionHolding::Live);
    drop(guard);
    assert_eq!(expire(&table).len(), 1);
    assert_eq!(table.holding(nonce(1)), SessionHolding::Ended(GoneReason::Expired));
    assert!(table.acquire(nonce(1), false).is_none());
    assert_eq!((count(&table), table.session_counts()), (0, (0, 0)));
}

#[test]
fn isolated_expiry_only_forgets_the_session() {
    let (table, guard) = table(Duration::ZERO);
    drop(guard);
    assert!(table.expire(None, |_| Expiry::Forget).0.is_empty(), "no session ends");
    assert_eq!(table.holding(nonce(1)), SessionHolding::Unknown, "it may be served again");
    assert_eq!(count(&table), 0);
}

#[tokio::test]
async fn only_idle_reinitializable_session_sleeps() {
    let (table, guard) = table(Duration::MAX);
    let too_long = Record { initialize: [].into(), ..record(2, node(1)) };
    drop(table.insert(too_long, route(Duration::MAX), upstream_session()));
    let put_to_sleep = || table.put_to_sleep(|_| Some(Duration::ZERO));
    assert!(put_to_sleep().await.is_empty());
    drop(guard);
    assert_eq!(put_to_sleep().await.iter().map(|live| live.nonce).collect::<Vec<_>>(), [nonce(1)]);
    assert!(put_to_sleep().await.is_empty(), "the session is already asleep");
    assert_eq!(count(&table), 2);
}

#[test]
fn ended_session_frees_replica_slot_at_once() {
    let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
    let route_backend = backend();
    let guard = table.insert(record(1, node(1)), route(Duration::MAX), upstream_session_at(&route_backend));
    assert_eq!(route_backend.replicas.sessions(), 1);
    let ended = table.end(nonce(1), GoneReason::Deleted);
    assert_eq!(route_backend.replicas.sessions(), 0);
    drop((guard, ended));
    assert_eq!(route_backend.replicas.sessions(), 0, "the slot is released only once");
}

#[tokio::test]
async fn session_with_sse_reader_does_not_expire() {
    let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
    table.insert_if_unknown(node(1), record(1, node(1)), route(Duration::ZERO), None);
    let stream = table.acquire(nonce(1), true).expect("a live session");
    let outbox = stream.live.outbox.get_or_init(|| Arc::new(Outbox::new(1)));
    let reader = outbox.read(None);
    table.replace_upstream(&stream.live, upstream_session(), None, None, |_| {}).expect("a current session");
    assert!(expire(&table).is_empty());
    drop((reader, stream));
    assert_eq!(expire(&table).len(), 1);
}

#[test]
fn handover_waits_for_calls_but_not_streams() {
    let (table, call) = table(Duration::MAX);
    table.records(|records, _| records.set_heirs(vec![node(2)]));
    let stream = table.acquire(nonce(1), true).expect("a live session");
    assert_eq!(table.hand_over(&Succession::default(), true), RemainingSessions { busy: 1, all: 1 });
    drop(call);
    assert_eq!(table.hand_over(&Succession::default(), true), RemainingSessions { busy: 0, all: 1 });
    assert_eq!(table.holding(nonce(1)), SessionHolding::Given(node(2)));
    assert_eq!(table.explain(nonce(1)).state, SessionState::Moved { to: node(2) });
    assert!(stream.live.readers().admit(None).is_none(), "a moved session admits no reader");
}

#[tokio::test]
async fn interrupted_call_keeps_session_busy() {
    for is_read in [true, false] {
        let (_table, mut call) = table(Duration::MAX);
        let live = call.live.clone();
        call.set_resumable();
        let mut body = poll_body(|_| Poll::Ready(None)).through(call);
        assert!(!is_read || body.frame().await.is_none());
        drop(body);
        assert_eq!(live.has_work(), !is_read);
        live.recovery().resume_by.store(clock::coarse_now(), Ordering::Relaxed);
        assert!(!live.has_work(), "the client has not come back");
    }
}

/// Returns whether a session at `url` is handed over during a call that its owner only proxies, after `prepare`.
fn moves_during_call(url: &str, is_one_host: bool, prepare: impl FnOnce(&LiveSession)) -> bool {
    let upstream = Upstream::Http(ringway_config::UpstreamUrl::parse(url).expect("a URL").into());
    let route = Route { upstreams: vec![upstream], ..ringway_config::test_util::route(Protocol::Mcp, None) };
    let upstream_session = upstream_session_at(&Arc::new(Backend::for_route(&route)));
    let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
    table.records(|records, _| records.set_heirs(vec![node(2)]));
    let mut call = table.insert(record(1, node(1)), Arc::new(route), upstream_session);
    call.unpin();
    prepare(&call.live);
    table.hand_over(&Succession::default(), is_one_host);
    table.holding(nonce(1)) == SessionHolding::Given(node(2))
}

#[test]
fn only_session_at_shared_server_moves_during_call() {
    let (shared, sidecar) = ("http://192.0.2.1:3001/mcp", "http://127.0.0.1:3001/mcp");
    assert!(moves_during_call(shared, false, |_| {}));
    assert!(!moves_during_call(sidecar, false, |_| {}));
    assert!(moves_during_call(sidecar, true, |_| {}));
    let add_outbox = |live: &LiveSession| drop(live.outbox.set(Arc::new(Outbox::new(1))));
    assert!(!moves_during_call(shared, false, add_outbox));
}

#[tokio::test(start_paused = true)]
async fn call_that_may_be_cut_off_waits_for_the_handover() {
    let (table, running) = table(Duration::MAX);
    table.records(|records, _| records.set_heirs(vec![node(2)]));
    table.drain.set_cutoff_in(Some(Duration::from_secs(25)));
    assert!(!table.is_too_late_for_call(nonce(1)), "its finished calls were short");
    running.live.longest_call_s.store(20, Ordering::Relaxed);

    let is_released =
        async || tokio::time::timeout(Duration::from_secs(1), table.hold_late_call(nonce(1))).await.is_ok();
    assert!(!is_released().await);
    let cut_off = async { table.drain.set_cutoff_in(Some(Duration::ZERO)) };
    assert!(tokio::join!(is_released(), cut_off).0 && table.is_too_late_for_call(nonce(1)));

    table.drain.set_cutoff_in(Some(Duration::from_secs(25)));
    drop(running);
    let hand_over = async { table.hand_over(&Succession::default(), true) };
    assert!(tokio::join!(is_released(), hand_over).0);
}

#[test]
fn handed_over_session_does_not_expire_while_its_former_owner_drains() {
    let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
    let given = Arc::new(record(1, node(2)).for_next_owner(2));
    assert!(table.accept_handover(node(1), &given, None, &|_| Some((
        route(Duration::ZERO),
        Some(upstream_session())
    ))));
    table.drain.set_peer_draining(true);
    assert!(expire(&table).is_empty());
    table.drain.set_peer_draining(false);
    assert_eq!(expire(&table).len(), 1);
}

#[test]
fn inherited_session_is_taken_over_once() {
    let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
    table.records(|records, now| {
        records.store_item(node(2), node(1), &RecordUpdate::Live(record(1, node(2)).into()), now)
    });

    let mut succession = Succession::default();
    succession.insert(&Verdict { over: node(2), heirs: vec![node(1)] });
    table.inherit(node(2), Copies::Current, &succession);
    assert_eq!(catch_up(&table), 1);
    let first = table.acquire(nonce(1), false).expect("an owned session");
    assert_eq!(table.explain(nonce(1)).state, SessionState::Live { epoch: 2 });
    table.inherit(node(2), Copies::Current, &succession);
    assert_eq!(catch_up(&table), 0);
    table.insert_if_unknown(node(1), record(1, node(2)), route(Duration::MAX), None);
    let again = table.acquire(nonce(1), false).expect("an owned session");
    assert!(Arc::ptr_eq(&first.live, &again.live), "found twice");
}

#[test]
fn session_of_a_silent_owner_counts_as_used() {
    let process = MemoryUse { generation: 7, ..MemoryUse::default() };
    for (copies, recorded, expected) in [
        (Copies::Current, MemoryUse::default(), Some(MemoryUse::default())),
        (Copies::MayBeStale, MemoryUse::default(), None),
        (Copies::MayBeStale, process, Some(process)),
    ] {
        let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
        let mut copy = record(1, node(2));
        copy.set_unused();
        copy.set_memory_use(recorded);
        table.records(|records, now| {
            records.store_item(node(2), node(1), &RecordUpdate::Live(copy.into()), now)
        });

        let mut succession = Succession::default();
        succession.insert(&Verdict { over: node(2), heirs: vec![node(1)] });
        table.inherit(node(2), copies, &succession);
        assert_eq!(catch_up(&table), 1);

        let record = table.record(nonce(1)).expect("an owned record");
        let session = table.acquire(nonce(1), false).expect("an owned session");
        assert_eq!(record.memory_use(), expected, "{copies:?}");
        assert_eq!(record.is_unused(), copies == Copies::Current);
        assert_eq!(session.live.is_unused.load(Ordering::Relaxed), copies == Copies::Current);
    }
}

#[test]
fn evicts_only_idle_server_without_unsaved_state() {
    let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
    let http = Arc::into_inner(route(Duration::MAX)).expect("not shared");
    let stdio = Arc::new(Route { upstreams: vec![Upstream::Stdio(Arc::default())], ..http });
    let [changed, _busy, unused] =
        [1, 2, 3].map(|number| table.insert(record(number, node(1)), stdio.clone(), upstream_session()));
    changed.live.recovery();
    changed.live.mark_changed();
    drop((changed, unused));
    let _streams = [1, 2, 3].map(|number| table.acquire(nonce(number), true).expect("a session"));
    assert!(table.evict_idlest(Some(RouteId::from_path("/other")), |_| true).is_none());
    let command = stdio.command().expect("a command");
    let may_stop =
        |live: &LiveSession| ringway_host::Need::Place.allows(command, live.server_facts(), Duration::MAX);
    assert_eq!(table.evict_idlest(Some(stdio.id), may_stop).map(|(live, _)| live.nonce), Some(nonce(3)));
    assert!(table.evict_idlest(None, may_stop).is_none());
    assert!(table.acquire(nonce(3), false).is_some_and(|guard| guard.live.is_asleep()));
}

#[test]
fn session_inherited_before_its_route_is_recovered() {
    let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
    table.records(|records, now| records.insert_owned(record(1, node(2)), now));
    assert_eq!(table.holding(nonce(1)), SessionHolding::Unknown);
    table.insert_if_unknown(node(1), record(1, node(2)), route(Duration::MAX), None);
    assert_eq!(table.holding(nonce(1)), SessionHolding::Live);
}

#[test]
fn inherited_session_is_served_on_first_request() {
    let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
    for number in 1..=9 {
        let copy = RecordUpdate::Live(record(number, node(2)).into());
        table.records(|records, now| records.store_item(node(2), node(1), &copy, now));
    }
    let mut succession = Succession::default();
    succession.insert(&Verdict { over: node(2), heirs: vec![node(1)] });
    assert_eq!(table.claim_holding(nonce(5), &resolve), SessionHolding::Unknown);
    table.inherit(node(2), Copies::Current, &succession);
    assert_eq!(table.claim_holding(nonce(5), &resolve), SessionHolding::Live);
    assert!(table.acquire(nonce(5), false).is_some());
    assert_eq!(count(&table), 1, "only the requested session is taken over");
    assert_eq!((catch_up(&table), count(&table)), (9, 9));
}

#[test]
fn idle_check_is_scheduled_only_when_due() {
    let before = now_ms();
    let (table, guard) = table(Duration::from_secs(600));
    drop(guard);
    let mut entries = table.entries.locked();
    let sessions = &mut entries.live;
    let due_at = |sessions: &LiveSessions, ms| sessions.next_due(None, ms).is_some();
    assert!(!due_at(sessions, before + 59_000) && due_at(sessions, now_ms() + 60_000));

    let live = sessions.get(nonce(1)).expect("a live session").clone();
    sessions.reschedule(&live, true, 0);
    assert_eq!((sessions.len(), sessions.idle()), (1, 1));
    assert!(!due_at(sessions, 599_000) && due_at(sessions, 600_000));

    sessions.mark_active(nonce(1), || 100_000);
    assert!(sessions.idle() == 0 && !due_at(sessions, 159_000) && due_at(sessions, 160_000));
    sessions.reschedule(&live, true, 0);
    sessions.remove(nonce(1));
    assert!(sessions.idle() == 0 && !due_at(sessions, u64::MAX));
}

#[test]
fn session_ended_by_previous_owner_is_not_served() {
    let (table, guard) = table(Duration::MAX);
    let ended = RecordUpdate::Ended { nonce: nonce(1), why: GoneReason::Deleted };
    let live = table.store_item(node(2), node(1), &ended).expect("it was served here");
    assert!(Arc::ptr_eq(&live, &guard.live));
    assert_eq!(table.holding(nonce(1)), SessionHolding::Ended(GoneReason::Deleted));
    assert!(table.store_item(node(2), node(1), &ended).is_none(), "once");
}

#[test]
fn ignores_recovery_for_earlier_incarnation() {
    let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
    table.reincarnate(reborn(), false, &Succession::default());
    table.insert_if_unknown(node(1), record(1, node(2)), route(Duration::MAX), None);
    assert_eq!(table.holding(nonce(1)), SessionHolding::Unknown);
}

#[test]
fn reinitialization_keeps_id_and_updates_record() {
    let (table, guard) = table(Duration::MAX);
    let renewed = table.replace_upstream(&guard.live, upstream_session(), None, None, |_| {});
    assert_eq!(renewed.expect("a current session").renewals, 1);
    assert_eq!(table.record(nonce(1)).map(|record| (record.renewals, record.rev > 0)), Some((1, true)));
    table.end(nonce(1), GoneReason::Deleted);
    let renewed = table.replace_upstream(&guard.live, upstream_session(), None, None, |_| {});
    assert!(renewed.is_none(), "it has ended meanwhile");
    assert_eq!(table.holding(nonce(1)), SessionHolding::Ended(GoneReason::Deleted));
}

#[test]
fn reborn_node_keeps_only_inherited_sessions() {
    for (heirs, kept) in [(vec![node(1)], false), (vec![node(2)], false), (vec![reborn()], true)] {
        let (table, guard) = table(Duration::MAX);
        let mut succession = Succession::default();
        succession.insert(&Verdict { over: node(1), heirs: heirs.clone() });
        let lost = table.reincarnate(reborn(), heirs == [reborn()], &succession);
        assert_eq!((lost.len(), count(&table)), if kept { (0, 1) } else { (1, 0) }, "{heirs:?}");
        drop(guard);
    }
}

fn reborn() -> NodeRef {
    NodeRef { tag: Tag(1), inc: Incarnation(2) }
}

const DAY_MS: u64 = 24 * 3_600 * 1_000;

/// Returns a table with a session that arrived after `idle_days`, on a route with a timeout of 30 days.
fn table_with_handed_over_session(idle_days: Option<u64>) -> SessionTable {
    let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
    let given = Arc::new(record(1, node(1)).for_next_owner(2));
    let resolve = |_: &Record| Some((route(Duration::from_millis(30 * DAY_MS)), Some(upstream_session())));
    assert!(table.accept_handover(node(1), &given, idle_days.map(|days| days * DAY_MS), &resolve));
    table.drain.set_peer_draining(true);
    table
}

/// Hands the session over to node 2, and returns the idle time that goes with it.
fn idle_days_at_handover(table: &SessionTable) -> Option<u64> {
    table.records(|records, _| records.set_heirs(vec![node(2)]));
    table.hand_over(&Succession::default(), true);
    assert_eq!(table.holding(nonce(1)), SessionHolding::Given(node(2)));
    table.idle_ms_at_handover(nonce(1), node(2)).map(|idle_ms| idle_ms / DAY_MS)
}

#[tokio::test]
async fn idle_time_continues_across_handovers() {
    assert_eq!(expire(&table_with_handed_over_session(Some(30))).len(), 1);
    let table = table_with_handed_over_session(Some(29));
    assert!(expire(&table).is_empty());
    table.detach(|_| true).await;
    assert_eq!(idle_days_at_handover(&table), Some(29));
    assert_eq!(table.idle_ms_at_handover(nonce(1), node(3)), None, "node 2 may have served the session");
}

#[tokio::test]
async fn session_in_use_moves_without_idle_time() {
    let called = table_with_handed_over_session(Some(29));
    drop(called.acquire(nonce(1), false));
    assert_eq!(idle_days_at_handover(&called), Some(0));

    let listening = table_with_handed_over_session(Some(29));
    let _stream = listening.acquire(nonce(1), true);
    assert_eq!(idle_days_at_handover(&listening), None);

    let asleep = table_with_handed_over_session(Some(29));
    let _stream = asleep.acquire(nonce(1), true);
    assert_eq!(asleep.put_to_sleep(|_| Some(Duration::ZERO)).await.len(), 1);
    assert_eq!(idle_days_at_handover(&asleep), Some(0));

    let proxied = table_with_handed_over_session(None);
    assert_eq!(idle_days_at_handover(&proxied), None);
}

#[test]
fn route_stays_in_use_during_a_takeover() {
    let table = SessionTable::new(node(1), &Arc::default(), &Arc::new(Metrics::new()));
    let copy = RecordUpdate::Live(record(1, node(2)).into());
    table.store_item(node(2), node(1), &copy);
    let mut succession = Succession::default();
    succession.insert(&Verdict { over: node(2), heirs: vec![node(1)] });
    let is_used = || {
        let mut routes = vec![RouteId::from_path("/mcp")];
        table.retain_unused_routes(&mut routes, succession.digest());
        routes.is_empty()
    };

    assert!(is_used(), "before the verdict arrives");
    table.inherit(node(2), Copies::Current, &succession);
    assert!(is_used(), "before the takeover");
    assert_eq!(catch_up(&table), 1);
    assert!(is_used());
    table.end(nonce(1), GoneReason::Deleted);
    assert!(!is_used());
}
