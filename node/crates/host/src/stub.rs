//! A session's channel to its hub, or to its own process at another node. When the process sleeps, moves or restarts,
//! the stub attaches to the next one, and replays the handshake, the subscriptions, and the requests that have not run.
//! If the route ends sessions with their process, the stub ends instead, so that no call reaches the next process.

mod inbox;
mod peer;

use crate::RestartPace;
use crate::actor::{Attachment, INPUT_CAPACITY, OUTPUT_CAPACITY};
use crate::hubs::Hubs;
use crate::link::{AlwaysTrue, Cause, Explanation, JoinError, JoinRequest};
use crate::machine::Ending;
use crate::permits::Priority;
use crate::process::LaunchSpec;
use crate::profile::{Profile, downgrade_response};
use crate::remote::{self, Placed};
use crate::timers::LISTENER_RETRY;
use bytes::Bytes;
use inbox::Inbox;
use peer::ServerNode;
use proto::id::{NodeRef, Principal};
use proto::wire::{KeyDerivation, Reason, StartFailure, StateContent, StateFailure, StateId, StateRef};
use ringway_mcp::call_signal::CallSignal;
use ringway_mcp::channel::{CallGate, Channel};
use ringway_mcp::memory::MemoryMessage;
use ringway_mcp::open_work::WorkTracker;
use ringway_mcp::{self as mcp, Id, Kind, Message, Method, NotificationTarget};
use ringway_runtime::awake::timeout;
use ringway_runtime::{BoxFuture, boxed};
use ringway_state::StateError;
use serde_json::json;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// The first id of replayed requests, whose responses are dropped: one above the largest safe JSON integer.
const REPLAY_ID: u64 = 1 << 53;
/// Limits on the number and size of the subscriptions that are replayed.
const SETTINGS_MAX: usize = 1_024;
const SETTING_LEN_MAX: usize = 8 * 1024;

/// Provides a session in front of a server that has none, given the client's `initialize`. Yields `None` if the server
/// does not speak MCP 2026-07-28.
pub type Translate = fn(Bytes, Channel) -> BoxFuture<'static, Option<Channel>>;

/// Returns a channel to the caller's server. The first request opens the connection.
pub fn stub(
    hubs: Arc<Hubs>,
    launch: LaunchSpec,
    caller: Principal,
    key_derivation: Option<KeyDerivation>,
    translate: Translate,
) -> Channel {
    spawn(hubs, launch, caller, key_derivation, Target::Hub(translate), None)
}

/// Returns a channel to a session's own server, whose `first` process runs at another node.
pub(crate) fn session_stub(
    hubs: Arc<Hubs>,
    launch: LaunchSpec,
    state: Option<StateRef>,
    offer_id: Option<StateId>,
    first: Attachment,
) -> (Channel, CallGate) {
    let (peer, watched) = watch::channel(first.peer);
    let gate = peer::gate(hubs.clone(), watched);
    (
        spawn(
            hubs,
            launch,
            Principal::ANYONE,
            None,
            Target::Session(OwnProcess { state, offer_id, peer }),
            Some(first),
        ),
        gate,
    )
}

enum Target {
    Hub(Translate),
    Session(OwnProcess),
}

struct OwnProcess {
    state: Option<StateRef>,
    /// The id for a state that the server may offer, until the session's `initialize` is answered.
    offer_id: Option<StateId>,
    /// The node that the session's [gate](peer::gate) waits for.
    peer: watch::Sender<Option<NodeRef>>,
}

impl Target {
    fn set_peer(&self, node: Option<NodeRef>) {
        if let Self::Session(process) = self {
            process.peer.send_replace(node);
        }
    }
}

