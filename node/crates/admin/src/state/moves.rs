//! `/v1/state-move`: `GET` lists the states that a move concerns, and `POST` moves one of them.

use super::{Admin, invalid, names};
use crate::orphans::orphan_check;
use crate::query::{has_flag, parameter};
use crate::respond::ok_response;
use hyper::Method;
use proto::wire::{StateId, StateLabel};
use ringway_auth::named::{is_principal_of, needs_prefix};
use ringway_config::{Route, ServedRoutes};
use ringway_http::response::Response;
use ringway_state::moving::{MoveExtent, Moved, move_state};
use ringway_state::names::{display_name, find_label};
use ringway_state::{Result, SHARED_CALLER};
use serde_json::{Value, json};
use std::sync::Arc;

struct Destination {
    served: Arc<ServedRoutes>,
    /// `ROUTE` or `ROUTE:CALLER`.
    name: String,
    /// Whether callers are matched by name alone, regardless of how they authenticated.
    is_by_name: bool,
}

pub(crate) async fn handle(admin: &Admin, method: &Method, query: &str) -> Result<Response> {
    let (Some(from), Some(name)) = (parameter(query, "from"), parameter(query, "to")) else {
        return Err(invalid("expected from=STATE&to=ROUTE or to=ROUTE:CALLER"));
    };
    let to =
        Destination { served: admin.backends.served_routes(), name, is_by_name: has_flag(query, "by_name") };
    let result = if method == Method::POST {
        move_one(admin, &from, &to, has_flag(query, "replace")).await?
    } else {
        plan(admin, &from, &to).await?
    };
    Ok(ok_response(&result))
}

async fn plan(admin: &Admin, from: &str, to: &Destination) -> Result<Value> {
    if let Some(coverage) = admin.offsite.as_ref().and_then(|offsite| offsite.coverage()) {
        coverage.wait_until_complete().await?;
    }
    let labels = names::list_labels(admin).await?;
    // A route with a `state_name` may also have orphans under its path.
    let state_name = names::with_state_name(to.served.configured(), from);
    let is_on_route =
        |label: &StateLabel| (label.route == from || label.route == state_name) && label.session.is_none();
    let mut sources: Vec<_> = labels.iter().filter(|(_, label)| is_on_route(label)).collect();
    if sources.is_empty() {
        let id = find_source(admin, &labels, from).await?;
        sources.extend(labels.iter().find(|(listed, _)| Some(*listed) == id));
    }
    if to.caller_route().is_none() {
        let target = names::id_of(&to.single_label()?)?;
        sources.retain(|(id, label)| label.route == from || *id != target);
        if sources.len() > 1 {
            return Err(invalid("several states can't move to one: name one as ROUTE:CALLER or by its id"));
        }
    }

    let mut moves = Vec::new();
    for (id, label) in sources {
        let mut row =
            json!({ "id": id.to_string(), "from": display_name(label), "to": null, "problem": null });
        match to.label_for(label) {
            Ok(target) if names::id_of(&target)? == *id => continue,
            Ok(target) => row["to"] = display_name(&target).into(),
            Err(problem) => row["problem"] = problem.to_string().into(),
        }
        moves.push(row);
    }
    Ok(json!({ "moves": moves }))
}

/// Prefers an orphaned state, because a caller's former and present state have the same name after a change of issuer.
async fn find_source(admin: &Admin, labels: &[(StateId, StateLabel)], name: &str) -> Result<Option<StateId>> {
    if !name.starts_with('/') {
        return Ok(Some(names::resolve(admin, name).await?.0));
    }
    let served = admin.backends.served_routes();
    let check = orphan_check(&served, &admin.states);
    let orphans = labels.iter().filter(|(_, label)| check.cause(label).is_some());
    let orphan = match names::find_named(orphans.clone(), name)? {
        None => names::find_named(orphans, &names::with_state_name(served.configured(), name))?,
        found => found,
    };
    match (orphan, names::label_for_name(&served, name)) {
        (Some(orphan), _) => Ok(Some(orphan)),
        (None, Ok(label)) => names::id_of(&label).map(Some),
        (None, Err(_)) => names::find_named(labels, name),
    }
}

