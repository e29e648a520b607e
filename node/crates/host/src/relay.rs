//! A session's channel to its caller's server. When the server moves or restarts, the relay reconnects and replays the
//! handshake, the subscriptions, and the requests that have not run.

use super::hubs::Hubs;
use super::join::{ConnectError, JoinRequest};
use super::process::LaunchSpec;
use super::profile::{Profile, downgrade_response, requested_revision};
use super::remote::pipe;
use bytes::Bytes;
use proto::id::Principal;
use proto::wire::Reason;
use ringway_mcp::channel::{Channel, ServerBoundMessage};
use ringway_mcp::work_ledger::WorkLedger;
use ringway_mcp::{self as mcp, Id, Json, NOT_SERVED, NotificationTarget, Rpc, modern};
use ringway_runtime::BoxFuture;
use ringway_state::FrameLink;
use serde_json::json;
use serde_json::value::RawValue;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

/// Reconnect interval for a session that only listens.
const LISTENER_RETRY: Duration = Duration::from_secs(2);
/// The first id of replayed requests, whose responses are dropped: one above the largest safe JSON integer.
const REPLAY_ID: u64 = 1 << 53;
const OUTBOX_MAX: usize = 8;
/// Limits on the number and size of the subscriptions that are replayed.
const SETTINGS_MAX: usize = 1_024;
const SETTING_LEN_MAX: usize = 8 * 1024;

/// Provides a session in front of a server that has none, given the client's `initialize`. Yields `None` if the server
/// does not speak MCP 2026-07-28.
pub type Translate = fn(Bytes, Channel) -> BoxFuture<'static, Option<Channel>>;

/// Returns a channel to the caller's server. The first request opens the connection.
pub fn relay(hubs: Arc<Hubs>, launch: LaunchSpec, caller: Principal, translate: Translate) -> Channel {
    let (to, input) = mpsc::channel(OUTBOX_MAX);
    let (output, from) = mpsc::channel(2);
    let profile = Profile::sessionless(launch.env.clone());
    let is_for_listener = launch.priority == crate::Priority::Listener;
    let relay = Relay {
        hubs,
        launch,
        translate,
        join: JoinRequest { caller, profile, is_passive: false, is_for_listener },
        input,
        output: output.clone(),
        initialize: None,
        settings: BTreeMap::new(),
        pending: Vec::new(),
        successor_work: None,
    };

    ringway_runtime::spawn(async move {
        tokio::select! { _ = Box::pin(relay.run()) => {} () = output.closed() => {} }
    });
    Channel { to, from }
}

/// A setting that is replayed to a new server. The variants are in replay order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ReplayedSetting {
    Initialized,
    LogLevel,
    Subscription(String),
}

struct RelayedRequest {
    id: Box<RawValue>,
    message: Bytes,
    is_streaming: bool,
    is_handshake: bool,
}

struct Relay {
    hubs: Arc<Hubs>,
    launch: LaunchSpec,
    translate: Translate,
    join: JoinRequest,
    input: mpsc::Receiver<ServerBoundMessage>,
    output: mpsc::Sender<mcp::Message>,
    initialize: Option<Bytes>,
    settings: BTreeMap<ReplayedSetting, Bytes>,
    pending: Vec<RelayedRequest>,
    /// The work begun since the latest reconnect, if there was one. Other work may have been lost with its server.
    successor_work: Option<WorkLedger>,
}

impl Relay {
    /// Runs until the session ends, or until it is unknown whether a request has run.
    async fn run(mut self) -> Option<()> {
        loop {
            self.wait_for_demand().await?;
            let began = Instant::now();
            let error = match self.connect().await {
                Ok(link) => self.forward(link).await?.err(),
                Err(error) => Some(error),
            };
            self.join.is_for_listener = false;
            self.launch.priority = crate::Priority::Call;
            match error {
                None => {
                    let work = self.successor_work.insert(WorkLedger::default());
                    for RelayedRequest { id, message, .. } in &self.pending {
                        work.on_request(|| Id::from_raw(id), message, tokio::time::Instant::now());
                    }
                }
                Some(_) if self.join.is_passive && !self.has_calls() => {}
                Some(error) => self.fail_all(error, began).await?,
            }
        }
    }

    fn has_calls(&self) -> bool {
        self.pending.iter().any(|request| !request.is_streaming)
    }

    /// Waits until a request or a subscription needs the server. Returns `None` if the session ends first.
    async fn wait_for_demand(&mut self) -> Option<()> {
        self.join.is_passive = false;
        let subscription_count = self.pending.len();
        let is_listener = subscription_count > 0
            || matches!(self.settings.last_key_value(), Some((ReplayedSetting::Subscription(_), _)));
        while !self.has_calls() && self.pending.len() <= subscription_count {
            tokio::select! {
                input = self.input.recv() => {
                    let message = input?.message.into_bytes();
                    match Rpc::read(Json::valid(&message)) {
                        Ok(Rpc::Request { id, method, .. }) if method == "ping" => {
                            self.output.send(mcp::Message::result(id, &json!({}))).await.ok()?;
                        }
                        _ => self.record_for_replay(&message),
                    }
                }
                () = sleep(LISTENER_RETRY), if is_listener => {
                    self.join.is_passive = true;
                    break;
                }
            }
        }
        Some(())
    }