fn spawn(
    hubs: Arc<Hubs>,
    launch: LaunchSpec,
    caller: Principal,
    key_derivation: Option<KeyDerivation>,
    target: Target,
    first: Option<Attachment>,
) -> Channel {
    let (to, input) = mpsc::channel(INPUT_CAPACITY);
    let (output, from) = mpsc::channel(OUTPUT_CAPACITY);
    let join = JoinRequest {
        caller,
        key_derivation,
        profile: Profile::sessionless(launch.env.clone()),
        is_passive: false,
        is_for_listener: launch.priority == Priority::Listener,
        search: None,
        link: None,
        can_translate: AlwaysTrue,
        records_memory: AlwaysTrue,
    };
    let stub = Stub {
        hubs,
        launch: LaunchSpec { priority: Priority::Call, ..launch },
        target,
        join,
        input: Inbox::new(input),
        output: output.clone(),
        initialize: None,
        settings: BTreeMap::new(),
        pending: Vec::new(),
        signals: HashMap::new(),
        successor_work: None,
        has_report: false,
        pace: RestartPace::default(),
    };

    ringway_runtime::spawn(async move {
        tokio::select! { _ = Box::pin(stub.run(first)) => {} () = output.closed() => {} }
    });
    Channel { to, from }
}

/// A setting that is replayed to a new server. The variants are in replay order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ReplayedSetting {
    MemoryOffer,
    Initialized,
    LogLevel,
    Subscription(String),
}

/// Why a session's requests were not run.
enum ConnectError {
    Refused(Explanation),
    NotStarted(Option<StartFailure>),
    InitializeRefused,
    /// The host's own error response to `initialize`.
    NotServed(Message),
}

impl From<JoinError> for ConnectError {
    fn from(error: JoinError) -> Self {
        match error {
            JoinError::Ask(node) => Self::Refused(StateError::OwnedBy(node).to_string().as_str().into()),
            JoinError::Retry(explanation) | JoinError::Failed(explanation) => Self::Refused(explanation),
            JoinError::StartAt { .. } => Self::NotStarted(None),
            JoinError::NotStarted(cause) => Self::NotStarted(Some(cause)),
        }
    }
}

struct Stub {
    hubs: Arc<Hubs>,
    launch: LaunchSpec,
    target: Target,
    join: JoinRequest,
    input: Inbox,
    output: mpsc::Sender<Message>,
    initialize: Option<Message>,
    settings: BTreeMap<ReplayedSetting, Message>,
    pending: Vec<(Id, Message)>,
    /// The latest signal about each pending request.
    signals: HashMap<Id, CallSignal>,
    /// The work begun since the latest reconnect, if there was one. Other work may have been lost with its server.
    successor_work: Option<WorkTracker>,
    /// Whether the present process has reported its memory, which it does once the client has used it.
    has_report: bool,
    pace: RestartPace,
}

impl Stub {
    /// Runs until the session ends, or until it is unknown whether a request has run.
    async fn run(mut self, mut first: Option<Attachment>) -> Option<()> {
        let (mut previous, mut crashed_after) = (None, None);
        loop {
            if first.is_none() {
                self.target.set_peer(None);
                self.wait_for_demand(previous, crashed_after).await?;
                self.pace = self.pace.for_next_server();
            }
            let began = Instant::now();
            let connected = match first.take() {
                Some(attachment) => Ok(attachment),
                None => Box::pin(self.connect_while_reading()).await,
            };
            let ending = match connected {
                Ok(attachment) => Ok(self.forward(attachment).await?),
                Err(error) => Err(error),
            };
            previous = ending.as_ref().ok().copied();
            let has_crashed = matches!(
                ending,
                Ok(Ending::Broken | Ending::NotStarted(_)) | Err(ConnectError::NotStarted(_))
            );
            crashed_after = has_crashed.then(|| began.elapsed());
            match ending {
                // A session's owner handles the loss of the session's own process, wherever that has run.
                Ok(Ending::Broken) if self.has_calls() || matches!(self.target, Target::Session(_)) => {
                    return None;
                }
                Ok(Ending::Released | Ending::Moved | Ending::Broken) if self.ends_with_process() => {
                    return self.refuse_remaining(ended_error).await;
                }
                Ok(Ending::Released | Ending::Moved | Ending::Broken) => {
                    let work = self.successor_work.insert(WorkTracker::default());
                    for (id, request) in &self.pending {
                        work.on_request(|| id.clone(), request, Instant::now());
                    }
                }
                _ if self.join.is_passive && !self.has_calls() => {}
                Ok(Ending::NotStarted(cause)) => {
                    self.fail_all(ConnectError::NotStarted(cause), began).await?
                }
                Err(error) => self.fail_all(error, began).await?,
            }
            self.join.is_for_listener = false;
        }
    }

