//! Serves a client's request that goes to a single member, and `logging/setLevel`, which goes to all members.

use crate::context::{Context, Outgoing};
use crate::list_items::ListKind;
use crate::member::{Member, Mount, SessionState};
use crate::member_by_key::ScopedKey;
use crate::reply::{ErrorResponse, Failure};
use crate::resolve::{self, Unresolved};
use crate::sessionless::exchange::Exchange;
use crate::timers::{BLOCKING_MESSAGE_WAIT, MESSAGE_TIMEOUT, SET_LEVEL_WAIT};
use crate::{marks, member_ids, task_ids, tickets};
use proto::id::RouteId;
use proto::wire::{MemberSession, Reason};
use ringway_mcp::{self as mcp, INVALID_PARAMS, Id, LOG_LEVELS, Message, Method, NOT_SERVED, edit};
use ringway_runtime::MutexExt;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// A client's request in flight.
pub(crate) struct Call {
    pub(crate) request: Outgoing,
    pub(crate) mounts: Arc<[Mount]>,
    pub(crate) context: Arc<Context>,
    /// The member to which the request was sent, and to which a cancellation must go.
    pub(crate) member: Mutex<Option<Arc<Member>>>,
    /// If the request answers a member's request for input, the path of that member. No other member may get the
    /// request.
    pub(crate) asked_by: Option<String>,
    /// The request's progress token. Set only in a session, where all members share one stream to the client.
    pub(crate) progress_token: Option<Id>,
    /// The channel for notifications to the client. Set only for a client without a session.
    pub(crate) exchange: Option<Arc<Exchange>>,
}

impl Call {
    /// Serves the request, and returns its result or error.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no member gets other methods")]
    pub(crate) async fn serve(&self) -> Message {
        let served = match self.request.json.method() {
            Method::Ping => Ok(self.result("{}")),
            Method::CallTool => self.call_by_name(ListKind::Tools).await,
            Method::GetPrompt => self.call_by_name(ListKind::Prompts).await,
            Method::ReadResource => self.read().await,
            Method::Subscribe => self.subscribe().await,
            Method::Unsubscribe => self.unsubscribe().await,
            Method::Complete => self.complete().await,
            Method::GetTask | Method::GetTaskResult | Method::CancelTask => self.serve_task().await,
            Method::ListTasks => self.list_tasks().await,
            Method::SetLevel => self.set_level().await,
            Method::Resume => self.resume().await,
            _ => Err(Message::method_not_found(self.id())),
        };
        served.unwrap_or_else(|error| error)
    }

    async fn call_by_name(&self, kind: ListKind) -> Result<Message, ErrorResponse> {
        let (mount, json) = self.resolve_name(kind, &["params", "name"]).await?;
        if kind == ListKind::Tools {
            mount.member.inherit_loss(&self.param(&["params", "name"])?);
        }
        let ledger = &self.context.ledger;
        if kind == ListKind::Tools && ledger.mark_called(&mount.member.path) && resolve::has_apps(mount) {
            ledger.save().await;
        }
        let response = self.forward(mount, kind.capability(), json).await?;
        if kind == ListKind::Tools {
            // A tool call may change the resource list: many servers list their data as resources, and announce no
            // changes.
            mount.member.mark_shared_list_stale(ListKind::Resources, None);
            mount.member.expire_lists();
        }
        let response = response.ok_or_else(|| {
            self.error(INVALID_PARAMS, &format!("Member {} has no {}", mount.member.path, kind.field()))
        })?;
        Ok(self.mark_result(mount, response).await)
    }

    /// Resumes a call that an earlier merger has started, from the position in the request's [ticket](tickets).
    async fn resume(&self) -> Result<Message, ErrorResponse> {
        let fingerprint = Some(self.param(&["params", "session"])?);
        let after = self.param(&["params", "after"])?.parse().ok();
        let mut open = self.mounts.iter().filter_map(|mount| Some((mount, mount.member.session()?)));
        let found = open.find(|(_, session)| tickets::fingerprint(session) == fingerprint);
        let ((mount, session), after) = found
            .zip(after)
            .ok_or_else(|| self.error(NOT_SERVED, "The member's session has ended; the call may have run"))?;
        let _running = mount.member.running_calls.read().await;
        let _token = self.assign(&mount.member);
        let response = self.accept(mount, mount.member.resume(&session, &self.request, after).await)?;
        Ok(self.mark_result(mount, response).await)
    }

