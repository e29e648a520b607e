//! `/v1/backup`: lists, verifies, restores and deletes the states in the backup (docs/backup.md).

use super::Admin;
use super::query::QueryError;
use super::respond::{error_response, json_response, text_response};
use super::state::names;
use bytes::Bytes;
use futures_util::TryStreamExt;
use hyper::{Method, StatusCode};
use proto::wire::StateId;
use ringway_backup::{BackupError, ListedGeneration, Repository, Selection};
use ringway_http::body::channel_body;
use ringway_http::response::Response;
use ringway_runtime::boxed;
use ringway_state::offsite::{self, Download, DownloadedVersion};
use ringway_state::operations::Undo;
use ringway_state::{SHARED_CALLER, States};
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::mpsc;

#[derive(Default)]
struct BackupQuery {
    at_s: Option<u64>,
    generation: Option<usize>,
    overwrites: bool,
    verifies: bool,
}

/// Serves the state `name`, which is percent-encoded, or the list if `name` is empty.
pub(super) async fn handle(admin: &Admin, method: &Method, name: &str, query: &str) -> Response {
    let Some(repository) = &admin.offsite.repository else {
        return error_response(StatusCode::NOT_FOUND, "this node's configuration has no [backup]");
    };
    let query = match parse_query(query) {
        Ok(query) => query,
        Err(error) => return error_response(StatusCode::BAD_REQUEST, &error.to_string()),
    };

    boxed(execute(admin, repository, method, name, query)).await.unwrap_or_else(|error| {
        let status = match error.downcast_ref() {
            Some(BackupError::NoSuchState) => StatusCode::NOT_FOUND,
            Some(BackupError::InUse | BackupError::ReadOnly | BackupError::Conflict) => StatusCode::CONFLICT,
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
            "at_s" => parsed.at_s = Some(value.parse().map_err(not_a_number("at_s"))?),
            "generation" => parsed.generation = Some(value.parse().map_err(not_a_number("generation"))?),
            "overwrite" => parsed.overwrites = value == "1",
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
    repository: &Arc<Repository>,
    method: &Method,
    name: &str,
    query: BackupQuery,
) -> anyhow::Result<Response> {
    if name.is_empty() {
        let mut listing = repository.list().await?;
        if query.verifies
            && let Some(coverage) = admin.offsite.coverage(admin.backends.states())
        {
            coverage.compare(&mut listing).await;
        }
        return Ok(json_response(StatusCode::OK, &json!(listing)));
    }
    let id = resolve(admin, repository, &names::decode(name)).await?;
    repository.check().await?;

    let states = admin.backends.states();
    let body = match *method {
        Method::POST => return Ok(start_restore(repository.clone(), states.clone(), id, query)),
        Method::DELETE => {
            let generation =
                query.generation.ok_or_else(|| anyhow::anyhow!("expected ?generation=NUMBER"))?;
            let present = offsite::newest_head(states, id).await?;
            repository.delete_generation(id, generation, present.as_ref()).await?;
            tracing::info!(state = %id, generation, "an operator has deleted a generation of the backup");
            json!({ "id": id.to_string(), "deleted": true })
        }
        _ if query.verifies => json!(repository.verify(id).await?),
        _ => json!(repository.list_state(id).await?),
    };
    Ok(json_response(StatusCode::OK, &body))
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
    let rows =
        repository.list().await?.states.into_iter().filter(|row| row.caller.is_some() && is_named(row));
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
fn start_restore(
    repository: Arc<Repository>,
    states: Arc<States>,
    id: StateId,
    query: BackupQuery,
) -> Response {
    let (lines, body) = mpsc::channel(16);
    ringway_runtime::spawn(async move {
        let outcome = match repository.select(id, query.generation, query.at_s).await {
            Ok(selection) => {
                boxed(restore(&repository, &states, id, &selection, query.overwrites, &lines)).await
            }
            Err(BackupError::NoSnapshot) => Ok(json!({ "outcome": "no_snapshot" })),
            Err(error) => Err(error.into()),
        };
        let outcome =
            outcome.unwrap_or_else(|error| json!({ "outcome": "failed", "error": error.to_string() }));
        let _ = lines.send(format!("{outcome}\n").into()).await;
    });
    text_response(StatusCode::OK, "application/x-ndjson", "").map(|_| channel_body(body))
}

async fn restore(
    repository: &Repository,
    states: &States,
    id: StateId,
    selection: &Selection,
    overwrites: bool,
    progress: &mpsc::Sender<Bytes>,
) -> anyhow::Result<Value> {
    let is_kept = |head: &_| !overwrites && selection.is_continued_by(head);
    // This early check only avoids a needless download. `Download::restore` checks again, and can replace a damaged
    // state.
    if matches!(offsite::newest_head(states, id).await, Ok(Some(head)) if is_kept(&head)) {
        return Ok(json!({ "outcome": "present" }));
    }

    let download = Download::new(states, id).await?;
    let mut batches = repository.download(selection).await?;
    while let Some(chunks) = batches.try_next().await? {
        let len: usize = chunks.iter().map(Vec::len).sum();
        download.add(chunks).await?;
        progress.send(format!("{}\n", json!({ "downloaded": len })).into()).await?;
    }

    let len = selection.len();
    let version = DownloadedVersion { label: &selection.label, root: selection.root(), len };
    let mark = |after| selection.restore_mark(after);
    let Some(Undo { kept_ms, not_kept }) = download.restore(states, version, is_kept, mark).await? else {
        return Ok(json!({ "outcome": "present" }));
    };
    tracing::info!(state = %id, "an operator has restored a state from the backup");
    Ok(
        json!({ "outcome": "restored", "bytes": len, "time_s": selection.time_s(), "kept_ms": kept_ms, "not_kept": not_kept }),
    )
}
