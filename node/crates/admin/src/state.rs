//! `/v1/state`: lists, exports, imports and deletes the saved state of stdio servers.

pub(super) mod deletion;
pub(super) mod history;
pub(super) mod moves;
pub(super) mod names;

use super::Admin;
use super::query::has_flag;
use super::respond::{error_response, ok_response, text_response};
use crate::orphans::{is_of_other_project, orphan_check};
use crate::timers::IMPORT_DISCARD_TIMEOUT;
use http_body_util::BodyExt;
use hyper::{Method, StatusCode};
use proto::id::Nonce;
use proto::wire::{StateContent, StateHead, StateId, StateLabel};
use ringway_admin_api::State;
use ringway_cluster::seconds_since_epoch;
use ringway_http::file_body::{ChunkReader, written_body};
use ringway_http::request::IncomingBody;
use ringway_http::response::Response;
use ringway_state::decide::survey::{StartingPoint, StateSurvey};
use ringway_state::listing::Listing;
use ringway_state::names::{display_name, live_label};
use ringway_state::operations::{Export, Replaced};
use ringway_state::orphans::OrphanCheck;
use ringway_state::recovery::{self, Occasion};
use ringway_state::{Result, SHARED_CALLER, StateError, States, operations};
use serde_json::{Value, json};
use std::io;

pub(super) async fn list_states(admin: &Admin, short_id: impl Fn(Nonce) -> String) -> Value {
    let served = admin.backends.served_routes();
    let orphans = orphan_check(&served, &admin.states);
    let mut listing = Listing::new(&admin.states);
    let mut rows = Vec::new();
    let mut labels = Vec::new();
    while let Some(page) = listing.next_page().await {
        rows.extend(
            page.iter().filter_map(|(id, survey)| state_json(admin, &orphans, *id, survey, &short_id)),
        );
        labels.extend(page.values().filter_map(|survey| live_label(survey.newest()?).cloned()));
    }

    labels.retain(|label| !is_of_other_project(&admin.states, label));
    let problem = listing.problem().map(|problem| problem.to_string());
    let warnings = orphans.warnings(&labels);
    let mut list = json!({ "states": [], "warnings": warnings, "unreachable": listing.missing_nodes(), "problem": problem });
    list["states"] = rows.into(); // the macro would copy them
    list
}

fn state_json(
    admin: &Admin,
    orphans: &OrphanCheck<'_>,
    id: StateId,
    survey: &StateSurvey,
    short_id: impl Fn(Nonce) -> String,
) -> Option<Value> {
    let owner = survey.owner();
    let problem = match admin.states.decide(survey, None) {
        StartingPoint::WaitFor(nodes) if owner.is_none() => {
            Some(StateError::AwaitingNodes(nodes).to_string())
        }
        StartingPoint::Damaged => {
            return Some(
                json!({ "id": id.to_string(), "copies": [], "problem": StateError::Damaged.to_string() }),
            );
        }
        StartingPoint::WaitFor(_) | StartingPoint::From { .. } => None,
    };

    let head = survey
        .newest()
        .filter(|head| head.root.is_some() && head.label.content != StateContent::RecordOnly)?;
    let is_same = |own: &StateHead| own.root == head.root;
    let confirmed = survey.reports.iter().filter(|report| {
        report.stored.has_data && (report.is_current || report.stored.head.as_ref().is_some_and(is_same))
    });
    let mut copies: Vec<_> = confirmed.map(|report| report.node.to_string()).collect();
    copies.sort();
    let is_shared = head.label.caller == Some(SHARED_CALLER);
    let caller_name = if is_shared { Some("shared") } else { head.label.readable_caller_name() };
    let orphaned = orphans.cause(&head.label);
    let orphaned = orphaned.filter(|_| !is_of_other_project(&admin.states, &head.label));
    Some(json!(State {
        id: id.to_string(),
        route: Some(head.label.route.clone()),
        caller: head.label.caller.map(|caller| caller.to_string()),
        caller_name: caller_name.map(str::to_owned),
        caller_subject: head.label.caller_alias.as_ref().and(head.label.caller_name.as_ref()).cloned(),
        shared: is_shared,
        orphaned: orphaned.map(|cause| cause.explain(&head.label.route)),
        session: head.label.session.map(|(nonce, _)| short_id(nonce)),
        bytes: head.len,
        saved_s_ago: Some(u64::from(seconds_since_epoch()).saturating_sub(head.saved_s)),
        unsaved_s: Some(owner.map_or(0, |owner| owner.unsaved_ms / 1_000)),
        owner: owner.map(|owner| owner.node.to_string()),
        copies,
        problem,
    }))
}

