//! Names the callers in lists.

use super::Admin;
use proto::id::Principal;
use proto::wire::CallerName;
use serde_json::{Value, json};
use std::collections::HashMap;

/// Sets `caller_name` to the name of the row's `caller`, or to null if no node knows it. If that name is an alias,
/// `caller_subject` has the token's subject.
pub(super) async fn add_names(admin: &Admin, rows: &mut Value) {
    if let Some(rows) = rows.as_array_mut() {
        add_names_to(admin, rows).await;
    }
}

pub(super) async fn add_names_to(admin: &Admin, rows: &mut [Value]) {
    let has_aliases = admin.callers.has_aliases();
    let needs_lookup = |row: &Value| row["caller_name"].is_null() || has_aliases;
    let callers: Vec<_> = rows.iter().filter(|row| needs_lookup(row)).filter_map(caller_of).collect();
    let names = find_names(admin, &callers).await;
    for row in rows.iter_mut().filter(|row| needs_lookup(row)) {
        match caller_of(row).and_then(|caller| names.get(&caller)).map(name_and_subject) {
            Some((alias, Some(subject))) => {
                row["caller_name"] = json!(alias);
                row["caller_subject"] = json!(subject);
            }
            known if row["caller_name"].is_null() => row["caller_name"] = json!(known.map(|(name, _)| name)),
            _ => {}
        }
    }
}

/// Returns the name to show, and the token's subject if that name is an alias.
pub(super) fn name_and_subject(CallerName { name, alias }: &CallerName) -> (&str, Option<&str>) {
    match alias {
        Some(alias) => (&alias.text, Some(name)),
        None => (name, None),
    }
}

/// Replaces each hash with its caller's name, if some node knows that.
pub(super) async fn replace_hashes(admin: &Admin, hashes: Vec<&mut String>) {
    let callers: Vec<_> = hashes.iter().filter_map(|hash| parse_hash(hash)).collect();
    if !callers.is_empty() {
        find_names(admin, &callers).await;
    }
    for hash in hashes {
        if let Some(name) = parse_hash(hash).and_then(|caller| admin.callers.names.shown_name(caller)) {
            *hash = name;
        }
    }
}

pub(super) async fn find_names(admin: &Admin, callers: &[Principal]) -> HashMap<Principal, CallerName> {
    admin.front.load().auth().remember_key_names();
    admin.callers.query_names(callers).await
}

pub(super) fn parse_hash(hash: &str) -> Option<Principal> {
    hash.parse().ok()
}

fn caller_of(row: &Value) -> Option<Principal> {
    parse_hash(row["caller"].as_str()?)
}