async fn move_one(admin: &Admin, from: &str, to: &Destination, may_replace: bool) -> Result<Value> {
    let states = admin.states.clone();
    let from = from.parse().map_err(|()| invalid("from must be a state's id"))?;
    super::recover(&states, from).await?;
    let mut source = find_label(&states, from).await?;
    names::complete(admin, vec![&mut source]).await;
    let target = to.label_for(&source)?;
    let id = names::id_of(&target)?;

    super::recover(&states, id).await?;

    // The move continues if the operator disconnects.
    let offsite = admin.offsite.clone();
    let moving = ringway_runtime::spawn(async move {
        let run = |extent| Box::pin(move_state(&states, from, &target, may_replace, extent));
        let mut kept_ms = None;
        // Deleting the source deletes its backup too.
        if let Some(coverage) = offsite.as_ref().and_then(|offsite| offsite.coverage()) {
            coverage.wait_for_recorded_restore(from).await?;
            kept_ms = run(MoveExtent::CopyOnly).await?.kept_ms;
            let late = "the target has the data, but the source stays until the target is in the backup";
            coverage.wait_for_upload(id, late).await?;
        }
        let moved = run(MoveExtent::Complete).await?;
        tracing::info!(%from, state = %id, "an operator has moved a state");
        Result::Ok(Moved { kept_ms: kept_ms.or(moved.kept_ms), ..moved })
    });
    let Moved { kept_ms, is_history_cut } = moving.await.map_err(std::io::Error::other)??;
    Ok(json!({ "id": id.to_string(), "moved": true, "kept_ms": kept_ms, "history_cut": is_history_cut }))
}

impl Destination {
    /// Returns the route of a destination that has a state for each caller.
    fn caller_route(&self) -> Option<&Arc<Route>> {
        self.served
            .configured()
            .iter()
            .find(|route| route.is_named(&self.name) && route.has_states_of_callers())
    }

    /// Returns the label of a destination that is one state.
    fn single_label(&self) -> Result<StateLabel> {
        let is_named = |route: &Route| names::strip_route(route, &self.name).is_some();
        let mut routes = self.served.configured().to_vec();
        routes.retain(|route| is_named(route) && (route.has_states_of_callers() || route.has_shared_state()));
        if routes.is_empty() {
            return Err(invalid(
                r#"the target must be a configured route with state = "caller" or "shared""#,
            ));
        }
        names::label_for_name(&routes, &self.name)
    }

    /// Returns the label that the state `source` gets.
    fn label_for(&self, source: &StateLabel) -> Result<StateLabel> {
        let Some(caller) = source.caller.filter(|_| source.session.is_none()) else {
            return Err(invalid("a session's state can't be moved: export and import it"));
        };
        let routes = self.served.configured();
        let Some(route) = self.caller_route() else { return self.single_label() };
        let Some(auth) = &route.auth else { return self.single_label() };

        let same_caller = StateLabel { route: route.state_name().to_owned(), ..source.clone() };
        match source.whole_caller_name() {
            _ if caller == SHARED_CALLER => {
                Err(invalid("a shared state has no caller: move it to ROUTE:CALLER"))
            }
            Some(name) if is_principal_of(auth, name, caller) => Ok(same_caller),
            Some(_) if self.is_by_name && auth.jwt().is_some_and(|jwt| jwt.caller_claim.is_some()) => {
                Err(invalid(
                    "--by-name compares subjects, not aliases: move each state to ROUTE:token:SUBJECT, or, if the subjects \
                 are unchanged, remove caller_claim during the move",
                ))
            }
            Some(name) if self.is_by_name => {
                // An API key's principal depends only on its name, and would have matched above.
                let prefix = if needs_prefix(auth) { "token:" } else { "" };
                names::label_for_name(routes, &format!("{}:{prefix}{name}", self.name))
            }
            Some(_) => Err(invalid(
                "the target has another issuer or auth method: add --by-name if equal names mean the same caller",
            )),
            None if self.is_by_name => {
                Err(invalid("the caller's name is not known: move the state by its id to ROUTE:CALLER"))
            }
            None => Ok(same_caller),
        }
    }
}