    fn has_calls(&self) -> bool {
        self.pending.iter().any(|(_, request)| !request.method().is_streaming())
    }

    fn is_pending(&self, method: Method) -> bool {
        self.pending.iter().any(|(_, request)| request.method() == method)
    }

    fn is_shared(&self) -> bool {
        self.hubs.launcher.current(&self.launch).command.state.is_shared()
    }

    /// Returns whether the client has used the present process, and its route allows it no other.
    fn ends_with_process(&self) -> bool {
        self.has_report && self.hubs.launcher.current(&self.launch).command.ends_sessions
    }

    /// Takes no more input, and answers all requests that are left. None of them has run.
    async fn refuse_remaining(&mut self, error: impl Fn(&Message) -> Message) -> Option<()> {
        self.input.close(); // before a client can react to its error
        while let Some(message) = self.input.recv().await {
            self.record_for_replay(&message);
        }
        for (_, request) in self.pending.iter().filter(|(_, request)| !request.method().is_streaming()) {
            self.output.send(error(request)).await.ok()?;
        }
        Some(())
    }

    /// Waits until a request, a subscription or a move needs the server. Returns `None` if the session ends first.
    async fn wait_for_demand(
        &mut self,
        previous: Option<Ending>,
        crashed_after: Option<Duration>,
    ) -> Option<()> {
        let was_planned = matches!(previous, Some(Ending::Released | Ending::Moved));
        let mut listener_due = Instant::now() + if was_planned { Duration::ZERO } else { LISTENER_RETRY };
        self.join.is_passive = false;
        let subscription_count = self.pending.len();
        let is_listener = subscription_count > 0
            || previous == Some(Ending::Moved)
            || matches!(self.settings.last_key_value(), Some((ReplayedSetting::Subscription(_), _)));
        while !self.has_calls() && self.pending.len() <= subscription_count {
            tokio::select! {
                biased;
                input = self.input.recv() => match input? {
                    ping if matches!((ping.method(), ping.kind()), (Method::Ping, Kind::Request { .. })) => {
                        self.output.send(Message::result(ping.id(), "{}")).await.ok()?;
                    }
                    message => self.record_for_replay(&message),
                },
                () = sleep_until(listener_due), if is_listener => {
                    if let Some(Err(due)) = crashed_after.map(|age| self.pace.try_start(age)) {
                        listener_due = due;
                        continue;
                    }
                    self.join.is_passive = true;
                    break;
                }
            }
        }
        Some(())
    }

    async fn connect_while_reading(&mut self) -> Result<Attachment, ConnectError> {
        let mut input = std::mem::take(&mut self.input);
        let output = self.output.clone();
        let connected = tokio::select! {
            biased;
            connected = self.connect() => connected,
            never = input.answer_timeouts(&output) => match never {},
        };
        self.input = input;
        connected
    }

    /// Attaches to the hub, and makes the session's handshake. A process without a session is reached by a translator.
    async fn connect(&mut self) -> Result<Attachment, ConnectError> {
        loop {
            let mut attachment = self.attach().await?;
            let Some(initialize) = self.initialize.clone() else { return Ok(attachment) };
            let Some(mut response) = self.handshake(&mut attachment, &initialize).await? else { continue };

            // The bridge translates the new sessions of a shared server, since all of the route's sessions need that.
            let is_new = self.is_pending(Method::Initialize);
            let lacks_session = mcp::error_code(&response) == Some(mcp::UNSUPPORTED_VERSION);
            if !is_new && mcp::error_code(&response) == Some(mcp::NOT_SERVED) {
                return Err(ConnectError::NotServed(response));
            }
            if response.is_error()
                && (!is_new || (lacks_session && !self.is_shared()))
                && let Some(channel) = self.open_translator(&initialize).await
            {
                attachment = Attachment { channel, ending: boxed(async { Ending::Broken }), peer: None };
                response = self.handshake(&mut attachment, &initialize).await?.unwrap_or(response);
            }

            if is_new {
                self.deliver(downgrade_response(&initialize, response)).await;
            } else if response.is_error() {
                return Err(ConnectError::InitializeRefused);
            }
            return Ok(attachment);
        }
    }

