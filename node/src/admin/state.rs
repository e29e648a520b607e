//! `/v1/state`: lists, exports, imports and deletes the saved state of stdio servers.

use super::query::has_flag;
use super::respond::{error_response, json_response, text_response};
use crate::backends::Backends;
use crate::cluster::seconds_since_epoch;
use http_body_util::BodyExt;
use hyper::{Method, StatusCode};
use proto::id::Nonce;
use proto::wire::{StateContent, StateHead, StateId, StateLabel};
use ringway_auth::named::principal_for_name;
use ringway_http::file_body::{ChunkReader, written_body};
use ringway_http::request::IncomingBody;
use ringway_http::response::Response;
use ringway_state::decide::survey::{StartingPoint, StateSurvey};
use ringway_state::operations::Export;
use ringway_state::{Result, StateError, States, caller_state_id, operations};
use serde_json::{Value, json};
use std::io;
use std::time::Duration;

/// How long the rest of a rejected upload is read and discarded. Most clients read the response only after they have
/// sent their request, and would see a reset instead of the error.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn list_states(states: &States, short_id: impl Fn(Nonce) -> String) -> Value {
    let (all, silent) = operations::list(states).await;
    let unreachable = operations::missing_nodes(states, all.values(), silent);
    let rows: Vec<_> =
        all.iter().filter_map(|(id, survey)| state_json(states, *id, survey, &short_id)).collect();
    let problem = operations::incomplete_list_reason(states).map(|problem| problem.to_string());
    json!({ "states": rows, "unreachable": unreachable, "problem": problem })
}

fn state_json(
    states: &States,
    id: StateId,
    survey: &StateSurvey,
    short_id: impl Fn(Nonce) -> String,
) -> Option<Value> {
    let owner = survey.owner();
    let problem = match states.decide(survey, None) {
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
    let mut copies: Vec<_> = confirmed.map(|report| &report.node).collect();
    copies.sort();
    Some(json!({
        "id": id.to_string(),
        "route": head.label.route,
        "caller": head.label.caller.map(|caller| caller.to_string()),
        "session": head.label.session.map(|(nonce, _)| short_id(nonce)),
        "bytes": head.len,
        "saved_s_ago": u64::from(seconds_since_epoch()).saturating_sub(head.saved_s),
        "unsaved_s": owner.map_or(0, |owner| owner.unsaved_ms / 1_000),
        "owner": owner.map(|owner| &owner.node),
        "copies": copies,
        "problem": problem,
    }))
}

/// Exports, imports or deletes the state `name`, which is percent-encoded.
pub(super) async fn handle(
    backends: &Backends,
    method: &Method,
    name: &str,
    query: &str,
    mut body: IncomingBody,
) -> Response {
    let is_forced = has_flag(query, "force");
    let query = format!("name={}", name.replace('+', "%2B").replace('&', "%26"));
    let name: String = form_urlencoded::parse(query.as_bytes()).map(|(_, name)| name).collect();
    let result = Box::pin(execute(backends, method, name.trim(), is_forced, &mut body)).await;
    let discarding = async { while let Some(Ok(_)) = body.frame().await {} };
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, discarding).await;
    result.unwrap_or_else(|failure| {
        let status = match &failure {
            StateError::NotFound | StateError::SessionDeleted => StatusCode::NOT_FOUND,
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
            | StateError::Unconfirmed(_) => StatusCode::SERVICE_UNAVAILABLE,
            StateError::Io(_) if failure.is_disk_full() => StatusCode::INSUFFICIENT_STORAGE,
            StateError::Damaged | StateError::FolderGone | StateError::Io(_) => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        };
        if let StateError::Unconfirmed(_) = failure {
            return error_response(
                status,
                &format!("the change is made on this node, but {failure}; the node keeps trying"),
            );
        }
        error_response(status, &failure.to_string())
    })
}

async fn execute(
    backends: &Backends,
    method: &Method,
    name: &str,
    is_forced: bool,
    body: &mut IncomingBody,
) -> Result<Response> {
    let states = backends.states();
    let (id, label) = resolve(backends, name).await?;
    let done = match *method {
        Method::DELETE => operations::delete(states, id).await.map(|()| "deleted")?,
        Method::PUT => import(states, id, label, body).await.map(|()| "imported")?,
        _ => {
            let export = Export::from_cluster(states, id, is_forced).await?;
            let archive = written_body(|body| export.write_to(body));
            return Ok(text_response(StatusCode::OK, "application/x-tar", "").map(|_| archive));
        }
    };
    tracing::info!(state = %id, "an operator has {done} a state");
    Ok(json_response(StatusCode::OK, &json!({ "id": id.to_string(), done: true })))
}

/// Imports an archive while it is uploaded.
async fn import(
    states: &States,
    id: StateId,
    label: Option<StateLabel>,
    body: &mut IncomingBody,
) -> Result<()> {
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

/// Resolves a state id, a session id, or `ROUTE:CALLER`.
async fn resolve(backends: &Backends, name: &str) -> Result<(StateId, Option<StateLabel>)> {
    let invalid = |why: &str| StateError::from(io::Error::new(io::ErrorKind::InvalidData, why));
    if let Ok(id) = name.parse() {
        return Ok((id, None));
    }
    if let Some(nonce) = Nonce::from_session_id(name) {
        let (own, label) = backends.states().find(nonce).await?.ok_or(StateError::NotFound)?;
        let caller = label.caller.filter(|_| label.content == StateContent::RecordOnly);
        return Ok((caller.map_or(own, |caller| caller_state_id(&label.route, caller)), None));
    }

    let served = backends.served_routes();
    let mut routes = served.iter().filter(|route| route.keeps_state());
    let found = routes.find_map(|route| {
        Some((
            route,
            route.auth.as_ref()?,
            name.strip_prefix(&route.path)?.strip_prefix(':').filter(|caller| !caller.is_empty())?,
        ))
    });
    let (route, auth, caller) = found.ok_or_else(|| {
        invalid("expected a state's id, a session's id, or ROUTE:CALLER of a route with state and auth")
    })?;

    let Some(caller) = principal_for_name(auth, caller) else {
        return Err(invalid(
            "the route takes API keys and tokens: write ROUTE:key:NAME or ROUTE:token:SUBJECT",
        ));
    };
    let label = StateLabel { route: route.path.clone(), caller: Some(caller), ..StateLabel::default() };
    Ok((caller_state_id(&route.path, caller), Some(label)))
}
