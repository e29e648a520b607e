//! `/v1/state-history/ID`: lists, exports and restores the earlier versions of a state.

use super::{Admin, archive_response, invalid, names, recover};
use crate::query::{has_flag, parameter};
use crate::respond::ok_response;
use hyper::Method;
use proto::wire::{PastVersion, StateHead};
use ringway_http::response::Response;
use ringway_state::names::display_name;
use ringway_state::versions::{self, Restored, Versions};
use ringway_state::{Result, StateError};
use serde_json::{Value, json};

pub(crate) async fn handle(admin: &Admin, method: &Method, name: &str, query: &str) -> Result<Response> {
    let states = &admin.states;
    let (id, _) = names::resolve(admin, &names::decode(name)).await?;
    if !has_flag(query, "force") {
        recover(states, id).await?;
    }
    let bad_time = || invalid("at_ms must be a Unix time in milliseconds");
    let file = parameter(query, "file");
    let time = parameter(query, if file.is_some() { "file_at_ms" } else { "at_ms" });
    let at_ms = time.map(|text| text.parse::<u64>().map_err(|_| bad_time())).transpose()?;
    let is_exact = has_flag(query, "exact");

    if method == Method::POST {
        let Restored { saved_ms, has_changed, undo } =
            versions::restore(states, id, at_ms.ok_or_else(bad_time)?, is_exact, file.as_deref()).await?;
        tracing::info!(state = %id, saved_ms, has_changed, "an operator has restored a state");
        let result = json!({ "id": id.to_string(), "restored": has_changed, "saved_ms": saved_ms, "kept_ms": undo.kept_ms, "not_kept": undo.not_kept });
        return Ok(ok_response(&result));
    }
    if has_flag(query, "export") {
        let export =
            versions::export_at(states, id, at_ms.ok_or_else(bad_time)?, has_flag(query, "force")).await?;
        if is_exact && Some(export.saved_ms()) != at_ms {
            return Err(StateError::NoVersion);
        }
        return Ok(archive_response(admin, export).await);
    }

    let (versions, problem) = match Versions::list(states, id, false).await {
        Err(StateError::MayBeOld(reason)) => (Versions::list(states, id, true).await?, Some(reason)),
        versions => (versions?, None),
    };
    let problem = problem.or(versions.is_damaged.then(|| "a history file is damaged".to_owned()));
    let listed = match at_ms {
        Some(at_ms) => vec![versions.at(at_ms)?],
        None => [None].into_iter().chain(versions.past.iter().copied().map(Some)).collect(),
    };
    let list = json!({
        "id": id.to_string(),
        "name": display_name(&versions.current.label),
        "versions": listed.into_iter().map(|past| version_json(past, &versions.current)).collect::<Value>(),
        "unreachable": versions.unreachable,
        "problem": problem,
    });
    Ok(ok_response(&list))
}

fn version_json(past: Option<PastVersion>, current: &StateHead) -> Value {
    json!({
        "saved_ms": past.map_or(current.saved_ms(), |past| past.saved_ms),
        "ended_ms": past.map(|past| past.ended_ms),
        "bytes": past.map_or(current.len, |past| past.len),
        "replaced": past.is_some_and(|past| past.is_replaced),
    })
}
