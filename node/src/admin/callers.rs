//! Names the callers in the lists of sessions and states.

use super::Admin;
use data_encoding::HEXLOWER;
use proto::id::Principal;
use proto::wire::CallerName;
use serde_json::{Value, json};

/// Sets `caller_name` to the name of the row's `caller`, or to null if no node knows it. If that name is an alias,
/// `caller_subject` has the token's subject.
pub(super) async fn add_names(admin: &Admin, rows: &mut Value) {
    let Some(rows) = rows.as_array_mut() else { return };
    let has_aliases = admin.queries.has_aliases();
    let needs_lookup = |row: &Value| row["caller_name"].is_null() || has_aliases;
    let callers: Vec<_> = rows.iter().filter(|row| needs_lookup(row)).filter_map(caller_of).collect();
    admin.front.load().auth().remember_key_names();
    let names = admin.queries.query_names(&callers).await;
    for row in rows.iter_mut().filter(|row| needs_lookup(row)) {
        match caller_of(row).and_then(|caller| names.get(&caller)) {
            Some(CallerName { name, alias: Some(alias) }) => {
                row["caller_name"] = json!(alias.text);
                row["caller_subject"] = json!(name);
            }
            known if row["caller_name"].is_null() => {
                row["caller_name"] = json!(known.map(|known| &known.name))
            }
            _ => {}
        }
    }
}

fn caller_of(row: &Value) -> Option<Principal> {
    let bytes = HEXLOWER.decode(row["caller"].as_str()?.as_bytes()).ok()?;
    bytes.try_into().ok().map(Principal)
}