    async fn attach(&self) -> Result<Attachment, JoinError> {
        let Target::Session(OwnProcess { state, offer_id, .. }) = &self.target else {
            return self.hubs.connect(&self.launch, &self.join).await;
        };
        let priority = if self.join.is_passive { Priority::Listener } else { Priority::Call };
        let launch = LaunchSpec { priority, ..self.hubs.launcher.current(&self.launch) };
        Ok(match remote::place(&self.hubs, &launch, state.as_ref(), *offer_id).await? {
            Placed::AtPeer(attachment, _) => attachment,
            Placed::Here(started) => {
                started.actor.update(|machine| machine.gate.offer_id = *offer_id);
                self.hubs.adopt(&launch, started.actor);
                started.attachment
            }
        })
    }

    async fn open_translator(&self, initialize: &Bytes) -> Option<Channel> {
        let Target::Hub(translate) = self.target else { return None };
        let server = stub(
            self.hubs.clone(),
            self.launch.clone(),
            self.join.caller,
            self.join.key_derivation,
            translate,
        );
        timeout(self.launch.command.start_timeout, translate(initialize.clone(), server)).await.ok()?
    }

    /// Returns the response to `initialize`, or `None` if the process has left the session to the next one.
    async fn handshake(
        &mut self,
        attachment: &mut Attachment,
        initialize: &Message,
    ) -> Result<Option<Message>, ConnectError> {
        let _ = attachment.channel.to.send(initialize.clone().into()).await;
        // The hub applies `start_timeout` and knows the cause. This timeout is for a hub that stays silent.
        let margin = LISTENER_RETRY + self.hubs.launcher.states.network().takeover_time_max();
        let time_max = self.launch.command.start_timeout.saturating_add(margin);
        let node = ServerNode::new(&self.hubs, attachment.peer);
        loop {
            let message = tokio::select! {
                biased;
                message = timeout(time_max, attachment.channel.from.recv()) => message,
                never = node.keep_probing() => match never {},
            };
            let Some(message) = message.map_err(|_| ConnectError::NotStarted(None))? else { break };
            match message.kind() {
                Kind::Response { .. } => return Ok(Some(message)),
                Kind::Notification(_) if !self.is_pending(Method::Initialize) => {}
                Kind::Notification(_) | Kind::Request { .. } => _ = self.output.send(message).await,
            }
        }
        match attachment.ending.as_mut().await {
            Ending::Released | Ending::Moved => Ok(None),
            Ending::Broken if node.is_lost() => Ok(None),
            Ending::Broken => Err(ConnectError::NotStarted(None)),
            Ending::NotStarted(cause) => Err(ConnectError::NotStarted(cause)),
        }
    }

