//! The state of one member, and the HTTP requests to its route.

use crate::absent::AbsentMember;
use crate::attendance::mark_unattended;
use crate::capabilities::UNREPORTED_LOSS;
use crate::challenge::LastChallenge;
use crate::context::{Context, Outgoing};
use crate::gateway::{MemberEvent, MemberRequest, ServedElsewhere};
use crate::list_cache::Entry;
use crate::list_items::{ListItem, ListItems, ListKind, ListState};
use crate::names::NameFilter;
use crate::obstacles::Obstacles;
use crate::reply::{ErrorResponse, Failure};
use crate::task_ids::ClientTasks;
use crate::watched::Watched;
use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use proto::wire::{MemberSession, Reason};
use ringway_http::headers::{Headers, LAST_EVENT_ID};
use ringway_http::response::Response;
use ringway_mcp::loss::RefusalHold;
use ringway_mcp::{Id, Message, edit};
use ringway_runtime::MutexExt;
use std::collections::{BTreeSet, HashSet, VecDeque};
use std::fmt::Display;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::RwLock;
use tokio_util::sync::CancellationToken;

/// Limit on queued notifications and responses. Equals the limit on requests that may await the client's response.
const OUTBOX_LEN: usize = 1_024;
/// Limit on a member's omitted items that one session reports.
pub(crate) const OMISSIONS_MAX: usize = 20;

/// The state of a member's session.
#[derive(Clone)]
pub(crate) enum SessionState {
    /// No request has needed the member yet.
    Idle,
    Opening,
    Open(Arc<MemberSession>),
    Failed(Failure),
}

/// The progress of a member's [startup](crate::startup).
#[derive(Default)]
pub(crate) struct Startup {
    /// The number of lists being fetched for the cache.
    pub(crate) prefetches: usize,
    /// Whether the member may have received a message from the client.
    pub(crate) is_used: bool,
    /// Whether calls wait until the member has the client's roots.
    pub(crate) holds_calls: bool,
    /// Whether the member has sent `roots/list`.
    pub(crate) wants_roots: bool,
    /// Whether the member has got the response to `roots/list`.
    pub(crate) has_roots: bool,
}

/// One server of a merged route, as one session or caller knows it.
pub(crate) struct Member {
    /// The member route's path.
    pub(crate) path: String,
    /// Whether the member's `require` excludes the caller.
    pub(crate) is_excluded: bool,
    pub(crate) context: Arc<Context>,
    pub(crate) state: Watched<SessionState>,
    pub(crate) startup: Watched<Startup>,
    /// The member's entry in the cache.
    pub(crate) entry: Mutex<Option<Entry>>,
    /// The capabilities assumed for a member that has not been opened yet.
    pub(crate) expected_capabilities: Mutex<Option<u32>>,
    /// Cancelled when the configuration no longer lists the member.
    pub(crate) removed: CancellationToken,
    /// The response to `initialize`, until the merged response has been built from it.
    pub(crate) initialize_response: Mutex<Option<Bytes>>,
    pub(crate) client_tasks: ClientTasks,
    pub(crate) obstacles: Mutex<Obstacles>,
    pub(crate) challenge: LastChallenge,
    /// The subscribed URIs, as the client names them.
    pub(crate) subscriptions: Mutex<BTreeSet<String>>,
    /// A Bloom filter of the names that the member has listed in this session, including before a takeover.
    pub(crate) names: Mutex<NameFilter>,
    /// Whether the client's log level has yet to be sent to the member.
    pub(crate) lacks_log_level: AtomicBool,
    /// Whether the next tool call must be [refused](crate::losses).
    pub(crate) has_unreported_loss: AtomicBool,
    pub(crate) refusal_hold: RefusalHold,
    /// Whether a tool may have returned a result in the member's session.
    pub(crate) has_tool_result: AtomicBool,
    /// Each running call holds a read lock.
    pub(crate) running_calls: RwLock<()>,
    /// The cancelled requests whose streams are still being read.
    pub(crate) cancelled: Mutex<HashSet<Id>>,
    /// Each list is created at its first use, since most members have only tools.
    lists: [OnceLock<Box<Watched<ListState>>>; 4],
    outbox: Watched<VecDeque<Outgoing>>,
    reported: Mutex<BTreeSet<MemberEvent>>,
    omissions: Mutex<BTreeSet<String>>,
}

/// A member, mounted under its current prefix. A reload can change the prefix, and keeps the member.
#[derive(Clone)]
pub(crate) struct Mount {
    pub(crate) member: Arc<Member>,
    pub(crate) prefix: String,
}

impl Mount {
    pub(crate) fn to_absent(&self) -> AbsentMember {
        let names = self.member.names.locked().clone();
        let has_unreported_loss =
            self.member.removed.is_cancelled() && self.member.has_unreported_loss.load(Relaxed);
        AbsentMember {
            path: self.member.path.clone(),
            prefix: self.prefix.clone(),
            names,
            has_unreported_loss,
        }
    }

