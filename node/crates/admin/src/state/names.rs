//! Resolves the names by which operators refer to states.

use super::{Admin, invalid};
use proto::id::Nonce;
use proto::wire::{StateContent, StateId, StateLabel};
use ringway_auth::named::{needs_prefix, principal_for_name};
use ringway_config::{Auth, Route};
use ringway_state::listing::Listing;
use ringway_state::names::{display_name, live_label};
use ringway_state::{Result, SHARED_CALLER, StateError, caller_state_id};
use std::sync::Arc;

pub(crate) fn decode(encoded: &str) -> String {
    let query = format!("name={}", encoded.replace('+', "%2B").replace('&', "%26"));
    form_urlencoded::parse(query.as_bytes()).map(|(_, name)| name.trim().to_owned()).collect()
}

pub(super) fn id_of(label: &StateLabel) -> Result<StateId> {
    Ok(caller_state_id(&label.route, label.caller.ok_or(StateError::NotFound)?))
}

/// Resolves a state id, a session id, `ROUTE:CALLER`, or the route of a shared state. Also returns the label with which
/// the state would be created.
pub(crate) async fn resolve(admin: &Admin, name: &str) -> Result<(StateId, Option<StateLabel>)> {
    look_up(admin, name).await?
}

/// Like [`resolve`]. The inner error means that `name` begins with `/`, and no configured route or stored state matches.
pub(crate) async fn look_up(admin: &Admin, name: &str) -> Result<Result<(StateId, Option<StateLabel>)>> {
    let served = admin.backends.served_routes();
    if let Ok(id) = name.parse() {
        return Ok(Ok((id, None)));
    }
    if let Some(nonce) = Nonce::from_session_id(name) {
        let (own, label) = admin.states.find(nonce).await?.ok_or(StateError::NotFound)?;
        // A session's label has the route's path.
        let route = served.iter().find(|route| route.path == label.route);
        let state_name = route.map_or(label.route.as_str(), |route| route.state_name());
        let is_shared = route.is_some_and(|route| route.has_shared_state());
        let caller = if is_shared { Some(SHARED_CALLER) } else { label.caller };
        let caller = caller.filter(|_| label.content == StateContent::RecordOnly);
        return Ok(Ok((caller.map_or(own, |caller| caller_state_id(state_name, caller)), None)));
    }

    match label_for_name(&served, name) {
        Ok(label) => Ok(Ok((id_of(&label)?, Some(label)))),
        // The state's route may be gone, or the caller's name may be an alias.
        Err(error) if name.starts_with('/') => {
            let labels = list_labels(admin).await?;
            let found = match find_named(&labels, name)? {
                None => find_named(&labels, &with_state_name(served.configured(), name))?,
                found => found,
            };
            Ok(found.map(|id| (id, None)).ok_or(error))
        }
        Err(error) => Err(error),
    }
}

/// Returns the label that `routes` give to `ROUTE:CALLER`, or to the route of a shared state. `ROUTE` is a path or a
/// state name.
pub(super) fn label_for_name(routes: &[Arc<Route>], name: &str) -> Result<StateLabel> {
    if let Some(route) = routes.iter().find(|route| route.is_named(name) && route.has_shared_state()) {
        return Ok(StateLabel {
            route: route.state_name().to_owned(),
            caller: Some(SHARED_CALLER),
            ..StateLabel::default()
        });
    }

    let found = routes
        .iter()
        .filter(|route| route.saves_homes() || (route.keeps_state() && !route.has_shared_state()))
        .find_map(|route| {
            let caller = strip_route(route, name)?.strip_prefix(':').filter(|caller| !caller.is_empty())?;
            Some((route, route.auth.as_ref()?, caller))
        });
    let (route, auth, caller) = found.ok_or_else(|| {
        invalid("expected a state's id, a session's id, ROUTE:CALLER of a route with state and auth, or the ROUTE of a shared state")
    })?;
    let principal = principal_for_name(auth, caller).ok_or_else(|| {
        invalid(match **auth {
            Auth::ApiKeys(..) => {
                "the route takes API keys and tokens: write ROUTE:key:NAME or ROUTE:token:SUBJECT"
            }
            Auth::Jwt(_) | Auth::Header(_) => {
                "with caller_claim, only a listed state has a bare name: write ROUTE:token:SUBJECT"
            }
        })
    })?;

    let mut label =
        StateLabel { route: route.state_name().to_owned(), caller: Some(principal), ..StateLabel::default() };
    label.set_caller_name(
        caller.split_once(':').filter(|_| needs_prefix(auth)).map_or(caller, |(_, name)| name),
    );
    Ok(label)
}

/// Returns `:CALLER` or an empty text, if the `ROUTE` of `name` is the path or the state name of `route`.
pub(super) fn strip_route<'a>(route: &Route, name: &'a str) -> Option<&'a str> {
    let mut rests = route.names().into_iter().filter_map(|prefix| name.strip_prefix(prefix));
    rests.find(|rest| rest.is_empty() || rest.starts_with(':'))
}

/// Replaces a route's path in `ROUTE` or `ROUTE:CALLER` with the route's state name.
pub(super) fn with_state_name(routes: &[Arc<Route>], name: &str) -> String {
    let mut renamed = routes.iter().filter(|route| route.state_name() != route.path);
    let replaced = renamed.find_map(|route| Some([route.state_name(), strip_route(route, name)?].concat()));
    replaced.unwrap_or_else(|| name.to_owned())
}

/// Returns the only state with this name, not counting sessions' states.
pub(super) fn find_named<'a>(
    labels: impl IntoIterator<Item = &'a (StateId, StateLabel)>,
    name: &str,
) -> Result<Option<StateId>> {
    let has_name = |label: &StateLabel| {
        display_name(label) == name
            || label.caller_name.as_ref().is_some_and(|caller| format!("{}:{caller}", label.route) == name)
    };
    let mut named = labels.into_iter().filter(|(_, label)| label.session.is_none() && has_name(label));
    match (named.next(), named.next()) {
        (found, None) => Ok(found.map(|(id, _)| *id)),
        (_, Some(_)) => Err(invalid("several states have this name: use an id from `ringway state`")),
    }
}

/// Returns the labels of all states. Fails if the list may be incomplete.
pub(super) async fn list_labels(admin: &Admin) -> Result<Vec<(StateId, StateLabel)>> {
    let mut listing = Listing::new(&admin.states);
    let mut labels = Vec::new();
    while let Some(page) = listing.next_page().await {
        labels.extend(
            page.iter().filter_map(|(id, survey)| Some((*id, live_label(survey.newest()?)?.clone()))),
        );
    }

    let missing = listing.unread_nodes();
    if !missing.is_empty() {
        return Err(StateError::AwaitingNodes(missing.into_iter().collect()));
    }
    if let Some(reason) = listing.problem() {
        return Err(reason);
    }

    complete(admin, labels.iter_mut().map(|(_, label)| label).collect()).await;
    Ok(labels)
}

/// Adds the names that running nodes know to labels that were saved without one, and updates aliases.
pub(super) async fn complete(admin: &Admin, mut labels: Vec<&mut StateLabel>) {
    let has_aliases = admin.callers.has_aliases();
    labels
        .retain(|label| (label.caller_name.is_none() || has_aliases) && label.caller != Some(SHARED_CALLER));
    let callers: Vec<_> = labels.iter().filter_map(|label| label.caller).collect();
    if callers.is_empty() {
        return;
    }
    let names = crate::callers::find_names(admin, &callers).await;
    for label in labels {
        if let Some(known) = label.caller.and_then(|caller| names.get(&caller)) {
            label.update_names(known.clone());
        }
    }
}