    /// Forwards messages in both directions until the attachment ends. Returns `None` if the session ends first.
    async fn forward(&mut self, Attachment { mut channel, ending, peer }: Attachment) -> Option<Ending> {
        self.target.set_peer(peer);
        self.has_report = false;
        let hubs = self.hubs.clone();
        let node = ServerNode::new(&hubs, peer);
        let renumber = |(setting, id): (&Message, u64)| {
            setting.renumber(id).map_or(setting.clone(), |(request, _)| request)
        };
        let mut outbox: VecDeque<_> = self.settings.values().zip(REPLAY_ID..).map(renumber).collect();
        // Read the waiting input first, because a request that it cancels must not run.
        for _ in 0..self.input.len() {
            let message = self.input.recv().await?;
            self.record_for_replay(&message);
            if !matches!(message.kind(), Kind::Request { .. }) {
                outbox.push_back(message);
            }
        }
        for (id, request) in &self.pending {
            outbox.push_back(request.clone());
            outbox.extend(self.signals.get(id).map(|signal| signal.to_message(request.id())));
        }
        self.expire_unsent(&mut outbox).await?;
        if self.successor_work.is_some() {
            self.announce_possible_updates().await?;
        }
        // A closed link may still deliver kept responses for a long time, and its node may have returned by their end.
        let mut was_lost_at_close = None;
        loop {
            tokio::select! {
                biased;
                () = channel.to.closed(), if was_lost_at_close.is_none() => {
                    was_lost_at_close = Some(node.is_lost());
                }
                Some(permit) = node.reserve(&channel.to), if !outbox.is_empty() => {
                    permit.send(outbox.pop_front()?.into());
                }
                message = channel.from.recv() => match message {
                    Some(message) => self.deliver(message).await?,
                    None => break,
                },
                input = self.input.recv(), if outbox.len() < INPUT_CAPACITY => {
                    let message = input?;
                    self.record_for_replay(&message);
                    peer::enqueue(&mut outbox, message);
                    self.expire_unsent(&mut outbox).await?;
                }
                never = node.keep_probing(), if self.has_calls() => match never {},
            }
        }

        let ending = ending.await;
        let was_lost = was_lost_at_close == Some(true) || node.is_lost();
        let is_rescued = ending == Ending::Broken
            && peer.is_some()
            && Box::pin(self.rescue_calls(was_lost, &outbox)).await?;
        Some(if is_rescued { Ending::Released } else { ending })
    }

    /// Tells the client to read its subscribed resources again. Other sessions may have changed them while this session
    /// was not attached.
    async fn announce_possible_updates(&self) -> Option<()> {
        for setting in self.settings.keys() {
            if let ReplayedSetting::Subscription(uri) = setting {
                let update = Message::notification(Method::ResourceUpdated, json!({ "uri": uri }));
                self.output.send(update).await.ok()?;
            }
        }
        Some(())
    }

    async fn deliver(&mut self, mut message: Message) -> Option<()> {
        if let Target::Session(process) = &mut self.target
            && let Some(id) = process
                .offer_id
                .take_if(|_| self.initialize.as_ref().is_some_and(|request| message.responds_to(request)))
            && mcp::supports_session_state(&message)
        {
            process.state =
                Some(StateRef::new(id, StateContent::Text, self.hubs.launcher.states.network().me().name));
        }

        if let Some(work) = &mut self.successor_work
            && work.on_server_message(&message, Instant::now())
            && let Some(lost) = mcp::work::lost_work_error(&message)
        {
            message = lost;
        }

        self.has_report |= matches!(message.memory(), Some(MemoryMessage::Report(_)));

        let is_expected = match message.kind() {
            Kind::Response { id } => self.remove_pending(&Id::from_raw(id)),
            Kind::Notification(NotificationTarget::Cancelled(id)) if self.initialize.is_none() => {
                self.remove_pending(id)
            }
            Kind::Notification(_) | Kind::Request { .. } => true,
        };
        if is_expected {
            self.output.send(message).await.ok()?;
        }
        Some(())
    }

    fn remove_pending(&mut self, id: &Id) -> bool {
        self.signals.remove(id);
        self.pending.extract_if(.., |(pending, _)| pending == id).count() > 0
    }

    /// Records the parts of a client's message that may have to be replayed.
    fn record_for_replay(&mut self, message: &Message) {
        if let Some((signal, id)) = CallSignal::read(message) {
            let id = Id::from_raw(&id);
            if self.pending.iter().any(|(pending, _)| *pending == id) {
                self.signals.insert(id, signal);
            }
            return;
        }
        match message.kind() {
            Kind::Request { id, .. } => {
                if let Some(work) = &mut self.successor_work {
                    work.on_request(|| Id::from_raw(id), message, Instant::now());
                }
                self.pending.push((Id::from_raw(id), message.clone()));
            }
            Kind::Notification(NotificationTarget::Cancelled(id)) => {
                self.remove_pending(id);
                if let Some(work) = &mut self.successor_work {
                    work.on_cancel(id, Instant::now());
                }
            }
            Kind::Notification(_) | Kind::Response { .. } => {}
        }

        let subscription = || ReplayedSetting::Subscription(mcp::resource_uri(message).unwrap_or_default());
        let fits = self.settings.len() < SETTINGS_MAX && message.len() < SETTING_LEN_MAX;
        match (message.method(), message.kind()) {
            (Method::Initialize, Kind::Request { .. }) => {
                self.join.profile.read_initialize(message);
                self.initialize.replace(message.detached())
            }
            (Method::Initialized, _) => {
                self.settings.insert(ReplayedSetting::Initialized, message.detached())
            }
            (Method::SetLevel, _) => self.settings.insert(ReplayedSetting::LogLevel, message.detached()),
            (Method::Subscribe, _) if fits => self.settings.insert(subscription(), message.detached()),
            (Method::Unsubscribe, _) => self.settings.remove(&subscription()),
            _ if message.memory() == Some(MemoryMessage::Offer) => {
                self.settings.insert(ReplayedSetting::MemoryOffer, message.clone())
            }
            _ => None,
        };
    }

