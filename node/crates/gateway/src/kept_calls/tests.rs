//! Tests of the store and its readers, on tokio's paused clock.

use super::fetch::{FetchError, Holder, Miss};
use super::store::SIZE_MAX;
use super::unattended::CALL_SIZE;
use super::*;
use bytes::Bytes;
use http_body_util::BodyExt;
use proptest::prelude::*;
use proto::id::Tag;
use proto::wire::{Phase, Reason, Refusal};
use ringway_cluster::test_network::{Network, node};
use ringway_cluster::timers::CUT_TIME_MAX;
use ringway_http::body::{BodyError, BodyStream, channel_body, full};
use ringway_mcp::CALL_RETENTION;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

const UID: u64 = 7;
const KEY: CallKey = CallKey::Request(UID);
const MIB: usize = 1 << 20;
const ALICE: User = user(1);
const BOB: User = user(2);
const SECOND: Duration = Duration::from_secs(1);
const ANSWER_LOST: Refusal = Refusal::Undelivered { reason: Reason::AnswerLost, may_have_run: true };

const fn user(number: u8) -> User {
    User(Principal([number; 16]), None)
}

fn start<const N: usize>() -> (Arc<Network>, [Arc<KeptCalls>; N]) {
    let network = Arc::<Network>::default();
    let stores = std::array::from_fn(|number| {
        network.join(number as u32, |nodes, services| {
            let calls = Arc::new(KeptCalls::new(nodes));
            calls.offer(services);
            calls
        })
    });
    (network, stores)
}

fn new_call(start: CallStart) -> Recorder {
    let CallStart::New(call) = start else { panic!("the call counts as known") };
    call
}

/// Records the chunks that are sent to the returned channel, which closes when the call ends.
fn run(mut call: Recorder, may_have_ids: bool) -> mpsc::Sender<Bytes> {
    let (server, chunks) = mpsc::channel(1);
    call.begin(Head::default(), 0, may_have_ids);
    tokio::spawn(call.record_rest(channel_body(chunks), None));
    server
}

async fn complete(mut call: Recorder, body: impl Into<Bytes>) {
    call.begin(Head::default(), 0, false);
    call.record_rest(full(body), None).await;
}

async fn collect(body: BodyStream) -> Result<Bytes, BodyError> {
    Ok(body.collect().await?.to_bytes())
}

async fn fetch(calls: &Arc<KeptCalls>, holder: Holder, uid: u64) -> Result<Bytes, Miss> {
    match calls.open(holder, CallKey::Request(uid), 0).await {
        Ok(response) => Ok(collect(response.into_body()).await.expect("a whole body")),
        Err(FetchError::Missed(miss)) => Err(miss),
        Err(FetchError::Refused(refusal)) => panic!("{refusal}"),
    }
}

async fn fetched_len(calls: &Arc<KeptCalls>, uid: u64) -> Result<usize, Miss> {
    fetch(calls, Holder::Any, uid).await.map(|body| body.len())
}

fn size(calls: &KeptCalls) -> usize {
    calls.store.locked().size()
}

/// Runs a call whose client has left, and whose server sends `len` bytes as fast as they are read.
fn leave(call: Recorder, len: usize) {
    const CHUNK_LEN: usize = 16 * 1024;
    let server = run(call, false);
    tokio::spawn(async move {
        for _ in 0..len / CHUNK_LEN {
            server.send(vec![1; CHUNK_LEN].into()).await.ok()?;
        }
        Some(())
    });
}

/// Sends a response of `len` bytes to a client, which may or may not get it.
fn send(mut call: Recorder, len: usize) {
    call.begin(Head::default(), 0, false);
    call.record_prefix(&vec![0; len]);
    call.record_sent(&None);
    call.keep_sent();
}

