//! What a user has at this node.

use crate::Admin;
use proto::id::Principal;
use proto::wire::StateLabel;
use ringway_admin_api::{Belonging, User};
use ringway_state::names::known_labels;
use std::collections::BTreeSet;
use std::path::Path;

/// Returns the callers that this node knows by a name or an alias.
pub(crate) fn callers_named(admin: &Admin, name: &str) -> BTreeSet<Principal> {
    let is_named = |label: &StateLabel| {
        label.caller_name.as_deref() == Some(name)
            || label.caller_alias.as_ref().is_some_and(|alias| alias.text.eq_ignore_ascii_case(name))
    };
    let of_states = [known_labels, ringway_state::accounts::known_labels]
        .into_iter()
        .flat_map(|list| list(&admin.states))
        .filter(is_named)
        .filter_map(|label| label.caller);
    let blocked = admin.blocks.list().into_iter().filter(|block| block.name.as_deref() == Some(name));
    of_states.chain(admin.callers.names.named(name)).chain(blocked.map(|block| block.caller)).collect()
}

/// Returns the caller's servers, homes and keys, or `None` if the homes can't be listed.
pub(crate) async fn belongings(admin: &Admin, caller: Principal) -> Option<User> {
    let places = admin.places.clone();
    let homes = tokio::task::spawn_blocking(move || places.homes_of(caller)).await.ok()?.ok()?;
    let node = Some(admin.cluster.name().to_string());
    let file = |path: &Path| Belonging {
        id: path.display().to_string(),
        node: node.clone(),
        ..Belonging::default()
    };

    let servers = admin.host.children.usage().into_iter().filter(|server| server.caller == Some(caller));
    let servers = servers.map(|it| Belonging {
        id: it.name,
        node: node.clone(),
        route: Some(it.route),
        bytes: Some(it.memory),
    });
    let front = admin.front.load();
    let keys = front.routes().configured().iter().filter_map(|route| front.auth().api_keys(route));
    let key_files: BTreeSet<_> =
        keys.filter(|keys| keys.find(caller).is_some()).map(|keys| keys.file()).collect();
    Some(User {
        servers: servers.collect(),
        homes: homes.iter().map(|path| file(path)).collect(),
        keys: key_files.into_iter().map(file).collect(),
        ..User::default()
    })
}

/// A home that can't be deleted stays in the caller's [`belongings`].
pub(crate) async fn delete_homes(admin: &Admin, caller: Principal) {
    let places = admin.places.clone();
    let delete = move || {
        places.homes_of(caller).into_iter().flatten().for_each(|home| ringway_state::remove_tree(&home))
    };
    let _ = tokio::task::spawn_blocking(delete).await;
    admin.list_cache.doubt_resources(); // they may name what was in the homes and states
}
