//! Vendors that fail or are slow, and accounts that nobody uses.

use super::{ANN, World, grant};
use crate::account::{Condition, Lifetime, now_ms};
use crate::timers::{CACHE_TIME, VENDOR_TIMEOUT};
use crate::vendor::{Outcome, Tokens, VendorError};
use crate::{AccountKey, Enrollment, Obstacle};
use ringway_runtime::boxed;
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const HOUR_MS: u64 = 3_600_000;

async fn fail(outcome: Outcome) -> Result<(), VendorError> {
    Err(VendorError { retry_after_ms: HOUR_MS, ..outcome.because("no") })
}

fn due_but_valid() -> Option<Lifetime> {
    serde_json::from_value(json!({ "renews_ms": 1, "expires_ms": now_ms() + HOUR_MS })).expect("valid")
}

#[tokio::test(start_paused = true)]
async fn all_nodes_back_off_and_the_grant_outlives_the_failure() {
    for (outcome, condition) in
        [(Outcome::NotDone, Condition::Connected), (Outcome::Refused, Condition::Lapsed)]
    {
        let world = World::new().await;
        assert_eq!(world.renew('a', fail(outcome)).await, None);
        assert_eq!((world.renew('b', grant()).await, world.sent.take().len()), (None, 1));
        assert_eq!(world.describe().await, (condition, Some("the last refresh has failed: no".into())));
        let obstacle = world.at('c').usable(&world.scope, ANN, &None).await.err().expect("no token");
        assert_eq!(obstacle == Obstacle::NotConnected, outcome == Outcome::Refused);

        world.end_backoff().await;
        assert_eq!(world.renew('b', grant()).await, Some(true));
        assert_eq!(world.describe().await, (Condition::Connected, None));
    }
}

#[tokio::test(start_paused = true)]
async fn a_valid_token_waits_for_no_refresh() {
    let world = World::new().await;
    world.edit(|grant| grant.lifetime = due_but_valid()).await;
    let accounts = world.at('b');
    accounts.current(&world.scope, ANN).await.expect("readable");
    let slot = accounts.cache.slot((world.scope.route, ANN));
    let _hung_refresh = slot.renewing.lock().await;
    let began = Instant::now();
    assert!(accounts.usable(&world.scope, ANN, &None).await.is_ok());
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_ends_the_account_only_with_its_access_token() {
    let world = World::new().await;
    world.edit(|grant| grant.lifetime = due_but_valid()).await;
    assert_eq!(world.renew('a', fail(Outcome::Unknown)).await, Some(true));
    world.edit(|grant| grant.lifetime = Some(Lifetime::new(0, 1))).await;
    assert_eq!((world.renew('b', grant()).await, world.sent.take().len()), (Some(false), 1));
    assert_eq!(
        world.describe().await,
        (Condition::Lapsed, Some("the refresh token may have been spent: no".into()))
    );
}

#[tokio::test(start_paused = true)]
async fn a_grant_without_a_refresh_token_says_so() {
    let world = World::new().await;
    world.edit(|grant| grant.refresh_token = None).await;
    assert_eq!(world.renew('a', grant()).await, Some(false));
    assert!(world.describe().await.1.expect("a cause").contains("login_params"));
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_for_the_slowest_refresh() {
    let world = World::new().await;
    let (accounts, scope) = (world.at('a'), world.scope.clone());
    let (asked_tx, asked) = tokio::sync::oneshot::channel();
    let ask = |_, _| async {
        asked_tx.send(()).expect("a waiter");
        sleep(VENDOR_TIMEOUT * 3).await;
        Ok(Tokens { access: "new".into(), refresh: None, lifetime: None })
    };
    drop(accounts.write(|this| boxed(async move { this.renew_as_owner(&scope, ANN, None, ask).await })));
    asked.await.expect("a refresh");
    accounts.finish_writes().await;
    let saved = world.at('b').store.read(&AccountKey::new(&world.scope, ANN)).await.expect("readable");
    assert_eq!(saved.expect("an account").0.token.as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn rechecks_keep_no_unused_account() {
    let world = World::new().await;
    let [idle, busy] = ['b', 'c'].map(|node| world.at(node));
    for accounts in [&idle, &busy] {
        accounts.enrollment(&world.scope, ANN).await.expect("readable");
        tokio::spawn(accounts.clone().run_rechecks());
    }
    let _process = busy.grant(&world.scope, ANN, Enrollment(7));
    for _ in 0..6 {
        idle.recheck_all();
        busy.recheck_all();
        sleep(CACHE_TIME / 2).await;
    }
    assert!(busy.cached(&world.scope, ANN, |_| ()).is_none(), "the next use is recorded");
    assert_eq!([idle, busy].map(|it| it.known_enrollment(&world.scope, ANN)), [None, Some(Enrollment(7))]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_refresh_does_not_cancel_a_disconnection() {
    let world = World::new().await;
    let slow = async {
        sleep(VENDOR_TIMEOUT * 2).await;
        Ok(())
    };
    tokio::join!(world.renew('a', slow), async {
        sleep(Duration::from_secs(1)).await;
        world.disconnect('b').await;
    });
    assert_eq!(world.at('c').enrollment(&world.scope, ANN).await, Ok(Enrollment::UNCONNECTED));
}
