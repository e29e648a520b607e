//! The server of one merged session: dispatches the client's messages, and follows the route's configuration.

use crate::calls::Call;
use crate::context::{Context, Outgoing};
use crate::gateway::Client;
use crate::ledger::Ledger;
use crate::list_items::ListKind;
use crate::member::{Member, Mount, record_absent};
use crate::timers::CANCEL_GRACE;
use crate::{handshake, joining, member_ids, task_ids, upkeep};
use hyper::header::AUTHORIZATION;
use proto::wire::MemberSession;
use ringway_config::{MergedMember, Route};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_mcp::call_signal::CallSignal;
use ringway_mcp::channel::ClientRequestInfo;
use ringway_mcp::{Id, Kind, Message, Method, NotificationTarget, edit};
use ringway_runtime::MutexExt;
use ringway_runtime::{BoxFuture, boxed};
use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// Messages queued for the client before members have to wait.
const OUTPUT_LEN: usize = 64;

/// The server of one merged session. Dropping it leaves the recorded member sessions open.
pub struct Merger {
    context: Arc<Context>,
    /// Sessions from the previous merger for members that are missing from this node's configuration. They are kept,
    /// since a rollout may still add these members.
    resumed: Vec<MemberSession>,
    is_resumed: bool,
    /// The configuration that `mounts` reflects.
    route: Option<Arc<Route>>,
    /// The positions of the members that exclude the caller.
    excluded: Vec<usize>,
    /// Members that the caller has lost access to. Their sessions stay, since a later token may restore the access.
    suspended: Vec<Mount>,
    mounts: Arc<[Mount]>,
    /// Whether a member may refuse the client's token.
    may_challenge: bool,
    /// Delivers a cancellation to the task of each request in flight.
    cancellations: HashMap<Id, oneshot::Sender<Outgoing>>,
    /// Keeps the channel to the client open. The context has only a weak sender.
    _output: mpsc::Sender<Message>,
}

impl Merger {
    /// Creates a merger that continues the `resumed` member sessions, and returns it with its messages to the client.
    pub fn new(client: Client, resumed: &[MemberSession]) -> (Self, mpsc::Receiver<Message>) {
        let (output, messages) = mpsc::channel(OUTPUT_LEN);
        let merger = Self {
            context: Arc::new(Context::new(client, resumed, &output)),
            resumed: resumed.to_vec(),
            is_resumed: !resumed.is_empty(),
            route: None,
            excluded: Vec::new(),
            suspended: Vec::new(),
            may_challenge: false,
            mounts: Arc::default(),
            cancellations: HashMap::new(),
            _output: output,
        };
        (merger, messages)
    }

    /// Returns the ledger, which must be [bound](Ledger::bind) before the client's first request after `initialize`.
    pub fn ledger(&self) -> Arc<Ledger> {
        self.context.ledger.clone()
    }

    /// Completes when the merger can't go on, and must be dropped.
    pub async fn stopped(&self) {
        self.context.stop.cancelled().await;
    }