    /// Fails the pending requests after an attempt to connect, which started at `began`. Returns `None` if the stub
    /// must end.
    async fn fail_all(&mut self, mut error: ConnectError, began: Instant) -> Option<()> {
        let (launch, spawner) = (self.hubs.launcher.current(&self.launch), &self.hubs.launcher.spawner);
        if let ConnectError::NotStarted(cause) = error {
            if let Some(cause) = cause {
                spawner.record_shared_start_failure(&launch, cause);
            }
            // The client would mistake an error response for the server's refusal. The bridge reports the cause.
            if self.is_pending(Method::Initialize) || self.is_pending(Method::Discover) {
                return None;
            }
        }
        let lacks_room = matches!(
            error,
            ConnectError::NotServed(_)
                | ConnectError::Refused(Explanation { cause: Some(Cause::NoRoom { .. }), .. })
        );
        if !self.is_shared()
            && !lacks_room
            && let Some(cause) = spawner.start_failure_since(&launch, began).await
        {
            error = ConnectError::NotStarted(Some(cause));
        }

        let mut data = json!({ "mayHaveRun": false });
        let (reason, why) = match error {
            ConnectError::NotStarted(Some(cause)) => {
                (Reason::UpstreamUnreachable, format!("the server did not start; it {cause}"))
            }
            ConnectError::NotStarted(None) => {
                (Reason::UpstreamUnreachable, "the server did not respond to initialize".into())
            }
            ConnectError::NotServed(response) => {
                let reason = mcp::host_reason(&response);
                let text: String = response.get(&["error", "message"]).unwrap_or_default();
                (reason.unwrap_or(Reason::UpstreamInvalid), format!("its server did not start. {text}"))
            }
            ConnectError::InitializeRefused => {
                (Reason::UpstreamInvalid, "the server has refused initialize".into())
            }
            ConnectError::Refused(Explanation { text, cause: Some(Cause::NoRoom { limit }) }) => {
                data = mcp::not_served_data(Reason::Limited(limit), false);
                if !self.join.is_for_listener {
                    self.hubs.launcher.permits.count_refusal();
                }
                (Reason::Limited(limit), format!("its server can't start: {text}"))
            }
            ConnectError::Refused(Explanation { text, cause }) => {
                if let Some(cause) = cause {
                    data["stateFailure"] = json!(cause);
                }
                let reason = Reason::StateUnavailable(StateFailure::Other);
                (reason, format!("the server's state is unavailable: {text}"))
            }
        };
        data["reason"] = reason.word().into();

        if !(lacks_room && self.join.is_for_listener) {
            tracing::warn!(route = launch.route, caller = %self.join.caller, why, "can't reach the stdio server that holds a caller's state");
        }
        let text = format!("The request was not run, because {why}");
        self.signals.clear();
        for (_, request) in std::mem::take(&mut self.pending) {
            self.output.send(Message::error(request.id(), mcp::NOT_SERVED, &text, Some(&data))).await.ok()?;
        }
        Some(())
    }
}

fn ended_error(request: &Message) -> Message {
    let text = "The request has not run, because the server that this client has used has ended";
    Message::not_served(request.id(), text, Reason::UpstreamBroke, false)
}