    /// Returns whether `name` starts with this member's prefix, and that prefix is longer than the prefix of `other`.
    pub(crate) fn outranks(&self, other: &Self, name: &str) -> bool {
        self.prefix.len() > other.prefix.len() && name.starts_with(&self.prefix)
    }

    /// Puts the member's path before the message of its error.
    pub(crate) fn attribute_error(&self, error: Message) -> ErrorResponse {
        edit::prepend(error, &["error", "message"], &format!("Member {}: ", self.member.path))
    }
}

impl Member {
    pub(crate) fn new(context: &Arc<Context>, path: &str, state: SessionState) -> Arc<Self> {
        let names = match &state {
            SessionState::Open(session) => NameFilter(session.names.clone()),
            SessionState::Idle | SessionState::Opening | SessionState::Failed(_) => NameFilter::default(),
        };

        let is_used = matches!(state, SessionState::Open(_));
        let has_unreported_loss =
            matches!(&state, SessionState::Open(session) if session.offers(UNREPORTED_LOSS));
        let member = Self {
            path: path.to_owned(),
            is_excluded: false,
            context: context.clone(),
            startup: Watched::new(Startup { is_used, ..Startup::default() }),
            entry: Mutex::default(),
            expected_capabilities: Mutex::default(),
            state: Watched::new(state),
            removed: CancellationToken::new(),
            initialize_response: Mutex::default(),
            subscriptions: Mutex::default(),
            names: Mutex::new(names),
            lacks_log_level: AtomicBool::new(false),
            has_unreported_loss: AtomicBool::new(has_unreported_loss),
            refusal_hold: RefusalHold::default(),
            has_tool_result: AtomicBool::new(is_used && !has_unreported_loss),
            running_calls: RwLock::new(()),
            cancelled: Mutex::default(),
            lists: Default::default(),
            outbox: Watched::default(),
            reported: Mutex::default(),
            omissions: Mutex::default(),
            client_tasks: ClientTasks::default(),
            obstacles: Mutex::default(),
            challenge: LastChallenge::default(),
        };
        Arc::new(member)
    }

    /// Creates a member that offers nothing and is never opened. It keeps its prefix from the other members.
    pub(crate) fn excluded(context: &Arc<Context>, path: &str) -> Arc<Self> {
        let failure = Failure::not_run(Reason::NoUpstream, "it is not open to this caller");
        let mut member = Self::new(context, path, SessionState::Failed(failure));
        Arc::get_mut(&mut member).expect("the member is new").is_excluded = true;
        *member.expected_capabilities.locked() = Some(0);
        member.removed.cancel();
        member
    }

    pub(crate) fn list(&self, kind: ListKind) -> &Watched<ListState> {
        self.lists[kind as usize].get_or_init(Box::default)
    }

    /// Makes the client's next list request reach this member, whose lists may have changed unannounced.
    pub(crate) fn expire_lists(&self) {
        for list in self.lists.iter().filter_map(OnceLock::get) {
            list.send_modify(|cache| cache.fetched = None);
        }
    }

    /// Returns the latest list, if it is known.
    pub(crate) fn items(&self, kind: ListKind) -> Option<ListItems> {
        if self.may_offer(kind.capability()) {
            self.list(kind).borrow().items.clone()
        } else {
            Some(ListItems::default())
        }
    }

    /// Adds a list to the member's name filter, and to the ledger.
    pub(crate) fn remember_names(&self, kind: ListKind, items: &[ListItem]) {
        let mut names = self.names.locked();
        names.add(kind, items);
        self.context.ledger.set_name_filter(&self.path, &names.0);
    }

    pub(crate) fn session(&self) -> Option<Arc<MemberSession>> {
        match &*self.state.borrow() {
            SessionState::Open(session) => Some(session.clone()),
            SessionState::Idle | SessionState::Opening | SessionState::Failed(_) => None,
        }
    }

    /// Returns the member's capability bits, or `None` while they are unknown.
    pub(crate) fn capabilities(&self) -> Option<u32> {
        self.session().map(|session| session.capabilities).or_else(|| *self.expected_capabilities.locked())
    }

    pub(crate) fn offers(&self, capability: u32) -> bool {
        self.capabilities().is_some_and(|bits| bits & capability != 0)
    }

    pub(crate) fn is_open_with(&self, capability: u32) -> bool {
        self.session().is_some_and(|session| session.offers(capability))
    }

    /// Like [`Self::offers`], but also true while the capabilities are unknown.
    pub(crate) fn may_offer(&self, capability: u32) -> bool {
        self.capabilities().is_none_or(|bits| bits & capability != 0)
    }

    /// Starts to open an idle member.
    pub(crate) fn wake(&self) {
        self.reopen_if(|state| matches!(state, SessionState::Idle));
    }

    /// Starts the next attempt to open a failed member now, unless the caller still lacks a value for it.
    pub(crate) fn retry(&self) {
        if !self.awaits_caller_value() {
            self.force_retry();
        }
    }

