//! Serves a client's request about a URI.

use crate::calls::Call;
use crate::member::Mount;
use crate::reply::ErrorResponse;
use crate::timers::OWNER_TIMEOUT;
use crate::uris::{self, Candidate, UriMatch};
use crate::{links, marks};
use proto::wire::{MemberSession, ON_RECORD_LEN_MAX, Reason};
use ringway_mcp::{self as mcp, INVALID_PARAMS, METHOD_NOT_FOUND, Message, Method, edit};
use ringway_runtime::MutexExt;
use serde_json::json;
use tokio::time::timeout;

const RESOURCE_NOT_FOUND: i64 = -32002;

/// A member and its result, or else the first error that a member returned, if any.
type Found<'a> = Result<(&'a Mount, Message), Option<ErrorResponse>>;

impl Call {
    pub(crate) async fn read(&self) -> Result<Message, ErrorResponse> {
        let uri = self.param(edit::URI)?;
        let candidates = uris::candidates(self.eligible_members(), &uri, &self.request.headers).await;
        let found = self.search(&candidates, MemberSession::RESOURCES, &self.request.json).await?;
        let (mount, response) = found.map_err(|error| self.not_found(error))?;
        Ok(if marks::split(&uri).is_some() { links::mark_contents(mount, response) } else { response })
    }

    pub(crate) async fn subscribe(&self) -> Result<Message, ErrorResponse> {
        let uri = self.param(edit::URI)?;
        let mount = self.find_owner(&uri).await?;
        // Record the subscription before sending the request, since an update may arrive before the response.
        let is_new = {
            let mut uris = mount.member.subscriptions.locked();
            uris.iter().chain([&uri]).map(String::len).sum::<usize>() <= ON_RECORD_LEN_MAX
                && uris.insert(uri.clone())
        };

        let response = self.forward(mount, MemberSession::SUBSCRIPTIONS, self.request.json.clone()).await;
        if is_new && !matches!(&response, Ok(Some(response)) if mcp::error_code(response).is_none()) {
            mount.member.subscriptions.locked().remove(&uri);
        } else if is_new {
            self.context.pin_uris(&[&uri], &mount.member.path);
        }
        response?.ok_or_else(|| {
            self.error(METHOD_NOT_FOUND, &format!("Member {} has no subscriptions", mount.member.path))
        })
    }

    pub(crate) async fn unsubscribe(&self) -> Result<Message, ErrorResponse> {
        let uri = self.param(edit::URI)?;
        let mount = self.find_owner(&uri).await?;
        mount.member.subscriptions.locked().remove(&uri);

        // The client may also have subscribed to the resource's other form, with or without a mark.
        let is_same_resource = |other: &String| marks::own_uri(other) == marks::own_uri(&uri);
        if mount.member.subscriptions.locked().iter().any(is_same_resource) {
            return Ok(self.result("{}"));
        }
        let response = self.forward(mount, MemberSession::SUBSCRIPTIONS, self.request.json.clone()).await?;
        Ok(response.unwrap_or_else(|| self.result("{}")))
    }

    /// Returns `None` if no member that may have the URI offers completions.
    pub(crate) async fn complete_uri(&self) -> Result<Option<Message>, ErrorResponse> {
        let uri = self.param(&["params", "ref", "uri"])?;
        let candidates = uris::candidates(self.eligible_members(), &uri, &self.request.headers).await;
        // Servers answer a completion request for any URI, so a result would not prove that the member has this URI.
        if let [Candidate { mount, uri_match: UriMatch::Unknown }, _, ..] = candidates[..] {
            let others = candidates[1..].iter().filter(|other| other.uri_match == UriMatch::Unknown);
            let others: Vec<_> = others.map(|other| other.mount).collect();
            return Err(self.unknown_list_error(mount, &others, "resource", &uri));
        }
        match self.search(&candidates, MemberSession::COMPLETIONS, &self.request.json).await? {
            Ok((_, response)) => Ok(Some(response)),
            Err(error) => error.map_or(Ok(None), Err),
        }
    }

    /// Returns the member that has the subscription to `uri`, or else the one that serves a read. Many servers accept a
    /// subscription to any URI.
    pub(crate) async fn find_owner(&self, uri: &str) -> Result<&Mount, ErrorResponse> {
        if let Some(mount) =
            self.mounts.iter().find(|mount| mount.member.subscriptions.locked().contains(uri))
        {
            return Ok(mount);
        }

        let candidates = uris::candidates(self.eligible_members(), uri, &self.request.headers).await;
        if let [only] = &candidates[..] {
            return Ok(only.mount);
        }

        let headers = self.request.headers.clone();
        let read = self.context.request(Method::ReadResource, json!({ "uri": uri }), headers);
        let with_own_id = |error: ErrorResponse| error.with_id(self.id());

        let found =
            self.search(&candidates, MemberSession::RESOURCES, &read.json).await.map_err(with_own_id)?;
        let listing: Vec<_> = candidates.iter().filter(|one| one.uri_match == UriMatch::Listed).collect();
        match (found, &listing[..]) {
            (Ok((mount, _)), _) => Ok(mount),
            (Err(_), [only]) => Ok(only.mount), // the resource may not exist yet
            (Err(error), _) => Err(with_own_id(self.not_found(error))),
        }
    }

    /// Sends the request to each candidate until one returns a result. Fails if a member that may have the URI is
    /// unavailable, so that an outage never routes a URI to a later member.
    async fn search<'a>(
        &self,
        candidates: &[Candidate<'a>],
        capability: u32,
        request: &Message,
    ) -> Result<Found<'a>, ErrorResponse> {
        let mut first_error = None;
        for (index, &Candidate { mount, uri_match }) in candidates.iter().enumerate() {
            let forwarding = self.forward(mount, capability, request.clone());
            let response = if uri_match == UriMatch::Listed || index + 1 == candidates.len() {
                forwarding.await?
            } else {
                timeout(OWNER_TIMEOUT, forwarding).await.map_err(|_| {
                    let detail =
                        format!("it did not tell within {OWNER_TIMEOUT:?} whether it has the resource");
                    self.abandon(mount, request, Reason::UpstreamBroke, &detail)
                })??
            };
            let Some(response) = response else { continue };
            match mcp::error_code(&response) {
                None => return Ok(Ok((mount, response))),
                Some(RESOURCE_NOT_FOUND | INVALID_PARAMS) => {}
                Some(_) if uri_match == UriMatch::Unknown => return Err(mount.attribute_error(response)),
                Some(_) => {}
            }
            first_error = first_error.or(Some(response));
        }
        Ok(Err(first_error))
    }

    fn not_found(&self, members_error: Option<ErrorResponse>) -> ErrorResponse {
        members_error.unwrap_or_else(|| self.error(RESOURCE_NOT_FOUND, "Resource not found"))
    }
}
