//! Tests of the store and its readers, on tokio's paused clock.

use super::fetch::Holder;
use super::log::WINDOW_LEN;
use super::*;
use crate::timers::CUT_TIME_MAX;
use bytes::Bytes;
use http_body_util::BodyExt;
use proptest::prelude::*;
use proto::id::Tag;
use proto::wire::{Phase, Reason, Refusal};
use ringway_cluster::test_network::{Network, node};
use ringway_http::body::{BodyError, BodyStream, channel_body, full};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

const UID: u64 = 7;
const SECOND: Duration = Duration::from_secs(1);
const ANSWER_LOST: Refusal = Refusal::Undelivered { reason: Reason::AnswerLost, may_have_run: true };
const OWNER_BROKE: Refusal = Refusal::Undelivered { reason: Reason::OwnerBroke, may_have_run: true };

fn start<const N: usize>() -> (Arc<Network>, [Arc<KeptCalls>; N]) {
    let network = Arc::<Network>::default();
    let stores = std::array::from_fn(|number| {
        network.join(number as u32, |nodes, services| {
            let calls = Arc::new(KeptCalls::new(nodes));
            services.add(&calls);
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

async fn fetch(calls: &Arc<KeptCalls>, holder: Holder, uid: u64) -> Result<Bytes, Refusal> {
    Ok(collect(calls.open(holder, uid, 0).await?.into_body()).await.expect("a whole body"))
}

#[tokio::test(start_paused = true)]
async fn duplicate_copies_do_not_run_again() {
    let (_, [calls]) = start();
    let first = new_call(calls.begin_once(UID, 0));
    let CallStart::Duplicate(reader) = calls.begin_once(UID, 1) else { panic!("expected a duplicate") };
    assert!(matches!(calls.begin_once(UID, 0), CallStart::Late));
    first.refuse(ANSWER_LOST);
    assert!(matches!(reader.head().await, Some(Err(ANSWER_LOST))));
    assert!(matches!(calls.begin_once(UID, 2), CallStart::Duplicate(_)));
}

#[tokio::test(start_paused = true)]
async fn delivered_call_is_forgotten_unless_retried() {
    let (_, [calls]) = start();
    drop(new_call(calls.begin_once(1, 0)));
    drop(new_call(calls.begin_once(2, 1)));
    assert!(matches!(calls.begin_once(2, 0), CallStart::Late));
    assert_eq!(calls.entries.locked().by_uid.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn rejected_call_may_be_retried() {
    let (_, [calls]) = start();
    for copies in 0..3 {
        new_call(calls.begin_once(UID, copies)).forget();
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_responses_are_remembered_as_run() {
    let (_, [calls]) = start();
    let count = 2 * (UNSENT_SIZE_MAX / WINDOW_LEN) as u64;
    for uid in 0..count {
        let mut call = new_call(calls.begin_once(uid, 0));
        call.begin(Head::default(), 0, false);
        call.record_sent(&Some(Ok(vec![0; WINDOW_LEN / 2].into())));
        call.record_sent(&Some(Ok(vec![0; WINDOW_LEN / 4].into())));
        call.record_sent(&None);
        call.record_broken_hop();
        drop(call);
        assert!(calls.entries.locked().unsent_size <= UNSENT_SIZE_MAX);
    }
    assert_eq!(fetch(&calls, Holder::Only(Tag(0)), 0).await, Err(ANSWER_LOST));
    assert!(matches!(calls.begin_once(0, 1), CallStart::Duplicate(_)));
    assert!(fetch(&calls, Holder::Only(Tag(0)), count - 1).await.is_ok());

    sleep(CALL_RETENTION).await;
    calls.sweep();
    let entries = calls.entries.locked();
    assert_eq!(
        (entries.unsent_size, entries.by_uid.len(), calls.running_size.load(Ordering::Relaxed)),
        (0, 0, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn sent_responses_do_not_displace_an_awaited_one() {
    let (_, [calls]) = start();
    complete(calls.begin(0), "awaited").await;
    for uid in 1..=4 * (UNSENT_SIZE_MAX / WINDOW_LEN) as u64 {
        let mut call = calls.begin(uid);
        call.begin(Head::default(), 0, false);
        call.record_prefix(&vec![0; WINDOW_LEN / 2]);
        call.keep_sent();
        assert!(calls.entries.locked().sent_size <= SENT_SIZE_MAX);
    }
    assert_eq!(fetch(&calls, Holder::Only(Tag(0)), 0).await.expect("a response"), "awaited");
}

#[tokio::test(start_paused = true)]
async fn call_is_abandoned_only_without_a_reader() {
    let (_, [calls]) = start();
    let call = calls.begin(UID);
    let reader = call.reader();
    let server = run(call, true);
    server.send("data: progress\n\n".into()).await.expect("the call is kept");
    sleep(3 * CALL_RETENTION).await;
    drop(reader);
    sleep(CALL_RETENTION - SECOND).await;
    drop(calls.reader(UID).expect("the call is kept"));

    let left_at = Instant::now();
    server.closed().await;
    assert_eq!(left_at.elapsed(), CALL_RETENTION);
    assert_eq!(fetch(&calls, Holder::Only(Tag(0)), UID).await, Err(ANSWER_LOST));
}

#[tokio::test(start_paused = true)]
async fn call_without_a_reader_ends_at_its_timeout_or_answer() {
    let (_, [calls]) = start();
    let began = Instant::now();
    let (server, chunks) = mpsc::channel(1);
    tokio::spawn(calls.begin(1).record_rest(channel_body(chunks), Some(began + SECOND)));
    server.closed().await;
    assert_eq!(collect(calls.body(Holder::Only(Tag(0)), 1, 0)).await, Err(BodyError::CallTimeout));

    let call = calls.begin(2);
    call.answer_signal().send();
    run(call, true).closed().await;
    assert_eq!(began.elapsed(), SECOND);
}

#[tokio::test(start_paused = true)]
async fn stream_with_ids_is_left_to_its_server_between_events() {
    let (_, [calls]) = start();
    let server = run(calls.begin(UID), true);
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
    const CHUNK_LEN: usize = 64 * 1024;
    let (_, [calls]) = start();
    let server = run(calls.begin(UID), false);
    tokio::spawn(async move {
        for _ in 0..=RUNNING_SIZE_MAX / CHUNK_LEN {
            server.send(vec![1; CHUNK_LEN].into()).await.expect("the call is kept");
        }
    });
    // The answer to this read never reaches a client.
    calls.reader(UID).expect("the call is kept").read(0).await.expect("the first bytes");
    sleep(SECOND).await;
    assert!(calls.running_size.load(Ordering::Relaxed) <= WINDOW_LEN + CHUNK_LEN);

    let body = fetch(&calls, Holder::Only(Tag(0)), UID).await.expect("a response");
    assert_eq!(body.len(), RUNNING_SIZE_MAX + CHUNK_LEN);
}

#[tokio::test(start_paused = true)]
async fn calls_without_readers_are_limited() {
    let (_, [calls]) = start();
    let servers = Vec::from_iter((0..=UNATTENDED_MAX as u64).map(|uid| run(calls.begin(uid), false)));
    sleep(SECOND).await;
    assert_eq!(servers.iter().filter(|server| server.is_closed()).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn silent_node_is_awaited_for_a_limited_time() {
    for (cut, expected) in [(15 * SECOND, Ok("result".into())), (CUT_TIME_MAX + SECOND, Err(OWNER_BROKE))] {
        let (network, [entry, owner, _]) = start();
        complete(owner.begin(UID), "result").await;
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
    for (number, expected) in [(1, OWNER_BROKE), (3, ANSWER_LOST)] {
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
    let call = owner.begin(UID);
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
            let server = run(owner.begin(UID), false);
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