    /// Like [`Self::retry`], whatever the caller's values. The missing value may be optional.
    pub(crate) fn force_retry(&self) {
        self.reopen_if(|state| matches!(state, SessionState::Failed(_)) && !self.removed.is_cancelled());
    }

    /// Records that the member's route no longer knows the session `lost`.
    pub(crate) fn mark_lost(&self, lost: &Arc<MemberSession>) {
        self.reopen_if(|state| matches!(state, SessionState::Open(session) if Arc::ptr_eq(session, lost)));
    }

    fn reopen_if(&self, condition: impl FnOnce(&SessionState) -> bool) {
        self.state.send_if_modified(|state| {
            let reopens = condition(state);
            if reopens {
                *state = SessionState::Opening;
            }
            reopens
        });
    }

    /// Wakes the member, and waits for the result of the running attempt to open it, if there is one.
    pub(crate) async fn wait_until_open(&self) -> Result<Arc<MemberSession>, Failure> {
        self.wake();
        loop {
            let changed = self.state.changed();
            match &*self.state.borrow() {
                SessionState::Open(session) => return Ok(session.clone()),
                SessionState::Failed(failure) => return Err(failure.clone()),
                SessionState::Idle | SessionState::Opening => {}
            }
            changed.await;
        }
    }

    /// Waits until a request needs the member, or its session is lost.
    pub(crate) fn wait_until_opening(&self) -> impl Future<Output = ()> {
        self.state.wait_for(|state| matches!(state, SessionState::Opening))
    }

    /// Queues a message whose response does not matter. Queued messages are sent in order.
    pub(crate) fn enqueue(&self, message: Outgoing) {
        self.outbox.send_modify(|outbox| {
            if outbox.len() < OUTBOX_LEN {
                outbox.push_back(message);
            } else {
                tracing::debug!(member = self.path, "dropped a message: the member's queue is full");
            }
        });
    }

    /// Waits for the next queued message.
    pub(crate) async fn dequeue(&self) -> Outgoing {
        loop {
            self.outbox.wait_for(|outbox| !outbox.is_empty()).await;
            let mut next = None;
            self.outbox.send_modify(|outbox| next = outbox.pop_front());
            if let Some(message) = next {
                return message;
            }
        }
    }

    pub(crate) async fn post(&self, session: Option<&MemberSession>, message: &Outgoing) -> Response {
        let client = &self.context.client;
        let request = client.request(Method::POST, &self.path, session, &message.headers);
        let mut request = MemberRequest { body: Bytes::clone(&message.json), ..request };
        if let Some(envelope) = self.context.envelope.get() {
            envelope.complete(&mut request);
        }
        let response = client.gateway.send(request).await;
        self.challenge.observe(client, &self.path, &message.headers, &response);
        if response.extensions().get::<ServedElsewhere>().is_some() {
            self.report_once(MemberEvent::Separated, || {
                "it runs at another node than its merged session, and may not see the other members' files"
                    .into()
            });
        }
        response
    }

    pub(crate) async fn get(
        &self,
        session: Option<&MemberSession>,
        headers: &Arc<Headers>,
        last_event_id: Option<&HeaderValue>,
        is_attended: bool,
    ) -> Response {
        let client = &self.context.client;
        let mut request = client.request(Method::GET, &self.path, session, headers);
        if !is_attended {
            mark_unattended(&mut request.headers);
        }
        if let Some(id) = last_event_id {
            request.headers.insert(LAST_EVENT_ID, id.clone());
        }
        client.gateway.send(request).await
    }

    /// Tells operators why an item is not listed, once per session.
    pub(crate) fn report_omitted(&self, kind: ListKind, key: &str, cause: impl Display) {
        let detail = format!("\"{key:.200}\" is left out of {}: {cause}", kind.method());
        let mut omissions = self.omissions.locked();
        if omissions.len() < OMISSIONS_MAX && omissions.insert(detail.clone()) {
            self.context.report(&self.path, MemberEvent::ItemOmitted, &detail);
        }
    }

    /// Reports an event to operators, unless it has been reported in this session.
    pub(crate) fn report_once(&self, event: MemberEvent, detail: impl FnOnce() -> String) {
        if self.reported.locked().insert(event) {
            self.context.report(&self.path, event, &detail());
        }
    }
}

/// Adds the `former` members that `current` lacks, or has under another prefix, to the absent members of `context`.
pub(crate) fn record_absent(context: &Context, former: &[Mount], current: &[Mount]) {
    for mount in former.iter().filter(|mount| !mount.member.is_excluded) {
        let mut usable = current.iter().filter(|other| !other.member.is_excluded);
        if !usable.any(|other| other.member.path == mount.member.path && other.prefix == mount.prefix) {
            context.absent.locked().add(mount.to_absent());
        }
    }
}

/// Returns whether `response` says that the member's route no longer knows `session`.
pub(crate) fn is_lost(session: &MemberSession, response: &Response) -> bool {
    session.id.is_some() && response.status() == StatusCode::NOT_FOUND
}
