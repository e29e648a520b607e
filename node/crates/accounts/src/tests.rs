//! Interrupts refreshes at chosen points, in a cluster of stores on a paused clock.

mod patience;
mod released;

use crate::account::{Account, Condition, Grant};
use crate::vendor::{Outcome, Tokens, VendorError};
use crate::{AccountKey, Accounts, Actor, Enrollment};
use arc_swap::ArcSwap;
use proto::id::{DEVELOPMENT_SECRET, Principal, RouteId, SealKeys};
use proto::wire::CallerName;
use ringway_config::{AccountScope, OAuthSettings};
use ringway_runtime::BoxFuture;
use ringway_state::test_util::Cluster;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

const ANN: Principal = Principal([1; 16]);
/// An account as 0.6.0 stores it.
const STORED: &str = r#"{"epoch":7,"server":"s","connected_s":1,"token":"access","grant":{"refresh_token":"first",
"attempt":null,"is_reusable":false,"lifetime":{"renews_ms":1,"expires_ms":2},"scopes":["read"],"client":{"id":"c",
"secret":null,"secret_method":"client_secret_basic","token_endpoint":"https://vendor.example/token",
"revocation_endpoint":null,"resource":"https://vendor.example","reach":{"allows_http":false,"allows_private":false}}}}"#;

struct World {
    cluster: Cluster,
    scope: Arc<AccountScope>,
    /// The refresh tokens that have reached the vendor.
    sent: RefCell<Vec<String>>,
}

impl World {
    async fn new() -> Self {
        let (path, oauth) = ("/wiki".to_owned(), Some(OAuthSettings::default()));
        let scope =
            Arc::new(AccountScope { route: RouteId::from_path(&path), path, server: "s".into(), oauth });
        let world = Self { cluster: Cluster::new("abc"), scope, sent: RefCell::default() };
        let (name, account) = (
            CallerName { name: "ann".into(), alias: None },
            serde_json::from_str::<Account>(STORED).expect("valid"),
        );
        world.at('a').connect(world.scope.clone(), ANN, name, account).await.expect("saved");
        world
    }

    fn at(&self, node: char) -> Arc<Accounts> {
        Accounts::new(
            self.cluster.node(node).clone(),
            ArcSwap::from_pointee(SealKeys::new(&[DEVELOPMENT_SECRET], "ringway")).into(),
        )
    }

    /// Returns whether the account has a token afterwards, or `None` for an outage.
    async fn renew(&self, node: char, answer: impl Future<Output = Result<(), VendorError>>) -> Option<bool> {
        let ask = |_, token| async {
            self.sent.borrow_mut().push(token);
            answer.await.map(|()| Tokens {
                access: "new".into(),
                refresh: Some("second".into()),
                lifetime: None,
            })
        };
        let renewed = Box::pin(self.at(node).renew_as_owner(&self.scope, ANN, None, ask)).await;
        Some(renewed.ok()?.is_some_and(|account| account.token.is_some()))
    }

    async fn edit(&self, change: impl FnOnce(&mut Grant)) {
        let change = |account: &mut Account| change(account.grant.as_mut().expect("a grant"));
        self.at('a').store.update(&AccountKey::new(&self.scope, ANN), change).await.expect("saved");
    }

    /// Stored times are Unix times, which the paused clock does not move.
    async fn end_backoff(&self) {
        self.edit(|grant| grant.setback.as_mut().expect("a setback").retry_ms = 0).await;
    }

    async fn describe(&self) -> (Condition, Option<String>) {
        let account = self.at('c').current(&self.scope, ANN).await.expect("readable").expect("an account");
        (account.condition(Some(&self.scope)), account.trouble())
    }

    async fn disconnect(&self, node: char) {
        self.at(node).disconnect(AccountKey::new(&self.scope, ANN), Actor::User).await.expect("saved");
    }
}