    /// Handles a client's message without waiting for a member. The first message must be `initialize`. `origin` is
    /// the HTTP request that carried the message, if any.
    pub fn handle<'f>(
        &'f mut self,
        json: &'f Message,
        origin: Option<ClientRequestInfo>,
    ) -> BoxFuture<'f, ()> {
        boxed(async move {
            let (headers, refusal) = origin.map(|origin| (origin.headers, origin.auth_failure)).unzip();
            if let Some(headers) = &headers {
                self.share_new_token(headers);
                self.context.set_latest_headers(headers);
            }

            let headers = headers.unwrap_or_else(|| self.context.latest_headers());
            let message = Outgoing { json: json.clone(), headers };
            // Copied, so that the connection's read buffer is not kept.
            self.context.initialize.get_or_init(|| json.detached());
            let route = self.context.client.current_route();
            let was_admitted = |path: &str| match self.mounts.iter().find(|mount| mount.member.path == path) {
                Some(mount) => !mount.member.is_excluded,
                None => self.resumed.iter().any(|session| session.route == path),
            };
            let excluded = self.context.client.excluded_members(&route, &message.headers, was_admitted).await;
            self.apply_configuration(route, excluded);
            let method = json.method();
            match json.kind() {
                Kind::Request { token, .. } => self.start_request(token.clone(), message, refusal.flatten()),
                Kind::Response { .. } => self.return_to_member(message, edit::ID),
                Kind::Notification(NotificationTarget::Progress(_)) => {
                    self.return_to_member(message, edit::PROGRESS_TOKEN);
                }
                Kind::Notification(_) if CallSignal::read(json).is_some() => self.pass_signal(&message),
                Kind::Notification(NotificationTarget::Cancelled(id)) => {
                    if let Some(cancellation) = self.cancellations.remove(id) {
                        let _ = cancellation.send(message);
                    }
                }
                Kind::Notification(_) if method == Method::RootsChanged => {
                    for mount in self.mounts.iter().filter(|mount| mount.member.session().is_some()) {
                        mount.member.enqueue(message.clone());
                    }
                }
                Kind::Notification(_) if method == Method::TaskStatus => {
                    let is_waiting =
                        |mount: &&Mount| mount.member.client_tasks.has_id_at(json, task_ids::IN_PARAMS);
                    if let Some(mount) = self.mounts.iter().find(is_waiting) {
                        mount.member.enqueue(message);
                    }
                }
                // Includes `notifications/initialized`, which each member got when it was opened.
                Kind::Notification(_) => {}
            }
        })
    }

    /// Sends a signal to the hosts that may have its call. Calls keep their ids, so the other hosts ignore the signal.
    fn pass_signal(&self, signal: &Outgoing) {
        for Mount { member, .. } in self.mounts.iter() {
            let has_calls = member.running_calls.try_write().is_err();
            if has_calls && self.context.client.is_stdio(&member.path) {
                member.enqueue(signal.clone());
            }
        }
    }

    /// Pings the HTTP members that get the client's token if the token is new. A translated member polls its tasks and
    /// renews its subscription with the latest token that it has seen.
    fn share_new_token(&self, headers: &Arc<Headers>) {
        let Some(route) = &self.route else { return };
        for (settings, mount) in route.members.iter().zip(self.mounts.iter()) {
            if settings.passed_headers.contains(&AUTHORIZATION)
                && headers.get(AUTHORIZATION) != self.context.latest_headers().get(AUTHORIZATION)
                && mount.member.session().is_some()
                && !self.context.client.is_stdio(&settings.route)
            {
                mount.member.enqueue(self.context.request(Method::Ping, "{}", headers.clone()));
            }
        }
    }

    /// Starts the members that a reload or a new token has added, and stops those that a reload has removed.
    fn apply_configuration(&mut self, route: Arc<Route>, excluded: Vec<usize>) {
        let context = &self.context;
        if self.route.as_ref().is_some_and(|known| Arc::ptr_eq(known, &route)) && self.excluded == excluded {
            return;
        }

        let is_reload = self.route.is_some();
        let were_suspended = std::mem::take(&mut self.suspended);
        let mut former: Vec<&Mount> =
            self.mounts.iter().filter(|mount| !mount.member.is_excluded).chain(&were_suspended).collect();
        let mut mounts = Vec::with_capacity(route.members.len());
        for (position, MergedMember { route: path, prefix, .. }) in route.members.iter().enumerate() {
            let known =
                former.iter().position(|mount| mount.member.path == *path).map(|index| former.remove(index));
            let is_excluded = excluded.contains(&position);
            let was_suspended = were_suspended.iter().any(|mount| mount.member.path == *path);
            if let Some(Mount { member, .. }) = known.filter(|_| is_excluded != was_suspended) {
                announce_lists(member);
            }
            if is_excluded {
                self.suspended.extend(known.cloned());
                mounts.push(Mount { member: Member::excluded(context, path), prefix: prefix.clone() });
                continue;
            }

            let member = match known {
                Some(mount) => mount.member.clone(),
                None => {
                    let index = self.resumed.iter().rposition(|session| session.route == *path);
                    upkeep::start(context, path, index.map(|index| self.resumed.remove(index)))
                }
            };

            // A member whose capabilities are still unknown announces its lists once it opens.
            let has_new_names = is_reload && known.is_none_or(|mount| mount.prefix != *prefix);
            // Only a closed member needs this check: an open member's route announces new rules on the member's stream.
            let has_new_settings = is_reload
                && member.session().is_none()
                && member.current_entry(&context.latest_headers()).is_none();
            if has_new_names || has_new_settings {
                announce_lists(&member);
            }
            mounts.push(Mount { member, prefix: prefix.clone() });
        }

        for mount in former {
            mount.member.record_loss();
            mount.member.removed.cancel();
            context.pins.locked().remove_member(&mount.member.path);
        }
        record_absent(context, &self.mounts, &mounts);
        self.mounts = mounts.into();
        if !route.is_merged() {
            context.stop.cancel(); // the session continues at the route's new upstream
        }

        self.may_challenge = route.members.iter().any(|member| {
            member.passed_headers.contains(&AUTHORIZATION) || context.client.has_scope_rules(&member.route)
        });
        self.route = Some(route);
        self.excluded = excluded;
    }

    fn start_request(
        &mut self,
        progress_token: Option<Id>,
        request: Outgoing,
        refusal: Option<oneshot::Sender<Response>>,
    ) {
        let (id, method) = (request.json.id(), request.json.method());
        let (cancellation, cancelled) = oneshot::channel();
        self.cancellations.retain(|_, cancellation| !cancellation.is_closed());
        self.cancellations.insert(Id::from_raw(id), cancellation);
        let call = Call {
            request,
            mounts: self.mounts.clone(),
            context: self.context.clone(),
            member: Mutex::default(),
            progress_token,
            asked_by: None,
            exchange: None,
        };

        // Keep the sender only if a refusal is possible, because the head of the client's response waits until it is
        // dropped.
        let may_be_challenged = self.may_challenge && call.request.headers.contains_key(AUTHORIZATION);
        let refusal = refusal.filter(|_| may_be_challenged || method == Method::Resume);
        let is_resumed = self.is_resumed;
        // The node replays the log level and subscriptions before the session continues. Answer at once, so that no
        // member delays the takeover.
        let is_replayed = is_resumed && !self.context.ledger.is_bound() && method != Method::Initialize;
        self.context.spawn(async move {
            if is_replayed {
                call.context.send(call.result("{}")).await;
                call.serve().await;
            } else if let Some(response) = serve_until_cancelled(&call, is_resumed, cancelled).await {
                if let Some(sender) = refusal
                    && let Some(refusal) = call.refusal(&response)
                {
                    let _ = sender.send(refusal);
                }
                call.context.send(response).await;
            }
        });
    }

    /// Sends a response or progress to the member whose request it concerns.
    fn return_to_member(&self, Outgoing { json, headers }: Outgoing, wrapped: &[&str]) {
        let Some((path, json)) = member_ids::unwrap(json, wrapped) else { return };
        if let Some(mount) =
            self.suspended.iter().chain(&*self.mounts).find(|mount| mount.member.path == path)
        {
            let json = mount.member.client_tasks.for_member(json, &path);
            mount.member.enqueue(Outgoing { json, headers });
        }
    }
}