/// Exports, imports or deletes the state `name`, which is percent-encoded.
pub(super) async fn handle(
    admin: &Admin,
    method: &Method,
    name: &str,
    query: &str,
    mut body: IncomingBody,
) -> Response {
    let response = respond(execute(admin, method, name, query, &mut body)).await;
    let discarding = async { while let Some(Ok(_)) = body.frame().await {} };
    let _ = tokio::time::timeout(IMPORT_DISCARD_TIMEOUT, discarding).await;
    response
}

pub(super) fn failure_response(failure: &StateError) -> Response {
    let status = match failure {
        StateError::NotFound
        | StateError::SessionDeleted
        | StateError::NoVersion
        | StateError::NoSuchFile => StatusCode::NOT_FOUND,
        StateError::TargetHasData => StatusCode::CONFLICT,
        StateError::NoRoomForHistory => StatusCode::INSUFFICIENT_STORAGE,
        StateError::TooLarge(_) | StateError::NodeFull => StatusCode::PAYLOAD_TOO_LARGE,
        StateError::Io(error) if error.kind() == io::ErrorKind::InvalidData => StatusCode::BAD_REQUEST,
        StateError::OwnedBy(_)
        | StateError::AwaitingNodes(_)
        | StateError::MissingSeeds
        | StateError::UnknownTo(_)
        | StateError::NoLease
        | StateError::Fenced
        | StateError::DiskDown
        | StateError::MayBeOld(_)
        | StateError::Backup(_)
        | StateError::Stalled(_)
        | StateError::Unconfirmed(_) => StatusCode::SERVICE_UNAVAILABLE,
        StateError::Io(_) if failure.is_disk_full() => StatusCode::INSUFFICIENT_STORAGE,
        StateError::Damaged | StateError::HistoryDamaged | StateError::FolderGone | StateError::Io(_) => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    };
    if let StateError::Unconfirmed(_) | StateError::Stalled(_) = failure {
        return error_response(
            status,
            &format!("the change is made on this node, but {failure}; the node keeps trying"),
        );
    }
    error_response(status, &failure.to_string())
}

/// Boxes a handler, and turns its failure into a response.
pub(super) fn respond(handling: impl Future<Output = Result<Response>>) -> impl Future<Output = Response> {
    let handling = Box::pin(handling);
    async { handling.await.unwrap_or_else(|failure| failure_response(&failure)) }
}

fn invalid(why: &str) -> StateError {
    io::Error::new(io::ErrorKind::InvalidData, why).into()
}

async fn execute(
    admin: &Admin,
    method: &Method,
    name: &str,
    query: &str,
    body: &mut IncomingBody,
) -> Result<Response> {
    let states = &admin.states;
    let (id, label) = names::resolve(admin, &names::decode(name)).await?;
    if *method != Method::DELETE && !has_flag(query, "force") {
        recover(states, id).await?;
    }
    let (done, mut result) = match *method {
        Method::DELETE => {
            let backup = deletion::delete(admin, id, has_flag(query, "keep_backup")).await?;
            ("deleted", json!({ "backup": backup }))
        }
        Method::PUT => {
            let Replaced { undo, foreign_label } = import(states, id, label, body).await?;
            (
                "imported",
                json!({ "kept_ms": undo.kept_ms, "not_kept": undo.not_kept, "archive_of": foreign_label.as_ref().map(display_name) }),
            )
        }
        _ => {
            return Ok(archive_response(
                admin,
                Export::from_cluster(states, id, has_flag(query, "force")).await?,
            )
            .await);
        }
    };
    tracing::info!(state = %id, "an operator has {done} a state");
    result["id"] = id.to_string().into();
    result[done] = true.into();
    Ok(ok_response(&result))
}

/// Restores a state from the backup if a call would, so that a command sees what the caller sees.
async fn recover(states: &States, id: StateId) -> Result<()> {
    match recovery::recover(states, id, Occasion::Command).await {
        Err(error) if !error.is_transient() => Err(error),
        // The command meets the same obstacle, and waits for it or reports it.
        Ok(_) | Err(_) => Ok(()),
    }
}

async fn archive_response(admin: &Admin, mut export: Export) -> Response {
    names::complete(admin, export.metadata.label.iter_mut().collect()).await;
    let archive = written_body(|body| export.write_to(body));
    text_response(StatusCode::OK, "application/x-tar", "").map(|_| archive)
}

/// Imports an archive while it is uploaded.
async fn import(
    states: &States,
    id: StateId,
    label: Option<StateLabel>,
    body: &mut IncomingBody,
) -> Result<Replaced> {
    let (chunks, archive) = ChunkReader::new();
    let uploading = async move {
        while let Some(frame) = body.frame().await {
            let chunk = frame.map(|frame| frame.into_data().unwrap_or_default());
            let chunk = chunk.map_err(|_| io::Error::other("the upload was interrupted"));
            if chunks.send(chunk).await.is_err() {
                break; // the archive is rejected
            }
        }
    };
    tokio::join!(operations::import(states, id, label, archive), uploading).0
}
