//! The Events extension. Event names get their member's prefix, as tools do.

use super::member_discovery::EVENTS;
use super::request::{Request, with_no_cache_hints};
use crate::gateway::MemberEvent;
use crate::member::Mount;
use crate::reply::{ErrorResponse, Failure};
use crate::{omissions, pages};
use bytes::Bytes;
use futures_util::future::join_all;
use proto::wire::Reason;
use ringway_mcp::{INVALID_PARAMS, METHOD_NOT_FOUND, Message, Method, edit};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::HashSet;
use tokio::time::timeout;

const NAME: &[&str] = &["params", "name"];

impl Request {
    pub(super) async fn list_events(&self) -> Result<Message, ErrorResponse> {
        let sources = self.event_sources();
        if sources.is_empty() {
            return Err(self.call.error(METHOD_NOT_FOUND, "Method not found"));
        }
        let lists = join_all(sources.iter().map(|mount| self.events_of(mount))).await;

        let mut events = Vec::new();
        let mut names = HashSet::new();
        let mut unknown: Vec<&Mount> = Vec::new();
        let mut incomplete = Vec::new();
        for (mount, list) in sources.into_iter().zip(lists) {
            if list.as_ref().is_none_or(|(_, is_whole)| !is_whole) {
                omissions::fail_if_overloaded(&mount.member, Method::ListEvents, self.call.id())?;
                incomplete.push(&*mount.member.path);
            }
            let Some((list, _)) = list else {
                unknown.push(mount);
                continue;
            };
            for event in list {
                let name = event["name"].as_str().unwrap_or_default();
                if !unknown.iter().any(|other| other.outranks(mount, name)) && names.insert(name.to_owned()) {
                    events.push(event);
                }
            }
        }

        if events.is_empty()
            && let Some(mount) = unknown.first()
        {
            let failure = Failure::not_run(Reason::UpstreamUnreachable, "no events can be listed");
            return Err(failure.to_response(self.call.id(), &mount.member.path));
        }
        let response = self.call.result(json!({ "events": events }));
        Ok(with_no_cache_hints(omissions::name_incomplete(response, &incomplete)))
    }

    pub(super) async fn forward_to_event(&self) -> Result<Message, ErrorResponse> {
        let name = self.call.param(NAME)?;
        let unknown = || self.call.error(INVALID_PARAMS, &format!("Unknown event: {name:.128}"));
        let mount = self.find_source(&name).await?.ok_or_else(unknown)?;
        let own = |_: &str| Value::from(&name[mount.prefix.len()..]).to_string();
        let request = edit::replace(self.call.request.json.clone(), NAME, own);
        let response = self.call.forward(mount, EVENTS, request).await?.ok_or_else(unknown)?;
        Ok(edit::replace(response, &["result", "events"], |events| {
            let edits = edit::elements(events.as_bytes(), &[]).into_iter().map(|event| {
                let named = edit::prepend(Bytes::from(event.to_owned()), &["name"], &mount.prefix);
                (event, String::from_utf8_lossy(&named).into_owned())
            });
            edit::splice(events, edits.collect())
        }))
    }

    /// Returns the members that may have events, longest prefix first. A name belongs to the first that lists it.
    fn event_sources(&self) -> Vec<&Mount> {
        let mut mounts: Vec<_> =
            self.call.mounts.iter().filter(|mount| mount.member.may_offer(EVENTS)).collect();
        mounts.sort_by_key(|mount| Reverse(mount.prefix.len()));
        mounts
    }

    /// Returns the member of an event. Fails if a member with a longer matching prefix has an unknown event list.
    async fn find_source(&self, name: &str) -> Result<Option<&Mount>, ErrorResponse> {
        let mut mounts = self.event_sources();
        mounts.retain(|mount| name.starts_with(&mount.prefix));
        if let [only] = mounts[..] {
            return Ok(Some(only));
        }

        let mut unknown: Option<&Mount> = None;
        for mount in mounts {
            if unknown.is_some_and(|other| other.outranks(mount, name)) {
                break;
            }
            match self.events_of(mount).await {
                Some((events, _)) if events.iter().any(|event| event["name"] == name) => {
                    return Ok(Some(mount));
                }
                Some(_) => {}
                None => unknown = unknown.or(Some(mount)),
            }
        }
        unknown.map_or(Ok(None), |mount| Err(self.call.unknown_list_error(mount, &[], "event", name)))
    }

    /// Returns a member's events under their merged names, and whether those are all. `None` if they are unknown.
    async fn events_of(&self, mount: &Mount) -> Option<(Vec<Value>, bool)> {
        let member = &mount.member;
        self.open(&[mount], &[]).await;
        if member.capabilities()? & EVENTS == 0 {
            return Some((Vec::new(), true));
        }

        member.retry();
        let fetching =
            Box::pin(pages::fetch(member, Method::ListEvents, "events", &self.call.request.headers));
        let wait = member.patience(Method::ListEvents);
        let Ok(Ok(events)) = timeout(wait, member.observe(Method::ListEvents, fetching)).await else {
            member.report_once(MemberEvent::ListFailed, || "its events can't be listed".to_owned());
            return None;
        };

        let named =
            events.items.into_iter().map(|event| edit::prepend(Bytes::from(event), &["name"], &mount.prefix));
        let parsed = named.filter_map(|event| serde_json::from_slice::<Value>(&event).ok());
        let valid = parsed.filter(|event| event["name"].is_string() && event["delivery"].is_array());
        Some((valid.collect(), events.is_whole))
    }
}