    /// Adds the member's path to the task id and links of a result, so that later requests for them reach the same
    /// member.
    async fn mark_result(&self, mount: &Mount, mut response: Message) -> Message {
        if task_ids::may_name_task(&response) {
            response = member_ids::wrap(response, task_ids::CREATED, &mount.member.path);
        }
        self.mark_links(mount, response).await
    }

    /// Returns the members that may get the request.
    pub(crate) fn eligible_members(&self) -> &[Mount] {
        let Some(path) = &self.asked_by else { return &self.mounts };
        self.mounts.iter().find(|mount| mount.member.path == *path).map_or(&[], std::slice::from_ref)
    }

    /// Returns the member that owns the tool or prompt name at `path`, and the request with the member's prefix removed
    /// from that name.
    async fn resolve_name(&self, kind: ListKind, path: &[&str]) -> Result<(&Mount, Message), ErrorResponse> {
        let name = self.param(path)?;
        let headers = &self.request.headers;
        let resolved = match resolve::member_reserving_name(self.mounts.iter(), kind, &name) {
            Some(mount) if self.asked_by.as_ref().is_some_and(|path| *path != mount.member.path) => {
                Err(Unresolved::Unknown)
            }
            Some(mount) => Ok((mount, &name[mount.prefix.len()..])),
            None => {
                let resolved = resolve::by_name(self.eligible_members(), kind, &name, headers).await;
                let has_rules =
                    kind == ListKind::Tools && self.context.client.current_route().tools.is_some();
                if has_rules { self.apply_tool_rules(&name, resolved).await? } else { resolved }
            }
        };

        let noun = if kind == ListKind::Tools { "tool" } else { "prompt" };
        let json = self.request.json.clone();
        match resolved
            .and_then(|found| if found.0.member.is_excluded { Err(Unresolved::Unknown) } else { Ok(found) })
        {
            Ok((mount, own)) if own == name => Ok((mount, json)),
            Ok((mount, own)) => {
                Ok((mount, edit::replace_repeated(json, path, &Value::from(own).to_string())))
            }
            Err(Unresolved::Unknown) => {
                Err(self.error(INVALID_PARAMS, &format!("Unknown {noun}: {name:.128}")))
            }
            Err(Unresolved::ListUnknown(mount, others)) => {
                Err(self.unknown_list_error(mount, &others, noun, &name))
            }
            Err(Unresolved::Ambiguous(owners)) => {
                let members: Vec<_> = owners.iter().map(|mount| mount.member.path.as_str()).collect();
                let mut message =
                    format!("Ambiguous {noun}: {name:.128} exists at {}", members.join(" and "));
                if owners.iter().any(|mount| !mount.prefix.is_empty()) {
                    message += "; an MCP App omits its server's prefix";
                }
                let data = json!({ "reason": crate::MemberEvent::NameConflict.word() });
                Err(Message::error(self.id(), INVALID_PARAMS, &message, Some(&data)))
            }
        }
    }

    async fn complete(&self) -> Result<Message, ErrorResponse> {
        let capability = MemberSession::COMPLETIONS;
        let response = if self.param(&["params", "ref", "type"])? == "ref/prompt" {
            let (mount, json) = self.resolve_name(ListKind::Prompts, &["params", "ref", "name"]).await?;
            self.forward(mount, capability, json).await?
        } else {
            self.complete_uri().await?
        };
        Ok(response.unwrap_or_else(|| self.result(json!({ "completion": { "values": [] } }))))
    }

    async fn set_level(&self) -> Result<Message, ErrorResponse> {
        let name = self.param(&["params", "level"])?;
        let level = LOG_LEVELS.into_iter().find(|level| *level == name);
        let level = level.ok_or_else(|| self.error(INVALID_PARAMS, "Unknown log level"))?;
        *self.context.log_level.locked() = Some(level);
        let mut requests = JoinSet::new();
        for mount in self.mounts.iter().filter(|mount| mount.member.is_open_with(MemberSession::LOGGING)) {
            let member = mount.member.clone();
            member.lacks_log_level.store(true, Ordering::SeqCst);
            requests.spawn(async move { member.send_log_level(MESSAGE_TIMEOUT).await });
        }
        let _ = timeout(SET_LEVEL_WAIT, async { while requests.join_next().await.is_some() {} }).await;
        requests.detach_all();
        Ok(self.result("{}"))
    }