impl Drop for Merger {
    fn drop(&mut self) {
        self.context.stop.cancel();
    }
}

fn announce_lists(member: &Arc<Member>) {
    if let Some(capabilities) = member.capabilities() {
        let announcing = member.clone();
        member.context.spawn(async move { announcing.announce_lists(capabilities).await });
    }
}

/// Returns the response, or `None` if the request is cancelled before it has one.
async fn serve_until_cancelled(
    call: &Call,
    is_resumed: bool,
    cancelled: oneshot::Receiver<Outgoing>,
) -> Option<Message> {
    let (id, method) = (call.request.json.id(), call.request.json.method());
    let mut serving = pin!(async {
        match ListKind::ALL.into_iter().find(|kind| kind.method() == method) {
            Some(kind) => {
                let freshness = call.context.take_freshness(kind);
                let response =
                    joining::respond(&call.mounts, kind, freshness, id, &call.request.headers).await;
                call.context.ledger.save().await; // saves the name filters of lists taken from the cache
                response
            }
            None if method == Method::Initialize => {
                handshake::respond(&call.context, &call.mounts, id, is_resumed).await
            }
            None => call.serve().await,
        }
    });

    let cancellation = tokio::select! {
        biased;
        Ok(cancellation) = cancelled => cancellation,
        response = &mut serving => return Some(response),
    };

    // If no member has received the request yet, just drop it.
    let member = call.member.locked().take()?;
    let id = Id::from_raw(id);
    member.cancelled.locked().insert(id.clone());
    member.enqueue(cancellation);
    let response = timeout(CANCEL_GRACE, serving).await.ok();
    member.cancelled.locked().remove(&id);
    response
}