    async fn connect(&self) -> Result<FrameLink, ConnectError> {
        let is_answered =
            |initialize: &&Bytes| self.pending.iter().all(|request| request.message != **initialize);
        loop {
            let mut link = self.hubs.connect(&self.launch, &self.join).await?;
            let Some(initialize) = self.initialize.as_ref().filter(is_answered) else { return Ok(link) };
            let mut is_open = self.replay_initialize(&mut link, initialize).await;
            // A reload may have replaced a shared server with one that has no sessions.
            if matches!(is_open, Err(ConnectError::InitializeRefused)) && self.is_shared() {
                let server = relay(self.hubs.clone(), self.launch.clone(), self.join.caller, self.translate);
                let translating =
                    timeout(self.launch.command.start_timeout, (self.translate)(initialize.clone(), server));
                link = into_link(translating.await.ok().flatten().ok_or(ConnectError::InitializeRefused)?);
                is_open = self.replay_initialize(&mut link, initialize).await;
            }
            if is_open? {
                return Ok(link);
            }
        }
    }

    /// Returns `false` if the hub closes before it responds.
    async fn replay_initialize(
        &self,
        link: &mut FrameLink,
        initialize: &Bytes,
    ) -> Result<bool, ConnectError> {
        let _ = link.send(with_id(initialize, REPLAY_ID)).await;
        loop {
            let message = timeout(self.launch.command.start_timeout, link.from.recv()).await;
            let message = message.ok().flatten().ok_or(ConnectError::NotStarted(None))?;
            if let Some(error) = ConnectError::from_frame(&message) {
                return Err(error);
            }
            match modern::message_target(&message) {
                _ if message.is_empty() => return Ok(false),
                modern::MessageTarget::Response { is_error: false, .. } => return Ok(true),
                modern::MessageTarget::Response { .. } => return Err(ConnectError::InitializeRefused),
                modern::MessageTarget::ServerRequest(_) => {
                    drop(self.output.send(crate::typed(message)).await)
                }
                modern::MessageTarget::Request(_)
                | modern::MessageTarget::Cancel(_)
                | modern::MessageTarget::Log
                | modern::MessageTarget::Nothing => {}
            }
        }
    }

    fn is_shared(&self) -> bool {
        self.hubs.current_launch(&self.launch).command.state.is_shared()
    }

    /// Forwards messages in both directions until the link closes. Returns `None` if the relay must end.
    async fn forward(&mut self, FrameLink { to, mut from }: FrameLink) -> Option<Result<(), ConnectError>> {
        let pending = self.pending.iter().map(|request| request.message.clone());
        let settings = self.settings.values().zip(REPLAY_ID + 1..).map(|(message, id)| with_id(message, id));
        let mut outbox: VecDeque<_> = settings.chain(pending).collect();
        if self.successor_work.is_some() && self.is_shared() {
            self.announce_possible_updates().await?;
        }
        loop {
            tokio::select! {
                biased;
                Ok(permit) = to.reserve(), if !outbox.is_empty() => permit.send(outbox.pop_front()?),
                message = from.recv() => match message {
                    None => return (!self.has_calls()).then_some(Ok(())),
                    Some(message) if message.is_empty() => return Some(Ok(())),
                    Some(message) => match ConnectError::from_frame(&message) {
                        Some(error) => return Some(Err(error)),
                        None => self.deliver(message).await?,
                    },
                },
                input = self.input.recv(), if outbox.len() < OUTBOX_MAX => {
                    let message = input?.message.into_bytes();
                    self.record_for_replay(&message);
                    outbox.push_back(message);
                }
            }
        }
    }

    /// Tells the client to read its subscribed resources again. Other callers may have changed them while this session
    /// was not connected.
    async fn announce_possible_updates(&self) -> Option<()> {
        for setting in self.settings.keys() {
            if let ReplayedSetting::Subscription(uri) = setting {
                let method = "notifications/resources/updated";
                let update = json!({ "jsonrpc": "2.0", "method": method, "params": { "uri": uri } });
                self.output.send(crate::typed(update.to_string())).await.ok()?;
            }
        }
        Some(())
    }

    async fn deliver(&mut self, mut message: Bytes) -> Option<()> {
        if let Some(initialize) =
            self.initialize.as_ref().filter(|_| !self.settings.contains_key(&ReplayedSetting::Initialized))
        {
            message = downgrade_response(&requested_revision(initialize), message);
        }

        if let (Some(work), Ok(_)) = (&mut self.successor_work, Rpc::read(Json::valid(&message)))
            && work.on_server_message(&crate::typed(message.clone()), tokio::time::Instant::now())
            && let Some(lost) = mcp::work::lost_work_error(&message).map(mcp::Message::into_bytes)
        {
            message = lost;
        }

        if self.complete_pending(&message) {
            self.output.send(crate::typed(message)).await.ok()?;
        }
        Some(())
    }

