//! Serves a client's request that concerns one member, or the log level of all.

use crate::context::{Context, LOG_LEVELS, Message};
use crate::json;
use crate::list_cache::ListKind;
use crate::member::{Member, Seat};
use crate::resolve::{self, Unresolved};
use bytes::Bytes;
use proto::wire::{MemberSession, ON_RECORD_LEN_MAX};
use ringway_mcp::{self as mcp, Calls, INVALID_PARAMS, METHOD_NOT_FOUND, NOT_SERVED};
use ringway_runtime::MutexExt;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long `logging/setLevel` waits for the members. Slower ones still get it.
const SET_LEVEL_WAIT: Duration = Duration::from_secs(1);
const SET_LEVEL_TIMEOUT: Duration = Duration::from_secs(60);
const RESOURCE_NOT_FOUND: i64 = -32002;
/// Ringway's own errors are shorter, so longer responses need no look.
const OWN_ERROR_LEN_MAX: usize = 2_048;

/// A client's request in flight.
pub(crate) struct Call {
    pub(crate) id: Box<RawValue>,
    pub(crate) request: Message,
    pub(crate) seats: Arc<[Seat]>,
    pub(crate) context: Arc<Context>,
    /// The member that has the request, for its cancellation.
    pub(crate) member: Mutex<Option<Arc<Member>>>,
}

impl Call {
    /// Returns the response.
    pub(crate) async fn serve(&self, method: &str) -> Bytes {
        let served = match method {
            "ping" => Ok(self.result(&json!({}))),
            "tools/call" => self.call_by_name(ListKind::Tools).await,
            "prompts/get" => self.call_by_name(ListKind::Prompts).await,
            "resources/read" => self.read().await,
            "resources/subscribe" => self.subscribe().await,
            "resources/unsubscribe" => self.unsubscribe().await,
            "completion/complete" => self.complete().await,
            "logging/setLevel" => self.set_level().await,
            _ => Err(self.error(METHOD_NOT_FOUND, "Method not found")),
        };
        served.unwrap_or_else(|error| error)
    }

    async fn call_by_name(&self, kind: ListKind) -> Result<Bytes, Bytes> {
        let (seat, json) = self.resolve_name(kind, &["params", "name"]).await?;
        let response = self.forward(seat, kind.capability(), json).await?;
        response.ok_or_else(|| {
            self.error(INVALID_PARAMS, &format!("Member {} has no {}", seat.member.path, kind.field()))
        })
    }

    /// Returns the member of the name at `path`, and the request with the member's own name.
    async fn resolve_name(&self, kind: ListKind, path: &[&str]) -> Result<(&Seat, Bytes), Bytes> {
        let name = self.param(path)?;
        // The merged route's rules know a tool only by its prefixed name.
        let allows_app_names = self.context.client.current_route().tools.is_none();
        let resolved =
            resolve::by_name(&self.seats, kind, &name, allows_app_names, &self.request.headers).await;
        let noun = if kind == ListKind::Tools { "tool" } else { "prompt" };
        let json = self.request.json.clone();
        match resolved {
            Ok((seat, own)) if own == name => Ok((seat, json)),
            Ok((seat, own)) => Ok((seat, json::replace(json, path, |_| Value::from(own).to_string()))),
            Err(Unresolved::Unknown) => {
                Err(self.error(INVALID_PARAMS, &format!("Unknown {noun}: {name:.128}")))
            }
            Err(Unresolved::Ambiguous(members)) => {
                let message = format!("Ambiguous {noun}: {name:.128} exists at {}", members.join(" and "));
                Err(self.error(INVALID_PARAMS, &message))
            }
        }
    }

    async fn read(&self) -> Result<Bytes, Bytes> {
        let uri = self.param(&["params", "uri"])?;
        let served = self.forward_by_uri(&uri, MemberSession::RESOURCES).await?;
        served
            .map(|(_, response)| response)
            .ok_or_else(|| self.error(RESOURCE_NOT_FOUND, "Resource not found"))
    }

    async fn subscribe(&self) -> Result<Bytes, Bytes> {
        let uri = self.param(&["params", "uri"])?;
        // The merged session has announced subscriptions, so a member without any just sends no updates.
        let Some((seat, response)) = self.forward_by_uri(&uri, MemberSession::SUBSCRIPTIONS).await? else {
            return Ok(self.result(&json!({})));
        };
        let mut uris = seat.member.subscriptions.locked();
        if uris.iter().chain([&uri]).map(String::len).sum::<usize>() <= ON_RECORD_LEN_MAX {
            uris.insert(uri);
        }
        Ok(response)
    }

