//! Pins how 0.6.0 and 0.7.0 store an account. After a change, every user would have to connect again.

use super::{ANN, STORED, World};
use crate::Enrollment;
use crate::account::Account;
use crate::session_id::MarkedId;
use proto::wire::StateLabel;
use ringway_state::accounts::AccountLock;
use serde_json::{Value, json};

/// [`STORED`], sealed for [`ANN`] at `/wiki` with the development secret.
const SEALED: &str = include_str!("released_0_6_0.txt");
/// An account with the fields that 0.7.0 added: a failed refresh, the operator's files and pending revocations.
const STORED_0_7: &str = include_str!("released_0_7_0.json");

#[test]
fn account_keeps_its_fields() {
    for stored in [STORED, STORED_0_7] {
        let account: Account = serde_json::from_str(stored).expect("valid");
        assert_eq!(json!(account), serde_json::from_str::<Value>(stored).expect("JSON"));
    }
}

#[tokio::test(start_paused = true)]
async fn sealed_account_opens() {
    let world = World::new().await;
    world.disconnect('a').await;
    let lock = AccountLock::acquire(world.cluster.node('a'), "/wiki", ANN).await.expect("a lock");
    lock.save(SEALED.trim().to_owned()).await.expect("saved");
    drop(lock);
    assert_eq!(world.at('b').enrollment(&world.scope, ANN).await, Ok(Enrollment(7)));
}

#[test]
fn account_keeps_its_state_id() {
    let label = StateLabel::of_account("/wiki", ANN);
    assert_eq!(
        ringway_state::caller_state_id(&label.route, ANN).to_string(),
        "8d685e89c4dc21bb86c662d043e210f8"
    );
}

#[test]
fn session_ids_keep_their_mark() {
    let id = MarkedId::parse(b"ringway-unconnected~account~1f~2025-06-18").expect("a mark");
    assert_eq!((id.is_stand_in(), id.enrollment, id.revision), (true, Enrollment(31), "2025-06-18"));
}