    /// Removes the request that a server's message ends. Returns whether to forward the message.
    fn complete_pending(&mut self, message: &Bytes) -> bool {
        match Rpc::read(Json::valid(message)) {
            Ok(Rpc::Response { id }) => self.remove_pending(&Id::from_raw(id)),
            Ok(Rpc::Notification { target: NotificationTarget::Cancelled(id), .. })
                if self.initialize.is_none() =>
            {
                self.remove_pending(&id)
            }
            _ => true,
        }
    }

    fn remove_pending(&mut self, id: &Id) -> bool {
        self.pending.extract_if(.., |request| Id::from_raw(&request.id) == *id).count() > 0
    }

    /// Records the parts of a client's message that may have to be replayed.
    fn record_for_replay(&mut self, message: &Bytes) {
        let method = match Rpc::read(Json::valid(message)) {
            Ok(Rpc::Request { id, method, .. }) => {
                if let Some(work) = &mut self.successor_work {
                    work.on_request(|| Id::from_raw(id), message, tokio::time::Instant::now());
                }
                self.pending.push(RelayedRequest {
                    id: id.to_owned(),
                    message: message.clone(),
                    is_streaming: mcp::is_streaming_method(&method),
                    is_handshake: matches!(&*method, "initialize" | "server/discover"),
                });
                method
            }
            Ok(Rpc::Notification { target: NotificationTarget::Cancelled(id), .. }) => {
                self.remove_pending(&id);
                if let Some(work) = &mut self.successor_work {
                    work.on_cancel(&id, tokio::time::Instant::now());
                }
                return;
            }
            Ok(Rpc::Notification { method, .. }) => method,
            Ok(Rpc::Response { .. }) | Err(_) => return,
        };

        // Copy the message, so that it does not pin the request's share of the memory budget.
        let copy = || Bytes::copy_from_slice(message);
        let subscription = || ReplayedSetting::Subscription(mcp::resource_uri(message).unwrap_or_default());
        match &*method {
            "initialize" => {
                self.join.profile.read_initialize(message);
                self.initialize.replace(copy())
            }
            "notifications/initialized" => self.settings.insert(ReplayedSetting::Initialized, copy()),
            "logging/setLevel" => self.settings.insert(ReplayedSetting::LogLevel, copy()),
            "resources/subscribe"
                if self.settings.len() < SETTINGS_MAX && message.len() < SETTING_LEN_MAX =>
            {
                self.settings.insert(subscription(), copy())
            }
            "resources/unsubscribe" => self.settings.remove(&subscription()),
            _ => None,
        };
    }

    /// Fails the pending requests after an attempt to connect, which started at `began`. Returns `None` if the relay
    /// must end.
    async fn fail_all(&mut self, error: ConnectError, began: Instant) -> Option<()> {
        tracing::warn!(route = self.launch.route, caller = %self.join.caller, why = %error, "can't reach the stdio server that holds a caller's state");
        let launch = self.hubs.current_launch(&self.launch);
        let error = if launch.command.state.is_shared() {
            error
        } else {
            let cause = self.hubs.spawner().start_failure_since(&launch, began).await;
            cause.map_or(error, |cause| ConnectError::NotStarted(Some(cause)))
        };

        let (text, reason) = match &error {
            ConnectError::NotStarted(cause) => {
                if let Some(cause) = cause.filter(|_| launch.command.state.is_shared()) {
                    self.hubs.spawner().record_shared_start_failure(&launch, cause);
                    // End the relay, because the client would mistake an error response for the server's refusal. The
                    // bridge then reports the recorded cause.
                    if self.pending.iter().any(|request| request.is_handshake) {
                        return None;
                    }
                }
                (error.to_string(), Reason::UpstreamUnreachable.word())
            }
            ConnectError::InitializeRefused => (error.to_string(), Reason::UpstreamInvalid.word()),
            ConnectError::Busy
            | ConnectError::Refused(_)
            | ConnectError::OwnedBy(_)
            | ConnectError::OwnerSilent => {
                (format!("the server's state is unavailable: {error}"), "state_unavailable")
            }
        };

        let text = format!("The request was not run, because {text}");
        let mut data = json!({ "reason": reason, "mayHaveRun": false });
        if let Some(cause) = error.cause() {
            data["stateFailure"] = json!(cause);
        }
        for request in std::mem::take(&mut self.pending) {
            self.output.send(mcp::Message::error(&request.id, NOT_SERVED, &text, Some(&data))).await.ok()?;
        }
        Some(())
    }
}

fn with_id(message: &Bytes, id: u64) -> Bytes {
    modern::renumber_request(message, id)
        .map_or_else(|| message.clone(), |(chunks, _)| chunks.concat().into())
}

fn into_link(Channel { to: server, from }: Channel) -> FrameLink {
    let (to, input) = mpsc::channel(OUTBOX_MAX);
    ringway_runtime::spawn(pipe(input, server, |json: Bytes| crate::typed(json).into()));
    let (output, frames) = mpsc::channel(1);
    ringway_runtime::spawn(pipe(from, output, mcp::Message::into_bytes));
    FrameLink { to, from: frames }
}