    async fn unsubscribe(&self) -> Result<Bytes, Bytes> {
        let uri = self.param(&["params", "uri"])?;
        let capability = MemberSession::SUBSCRIPTIONS;
        let subscribed = self.seats.iter().find(|seat| seat.member.subscriptions.locked().remove(&uri));
        let response = match subscribed {
            Some(seat) => self.forward(seat, capability, self.request.json.clone()).await?,
            None => self.forward_by_uri(&uri, capability).await?.map(|(_, response)| response),
        };
        Ok(response.unwrap_or_else(|| self.result(&json!({}))))
    }

    async fn complete(&self) -> Result<Bytes, Bytes> {
        let capability = MemberSession::COMPLETIONS;
        let response = if self.param(&["params", "ref", "type"])? == "ref/prompt" {
            let (seat, json) = self.resolve_name(ListKind::Prompts, &["params", "ref", "name"]).await?;
            self.forward(seat, capability, json).await?
        } else {
            let uri = self.param(&["params", "ref", "uri"])?;
            self.forward_by_uri(&uri, capability).await?.map(|(_, response)| response)
        };
        Ok(response.unwrap_or_else(|| self.result(&json!({ "completion": { "values": [] } }))))
    }

    async fn set_level(&self) -> Result<Bytes, Bytes> {
        let name = self.param(&["params", "level"])?;
        let level = LOG_LEVELS.into_iter().find(|level| *level == name);
        let level = level.ok_or_else(|| self.error(INVALID_PARAMS, "Unknown log level"))?;
        *self.context.log_level.locked() = Some(level);
        let mut requests = JoinSet::new();
        for seat in self.seats.iter().filter(|seat| seat.member.offers(MemberSession::LOGGING)) {
            let member = seat.member.clone();
            let params = json!({ "level": level });
            let request = self.context.request("logging/setLevel", &params, self.request.headers.clone());
            requests.spawn(async move { timeout(SET_LEVEL_TIMEOUT, member.request(&request)).await });
        }
        let _ = timeout(SET_LEVEL_WAIT, async { while requests.join_next().await.is_some() {} }).await;
        requests.detach_all();
        Ok(self.result(&json!({})))
    }

    /// Asks the members that may have `uri`, until one returns a result. Otherwise fails with the first error. A member
    /// that can't be reached ends the search, so that an outage never leads a URI to another member.
    async fn forward_by_uri(&self, uri: &str, capability: u32) -> Result<Option<(&Seat, Bytes)>, Bytes> {
        let mut first_error = None;
        for seat in resolve::by_uri(&self.seats, uri, &self.request.headers).await {
            match self.forward(seat, capability, self.request.json.clone()).await? {
                Some(error) if mcp::error_code(&error).is_some() => first_error = first_error.or(Some(error)),
                Some(response) => return Ok(Some((seat, response))),
                None => {}
            }
        }
        first_error.map_or(Ok(None), Err)
    }

    /// Returns the response of a member's server, or `None` if it lacks the capability. Fails if the request does not
    /// reach the server.
    async fn forward(&self, seat: &Seat, capability: u32, json: Bytes) -> Result<Option<Bytes>, Bytes> {
        let member = &seat.member;
        member.retry();
        let session = member.opened().await.map_err(|failure| failure.to_response(&self.id, &member.path))?;
        if !session.offers(capability) {
            return Ok(None);
        }
        *self.member.locked() = Some(member.clone());
        let response = member.request(&Message { json, headers: self.request.headers.clone() }).await;
        let response = response.map_err(|failure| failure.to_response(&self.id, &member.path))?;
        if response.len() > OWN_ERROR_LEN_MAX || mcp::error_code(&response) != Some(NOT_SERVED) {
            return Ok(Some(response));
        }
        let message = json::string_at(&response, &["error", "message"]).unwrap_or_default();
        let message = Value::from(format!("Member {}: {message}", member.path));
        Err(json::replace(response, &["error", "message"], |_| message.to_string()))
    }

    fn param(&self, path: &[&str]) -> Result<String, Bytes> {
        let missing = || self.error(INVALID_PARAMS, &format!("{} must be a string", path.join(".")));
        json::string_at(&self.request.json, path).ok_or_else(missing)
    }

    fn result(&self, result: &Value) -> Bytes {
        mcp::result_body(&self.id, result)
    }

    fn error(&self, code: i64, message: &str) -> Bytes {
        mcp::error_body(&Calls::One(self.id.clone()), code, message, None)
    }
}
