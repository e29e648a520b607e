//! Names the callers in the lists of sessions and states.

use super::Admin;
use data_encoding::HEXLOWER;
use proto::id::Principal;
use serde_json::{Value, json};

/// Adds `caller_name` where it is missing: the name of the row's `caller`, or null if no node knows it.
pub(super) async fn add_names(admin: &Admin, rows: &mut Value) {
    let Some(rows) = rows.as_array_mut() else { return };
    let callers: Vec<_> =
        rows.iter().filter(|row| row["caller_name"].is_null()).filter_map(caller_of).collect();
    admin.front.load().auth().remember_key_names();
    let names = admin.queries.query_names(&callers).await;
    for row in rows.iter_mut().filter(|row| row["caller_name"].is_null()) {
        row["caller_name"] = json!(caller_of(row).and_then(|caller| names.get(&caller)));
    }
}

fn caller_of(row: &Value) -> Option<Principal> {
    let bytes = HEXLOWER.decode(row["caller"].as_str()?.as_bytes()).ok()?;
    bytes.try_into().ok().map(Principal)
}