#[tokio::test(start_paused = true)]
async fn duplicate_copies_do_not_run_again() {
    let (_, [calls]) = start();
    let first = new_call(calls.begin_once(UID, ALICE, 0));
    let CallStart::Duplicate(reader) = calls.begin_once(UID, ALICE, 1) else {
        panic!("expected a duplicate")
    };
    assert!(matches!(calls.begin_once(UID, ALICE, 0), CallStart::Late));
    first.refuse(ANSWER_LOST);
    assert!(matches!(reader.head().await, Some(Err(ANSWER_LOST))));
    assert!(matches!(calls.begin_once(UID, ALICE, 2), CallStart::Duplicate(_)));
}

#[tokio::test(start_paused = true)]
async fn delivered_call_is_forgotten_unless_retried() {
    let (_, [calls]) = start();
    drop(new_call(calls.begin_once(1, ALICE, 0)));
    drop(new_call(calls.begin_once(2, ALICE, 1)));
    assert!(matches!(calls.begin_once(2, ALICE, 0), CallStart::Late));
    assert!(calls.reader(CallKey::Request(1)).is_none());
}

#[tokio::test(start_paused = true)]
async fn rejected_call_may_be_retried() {
    let (_, [calls]) = start();
    for copies in 0..3 {
        new_call(calls.begin_once(UID, ALICE, copies)).forget();
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_result_shows_that_its_call_has_run() {
    let (_, [calls]) = start();
    let count = 2 * SIZE_MAX as u64 / MIB as u64;
    for uid in 0..count {
        send(new_call(calls.begin_once(uid, ALICE, 0)), MIB);
        assert!(size(&calls) <= SIZE_MAX);
    }
    assert_eq!(fetched_len(&calls, 0).await, Err(Miss::Dropped));
    assert!(matches!(calls.begin_once(0, ALICE, 1), CallStart::Duplicate(_)));

    sleep(CALL_RETENTION - SECOND).await;
    calls.sweep();
    assert_eq!(fetched_len(&calls, count - 1).await, Ok(MIB));
    sleep(SECOND).await;
    calls.sweep();
    assert_eq!(fetched_len(&calls, count - 1).await, Err(Miss::Dropped));
    assert_eq!(size(&calls), 0);
}

#[tokio::test(start_paused = true)]
async fn one_user_displaces_no_result_of_another() {
    let (_, [calls]) = start();
    send(calls.begin(0, ALICE), MIB);
    leave(calls.begin(1, ALICE), MIB);
    for uid in 100..200 {
        leave(calls.begin(uid, BOB), 3 * MIB);
        send(calls.begin(uid + 100, BOB), 3 * MIB);
        sleep(SECOND / 10).await;
    }
    send(calls.begin(2, ALICE), 6 * MIB);

    for (uid, len) in [(0, MIB), (1, MIB), (2, 6 * MIB)] {
        assert_eq!(fetched_len(&calls, uid).await, Ok(len));
    }
}

#[tokio::test(start_paused = true)]
async fn results_beyond_the_bound_wait_at_their_servers() {
    const LEN: usize = 512 * 1024;
    let (_, [calls]) = start();
    let uids = 0..4 * (SIZE_MAX / LEN) as u64;
    for uid in uids.clone() {
        leave(calls.begin(uid, user(uid as u8 % 30)), LEN);
    }
    sleep(10 * SECOND).await;
    assert!(size(&calls) <= SIZE_MAX);
    for uid in uids {
        assert_eq!(fetched_len(&calls, uid).await, Ok(LEN));
    }
}

#[tokio::test(start_paused = true)]
async fn entry_node_without_room_leaves_calls_to_their_owner() {
    let (_, [entry, owner]) = start();
    let hops = Vec::from_iter((0..200).map(|uid| {
        leave(owner.begin(uid, ALICE), 16 * 1024);
        run(entry.begin(uid, ALICE).at_entry(), false)
    }));
    sleep(SECOND).await;
    let kept = hops.iter().filter(|hop| !hop.is_closed()).count();
    assert!(kept > 0 && kept * ringway_cluster::STREAM_WINDOW as usize <= size(&entry), "{kept}");
    assert!(size(&entry) <= SIZE_MAX / 4);

    let left = hops.iter().position(mpsc::Sender::is_closed).expect("a closed hop") as u64;
    assert_eq!(fetch(&entry, Holder::First(Tag(0)), left).await.map(|body| body.len()), Ok(16 * 1024));
}

#[tokio::test(start_paused = true)]
async fn results_outlive_drains_for_the_rest_of_their_time() {
    let (_network, [first, second, last]) = start();
    leave(first.begin(1, ALICE), 6 * MIB);
    send(first.begin(2, ALICE), 1);
    sleep(CALL_RETENTION / 2).await;
    for (number, leaving) in [(0, &first), (1, &second)] {
        leaving.hand_over().await;
        for calls in [&second, &last] {
            calls.nodes.cluster().record_exit(node(number));
        }
    }

    for (uid, len) in [(1, 6 * MIB), (2, 1)] {
        assert_eq!(fetch(&last, Holder::First(Tag(0)), uid).await.map(|body| body.len()), Ok(len));
    }
    sleep(CALL_RETENTION * 3 / 4).await;
    last.sweep();
    assert_eq!(fetched_len(&last, 2).await, Err(Miss::Dropped));
}

#[tokio::test(start_paused = true)]
async fn body_follows_a_handover_after_its_head() {
    let (_network, [leaving, _heir, reader]) = start();
    complete(leaving.begin(UID, ALICE), "result").await;
    let response = reader.open(Holder::Any, KEY, 0).await.expect("a head");

    leaving.hand_over().await;
    reader.nodes.cluster().record_exit(node(0));
    assert_eq!(collect(response.into_body()).await, Ok("result".into()));
}

#[tokio::test(start_paused = true)]
async fn search_finds_a_result_that_moves_to_a_node_which_has_answered() {
    let (network, [leaving, _heir, reader]) = start();
    complete(leaving.begin(UID, ALICE), "result").await;
    network.set_frozen(0, true);
    let drain = async {
        sleep(SECOND).await;
        network.set_frozen(0, false); // the reader's query stays unanswered
        leaving.hand_over().await;
        reader.nodes.cluster().record_exit(node(0));
        network.set_phase(0, Phase::Dead);
    };
    let (fetched, ()) = tokio::join!(fetch(&reader, Holder::Any, UID), drain);
    assert_eq!(fetched, Ok("result".into()));
}

#[tokio::test(start_paused = true)]
async fn call_is_abandoned_only_without_a_reader() {
    let (_, [calls]) = start();
    let call = calls.begin(UID, ALICE);
    let reader = call.reader();
    let server = run(call, true);
    server.send("data: progress\n\n".into()).await.expect("the call is kept");
    sleep(3 * CALL_RETENTION).await;
    drop(reader);
    sleep(CALL_RETENTION - SECOND).await;
    drop(calls.reader(KEY).expect("the call is kept"));

    let left_at = Instant::now();
    server.closed().await;
    assert_eq!(left_at.elapsed(), CALL_RETENTION);
    assert_eq!(fetch(&calls, Holder::Only(Tag(0)), UID).await, Err(Miss::Absent));
}

#[tokio::test(start_paused = true)]
async fn call_without_a_reader_ends_at_its_timeout_or_answer() {
    let (_, [calls]) = start();
    let began = Instant::now();
    let (server, chunks) = mpsc::channel(1);
    tokio::spawn(calls.begin(1, ALICE).record_rest(channel_body(chunks), Some(began + SECOND)));
    server.closed().await;
    assert_eq!(
        collect(calls.body(Holder::Only(Tag(0)), CallKey::Request(1), 0)).await,
        Err(BodyError::CallTimeout)
    );

    let call = calls.begin(2, ALICE);
    call.answer_signal().send();
    run(call, true).closed().await;
    assert_eq!(began.elapsed(), SECOND);
}

#[tokio::test(start_paused = true)]
async fn stream_with_ids_is_left_to_its_server_between_events() {
    let (_, [calls]) = start();
    let server = run(calls.begin(UID, ALICE), true);
    for chunk in ["data: val", "id: 1\n\n", "id: 1\ndata: ", "x\n"] {
        server.send(chunk.into()).await.expect("the call is kept");
        sleep(SECOND).await;
    }
    server.send("\n".into()).await.expect("the call is kept");
    sleep(SECOND).await;
    assert!(server.is_closed());
}

#[tokio::test(start_paused = true)]
async fn response_larger_than_the_store_waits_for_its_reader() {
    let (_, [calls]) = start();
    leave(calls.begin(UID, ALICE), SIZE_MAX + MIB);
    // The answer to this read never reaches a client.
    calls.reader(KEY).expect("the call is kept").read(0).await.expect("the first bytes");
    sleep(SECOND).await;
    assert!(size(&calls) < SIZE_MAX / 2);
    assert_eq!(fetched_len(&calls, UID).await, Ok(SIZE_MAX + MIB));
}

#[tokio::test(start_paused = true)]
async fn one_user_gets_half_of_the_calls_without_readers() {
    let (_, [calls]) = start();
    let half = SIZE_MAX / CALL_SIZE / 2;
    let servers = Vec::from_iter((0..=half as u64).map(|uid| run(calls.begin(uid, ALICE), false)));
    sleep(SECOND).await;
    let other = run(calls.begin(u64::MAX, BOB), false);
    sleep(SECOND).await;
    assert_eq!(servers.iter().filter(|server| server.is_closed()).count(), 1);
    assert!(!other.is_closed());
}

#[tokio::test(start_paused = true)]
async fn silent_node_is_awaited_for_a_limited_time() {
    for (cut, expected) in [(15 * SECOND, Ok("result".into())), (CUT_TIME_MAX + SECOND, Err(Miss::NodeLost))]
    {
        let (network, [entry, owner, _]) = start();
        complete(owner.begin(UID, ALICE), "result").await;
        network.set_phase(1, Phase::Dead);
        let healing = async {
            sleep(cut).await;
            network.set_phase(1, Phase::Active);
        };
        assert_eq!(tokio::join!(fetch(&entry, Holder::Only(Tag(1)), UID), healing).0, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn loss_is_reported_at_once_if_it_is_certain() {
    let (_network, [entry, _, _, _]) = start();
    entry.nodes.cluster().record_exit(node(1));

    let began = Instant::now();
    for (number, expected) in [(1, Miss::NodeLost), (3, Miss::Absent)] {
        assert_eq!(fetch(&entry, Holder::Only(Tag(number)), UID).await, Err(expected));
        assert_eq!(fetch(&entry, Holder::First(Tag(number)), UID).await, Err(expected));
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn call_is_found_at_its_owner_without_its_entry_node() {
    let (network, [resumed_at, _, owner, _]) = start();
    network.set_phase(1, Phase::Dead);
    network.set_phase(3, Phase::Dead);
    let call = owner.begin(UID, ALICE);
    let finishing = async {
        sleep(3 * CALL_RETENTION).await;
        complete(call, "result").await;
    };
    let (fetched, ()) = tokio::join!(fetch(&resumed_at, Holder::First(Tag(1)), UID), finishing);
    assert_eq!(fetched.expect("a response"), "result");
}

proptest! {
    #[test]
    fn body_continues_at_any_offset(
        chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 0..8),
        received: prop::sample::Index,
    ) {
        let whole = chunks.concat();
        let received = received.index(whole.len() + 1);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
        let continued = runtime.block_on(async {
            let (_, [entry, owner]) = start();
            let server = run(owner.begin(UID, ALICE), false);
            tokio::spawn(async move {
                for chunk in chunks {
                    server.send(chunk.into()).await.expect("the call is kept");
                }
            });
            sleep(SECOND).await;
            let mut hop = [Ok(Bytes::copy_from_slice(&whole[..received])), Err(BodyError::Hop)].into_iter();
            let broken = ringway_http::body::poll_body(move |_| hop.next().into());
            collect(entry.continue_body(broken, Tag(1), UID)).await
        });
        prop_assert_eq!(continued, Ok(whole.into()));
    }
}