    /// Returns the response of a member's server, or `None` if it lacks the capability. Fails if the request does not
    /// reach the server.
    pub(crate) async fn forward(
        &self,
        mount: &Mount,
        capability: u32,
        json: Message,
    ) -> Result<Option<Message>, ErrorResponse> {
        // Apply the member's `call_timeout` here while the member is not open, so that the timeout includes the
        // server's start. The member's route times only the request itself.
        if mount.member.session().is_none()
            && let Some(route) = self.context.client.gateway.route(RouteId::from_path(&mount.member.path))
            && let Some(limit) = route.call_timeout
        {
            let sending = Box::pin(timeout(limit, self.open_and_send(mount, capability, json.clone())));
            return sending.await.map_err(|_| {
                self.abandon(mount, &json, Reason::CallTimeout, "its call_timeout has passed")
            })?;
        }
        self.open_and_send(mount, capability, json).await
    }

    async fn open_and_send(
        &self,
        mount: &Mount,
        capability: u32,
        json: Message,
    ) -> Result<Option<Message>, ErrorResponse> {
        let member = &mount.member;
        let _running = member.running_calls.read().await;
        member.force_retry();
        let session =
            member.wait_until_open().await.map_err(|failure| failure.to_response(self.id(), &member.path))?;
        if !session.offers(capability) {
            return Ok(None);
        }

        member.prepare_for_call().await;
        member.send_log_level(BLOCKING_MESSAGE_WAIT).await;

        let _token = self.assign(member);
        let json = member.client_tasks.for_member(marks::remove(json, &member.path), &member.path);
        let request = Outgoing { json, headers: self.request.headers.clone() };
        let response = match &self.exchange {
            Some(exchange) => exchange.request(mount, &request).await,
            None => member.request(&request).await,
        };
        self.accept(mount, response).map(Some)
    }

    /// Records that `member` has the request, and owns its progress token until the guard is dropped.
    fn assign(&self, member: &Arc<Member>) -> Option<ScopedKey<'_, Id>> {
        *self.member.locked() = Some(member.clone());
        Some(self.context.member_by_token.insert_scoped(self.progress_token.clone()?, &member.path))
    }

    /// Cancels a request that took too long, and returns the client's error.
    pub(crate) fn abandon(
        &self,
        mount: &Mount,
        request: &Message,
        reason: Reason,
        detail: &str,
    ) -> ErrorResponse {
        let member = &mount.member;
        let was_sent = self.member.locked().as_ref().is_some_and(|assigned| Arc::ptr_eq(assigned, member));
        if !was_sent {
            return Failure::not_run(reason, detail).to_response(self.id(), &member.path);
        }

        let json = Message::cancellation(request.id());
        member.enqueue(Outgoing { json, headers: self.request.headers.clone() });
        Failure::maybe_run(reason, detail).to_response(self.id(), &member.path)
    }

    /// Returns the response of a member's server, or else an error that names the member.
    fn accept(&self, mount: &Mount, response: Result<Message, Failure>) -> Result<Message, ErrorResponse> {
        let member = &mount.member;
        let response = response.map_err(|failure| failure.to_response(self.id(), &member.path))?;
        if !response.is_error() || mcp::error_code(&response) != Some(NOT_SERVED) {
            return Ok(member.client_tasks.for_client(response, &member.path));
        }
        Err(mount.attribute_error(response))
    }

    /// Returns the error for a request that may be meant for `mount` or `others`, whose lists are unknown.
    pub(crate) fn unknown_list_error(
        &self,
        mount: &Mount,
        others: &[&Mount],
        noun: &str,
        name: &str,
    ) -> ErrorResponse {
        let members = ringway_text::join_list([mount].iter().chain(others).map(|mount| &mount.member.path));
        let mut detail = format!(
            "the {noun} {name:.128} is mistyped, or belongs to a member that is down or starting: {members}"
        );
        if let SessionState::Failed(failure) = &*mount.member.state.borrow() {
            detail = format!("{detail} ({}: {})", mount.member.path, failure.detail);
        }
        Failure::not_run(Reason::UpstreamUnreachable, detail).to_response(self.id(), &mount.member.path)
    }

    /// Returns the string at `path` in the request.
    pub(crate) fn param(&self, path: &[&str]) -> Result<String, ErrorResponse> {
        let missing = || self.error(INVALID_PARAMS, &format!("{} must be a string", path.join(".")));
        edit::string_at(&self.request.json, path).ok_or_else(missing)
    }

    pub(crate) fn id(&self) -> &RawValue {
        self.request.json.id()
    }

    pub(crate) fn result(&self, result: impl std::fmt::Display) -> Message {
        Message::result(self.id(), result)
    }

    pub(crate) fn error(&self, code: i64, message: &str) -> ErrorResponse {
        Message::error(self.id(), code, message, None)
    }
}
