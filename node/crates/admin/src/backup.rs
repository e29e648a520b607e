//! `/v1/backup`: lists, verifies, restores and deletes the states in the backup (docs/backup.md).

use super::Admin;
use super::query::QueryError;
use super::respond::{error_response, ok_response, text_response};
use super::state::names;
use hyper::{Method, StatusCode};
use proto::wire::StateId;
use ringway_backup::{BackupError, ListedGeneration, Repository};
use ringway_cluster::seconds_since_epoch;
use ringway_http::body::channel_body;
use ringway_http::response::Response;
use ringway_offsite::{Offsite, RestoreOutcome, RestoreRequest, TakeOverError};
use ringway_runtime::boxed;
use ringway_state::operations::Undo;
use ringway_state::{SHARED_CALLER, offsite};
use serde_json::json;
use std::sync::Arc;
use tokio::sync::mpsc;

#[derive(Default)]
struct BackupQuery {
    restore: RestoreRequest,
    verifies: bool,
}

/// Serves the state `name`, which is percent-encoded, or the list if `name` is empty.
pub(super) async fn handle(admin: &Admin, method: &Method, name: &str, query: &str) -> Response {
    respond(admin, |offsite| async move { execute(admin, offsite, method, name, parse_query(query)?).await })
        .await
}

/// Reports whether this cluster writes the backup. `POST` makes it the writer first.
pub(super) async fn handle_role(admin: &Admin, method: &Method) -> Response {
    respond(admin, |offsite| async move {
        if *method == Method::POST {
            match offsite.take_over().await {
                Ok(()) => {}
                Err(TakeOverError::Refused(error)) => return Err(error.into()),
                Err(error @ TakeOverError::Outdated(_)) => {
                    return Ok(error_response(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()));
                }
            }
        }
        Ok(ok_response(&json!({ "role": offsite.election.role() })))
    })
    .await
}

async fn respond<'a, F>(admin: &'a Admin, handling: impl FnOnce(&'a Arc<Offsite>) -> F) -> Response
where
    F: Future<Output = anyhow::Result<Response>> + Send,
{
    let Some(offsite) = &admin.offsite else {
        return error_response(StatusCode::NOT_FOUND, "this node's configuration has no [backup]");
    };
    boxed(handling(offsite)).await.unwrap_or_else(|error| {
        let status = match error.downcast_ref() {
            Some(BackupError::NoSuchState) => StatusCode::NOT_FOUND,
            Some(
                BackupError::InUse | BackupError::ReadOnly | BackupError::NotWriter | BackupError::Conflict,
            ) => StatusCode::CONFLICT,
            Some(_) => StatusCode::BAD_GATEWAY,
            None => StatusCode::BAD_REQUEST,
        };
        error_response(status, &error.to_string())
    })
}

fn parse_query(query: &str) -> Result<BackupQuery, QueryError> {
    let not_a_number = |key| move |_| QueryError::InvalidValue { key, expected: "a whole number" };
    let mut parsed = BackupQuery::default();
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        match &*key {
            "at_s" => parsed.restore.at_s = Some(value.parse().map_err(not_a_number("at_s"))?),
            "generation" => {
                parsed.restore.generation = Some(value.parse().map_err(not_a_number("generation"))?)
            }
            "overwrite" => parsed.restore.overwrites = value == "1",
            "verify" => parsed.verifies = value == "1",
            _ => {
                return Err(QueryError::UnknownKey {
                    key: key.into(),
                    known: "at_s, generation, overwrite, verify",
                });
            }
        }
    }
    Ok(parsed)
}

async fn execute(
    admin: &Admin,
    offsite: &Arc<Offsite>,
    method: &Method,
    name: &str,
    query: BackupQuery,
) -> anyhow::Result<Response> {
    let Offsite { repository, election, .. } = &**offsite;
    if name.is_empty() {
        return Ok(ok_response(&json!(offsite.list(query.verifies).await?)));
    }
    let id = resolve(admin, repository, &names::decode(name)).await?;
    repository.open().await?;

    let body = match *method {
        Method::POST => return Ok(start_restore(offsite.clone(), id, query.restore)),
        Method::DELETE => {
            let generation =
                query.restore.generation.ok_or_else(|| anyhow::anyhow!("expected ?generation=NUMBER"))?;
            let present = offsite::newest_head(&admin.states, id).await?;
            repository.delete_generation(election, id, generation, present.as_ref()).await?;
            tracing::info!(state = %id, generation, "an operator has deleted a generation of the backup");
            json!({ "id": id.to_string(), "deleted": true })
        }
        _ if query.verifies => json!(offsite.verify(id).await?),
        _ => json!(repository.list_state(id).await?),
    };
    Ok(ok_response(&body))
}

/// Resolves a state's name. Only the backup may know a state whose route is not configured.
async fn resolve(admin: &Admin, repository: &Repository, name: &str) -> anyhow::Result<StateId> {
    let error = match names::look_up(admin, name).await? {
        Ok((id, _)) => return Ok(id),
        Err(error) => error,
    };

    let is_named = |row: &ListedGeneration| match &row.caller_name {
        Some(caller) => name.strip_prefix(&row.route).and_then(|rest| rest.strip_prefix(':')) == Some(caller),
        None => name == row.route && row.caller == Some(SHARED_CALLER.to_string()),
    };
    let rows = repository
        .list(seconds_since_epoch().into())
        .await?
        .states
        .into_iter()
        .filter(|row| row.caller.is_some() && is_named(row));
    let mut ids: Vec<_> = rows.filter_map(|row| row.id.parse().ok()).collect();
    ids.dedup();
    match ids[..] {
        [] => Err(error.into()),
        [id] => Ok(id),
        _ => anyhow::bail!("several states have this name: use an id from `ringway backup`"),
    }
}

/// Responds with lines of progress, and a last line with the outcome. The restore has a task of its own, so that a
/// client's disconnection can't cancel a save.
fn start_restore(offsite: Arc<Offsite>, id: StateId, request: RestoreRequest) -> Response {
    let (lines, body) = mpsc::channel(16);
    ringway_runtime::spawn(async move {
        let on_progress = |len| drop(lines.try_send(format!("{}\n", json!({ "downloaded": len })).into()));
        let outcome = match offsite.restore(id, request, on_progress).await {
            Ok(RestoreOutcome::Restored { len, time_s, undo: Undo { kept_ms, not_kept }, fallback }) => {
                let fallback = fallback.map(|damage| damage.to_string());
                json!({ "outcome": "restored", "bytes": len, "time_s": time_s, "kept_ms": kept_ms, "not_kept": not_kept, "fallback": fallback })
            }
            Ok(RestoreOutcome::Present) => json!({ "outcome": "present" }),
            Ok(RestoreOutcome::NoSnapshot) => json!({ "outcome": "no_snapshot" }),
            Err(error) => json!({ "outcome": "failed", "error": error.to_string() }),
        };
        let _ = lines.send(format!("{outcome}\n").into()).await;
    });
    text_response(StatusCode::OK, "application/x-ndjson", "").map(|_| channel_body(body))
}