async fn grant() -> Result<(), VendorError> {
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn racing_nodes_share_one_refresh() {
    let world = World::new().await;
    let renewed =
        tokio::join!(world.renew('a', grant()), world.renew('b', grant()), world.renew('c', grant()));
    assert_eq!((renewed, world.sent.take()), ([Some(true); 3].into(), vec!["first".to_owned()]));
    assert_eq!(world.at('c').enrollment(&world.scope, ANN).await, Ok(Enrollment(7)));
}

#[tokio::test(start_paused = true)]
async fn a_token_that_dies_with_its_node_is_not_sent_again() {
    let mut world = World::new().await;
    assert!(
        tokio::time::timeout(Duration::from_secs(5), world.renew('a', std::future::pending())).await.is_err()
    );
    world.cluster.kill("a").await;
    assert_eq!(world.renew('b', grant()).await, Some(false));
    assert_eq!(world.sent.take(), ["first"]);
    assert_eq!(world.describe().await, (Condition::Lapsed, Some("a node was lost during a refresh".into())));
}

#[tokio::test(start_paused = true)]
async fn only_a_token_that_was_declined_is_sent_again() {
    let world = World::new().await;
    assert_eq!(world.renew('a', async { Err(Outcome::NotDone.because("down")) }).await, None);
    world.end_backoff().await;
    assert_eq!(world.renew('b', async { Err(Outcome::Unknown.because("silent")) }).await, Some(false));
    assert_eq!(world.renew('c', grant()).await, Some(false));
    assert_eq!(world.sent.take(), ["first"; 2]);
}

#[tokio::test(start_paused = true)]
async fn an_old_copy_revives_no_account() {
    let mut world = World::new().await;
    world.cluster.kill("c").await;
    world.disconnect('a').await;
    world.cluster.kill("ab").await;
    world.cluster.start("c");
    assert!(world.at('c').enrollment(&world.scope, ANN).await.is_err());
    world.cluster.wipe("ab");
    world.cluster.start("ab");
    assert_eq!(world.at('c').enrollment(&world.scope, ANN).await, Ok(Enrollment::UNCONNECTED));
    assert_eq!((world.renew('c', grant()).await, world.sent.take().len()), (Some(false), 0));
}

#[tokio::test(start_paused = true)]
async fn a_change_whose_announcement_is_lost_takes_effect_with_a_doubt() {
    let world = World::new().await;
    let (writer, reader) = (world.at('a'), world.at('c'));
    assert_eq!(reader.enrollment(&world.scope, ANN).await, Ok(Enrollment(7)));
    writer.disconnect(AccountKey::new(&world.scope, ANN), Actor::User).await.expect("saved");
    assert_eq!((writer.last_change().is_some(), reader.last_change()), (true, None));
    assert_eq!(reader.enrollment(&world.scope, ANN).await, Ok(Enrollment(7)));
    reader.doubt_all();
    assert_eq!(reader.enrollment(&world.scope, ANN).await, Ok(Enrollment::UNCONNECTED));
}

#[tokio::test(start_paused = true)]
async fn a_recheck_ends_the_streams_of_an_account_that_no_call_uses() {
    let world = World::new().await;
    let reader = world.at('c');
    let seen = reader.enrollment(&world.scope, ANN).await.expect("readable");
    tokio::spawn(reader.clone().run_rechecks());
    world.disconnect('a').await;
    reader.recheck_all();
    let changed =
        tokio::time::timeout(Duration::from_secs(60), reader.changed(world.scope.clone(), ANN, seen));
    assert_eq!(changed.await, Ok(Enrollment::UNCONNECTED));
}

#[tokio::test(start_paused = true)]
async fn a_recheck_repeats_following_a_change_that_a_call_has_read() {
    struct FailsOnce(AtomicU32);
    impl crate::Node for FailsOnce {
        fn follow<'a>(&'a self, _: &'a AccountKey) -> BoxFuture<'a, bool> {
            Box::pin(async { self.0.fetch_add(1, Relaxed) > 0 })
        }
        fn announce<'a>(&'a self, _: &'a AccountKey) -> BoxFuture<'a, bool> {
            unreachable!()
        }
        fn audit(&self, _: &proto::wire::StateLabel, _: crate::Change) {}
        fn report_lapse(&self, _: &proto::wire::StateLabel, _: &str) {}
        fn scope(&self, _: RouteId) -> Option<Arc<AccountScope>> {
            None
        }
        fn page_url(&self, _: RouteId, _: &ringway_http::headers::Headers) -> Option<String> {
            None
        }
        fn is_sessionless(&self, _: RouteId) -> bool {
            false
        }
    }

    let world = World::new().await;
    let (reader, node) = (world.at('c'), Arc::new(FailsOnce(0.into())));
    reader.set_node(Arc::<FailsOnce>::downgrade(&node));
    reader.enrollment(&world.scope, ANN).await.expect("readable");
    world.disconnect('a').await;
    reader.reread(&world.scope, ANN).await.expect("readable");
    reader.recheck_all();
    let _ = tokio::time::timeout(Duration::from_secs(60), reader.run_rechecks()).await;
    assert_eq!(node.0.load(Relaxed), 2);
}
