//! The state machine of one server process. It does no IO and reads no clock: [`crate::actor`] feeds it messages and
//! the time, and sends what it queues.
//!
//! [`from_clients`] and [`from_server`] route the two directions through the table of [`calls`]. [`turns`] decides when
//! a call starts, [`gate`] when its result leaves, and [`lifecycle`] when the process stops. [`eras`] serves clients
//! with and without sessions. [`screening`], [`attribution`], [`owners`] and [`tasks`] keep several callers apart.
//! [`lifetimes`] ends the calls of absent clients.
//! [`hangs`] finds a server that hangs, [`reads`] one that has only read, and [`reports`] names its memory.
//! [`losses`] tells the clients that have used a former process.

mod attribution;
mod calls;
mod eras;
mod from_clients;
mod from_server;
mod gate;
mod hangs;
mod lifecycle;
mod lifetimes;
mod lists;
mod losses;
mod owners;
mod questions;
mod reads;
mod reports;
mod screening;
mod tasks;
#[cfg(test)]
mod tests;
mod timers;
mod turns;

pub(crate) use eras::EraSupport;
pub(crate) use gate::Saving;
pub(crate) use lifecycle::{Ending, Leave};

use crate::process::Overrun;
use crate::profile::Profile;
use calls::{Call, CallTable, Origin, Purpose};
use proto::id::{Principal, Tag};
use proto::wire::MemoryUse;
use ringway_config::ChildCommand;
use ringway_mcp::channel::{ReadOnlyFlag, RenewableFlag};
use ringway_mcp::open_work::WorkTracker;
use ringway_mcp::{Id, LOG_LEVELS, Message};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;
use timers::Timers;
use tokio::sync::watch;
use tokio::time::Instant;

/// Begins the JSON of the ids of the machine's own requests.
const OWN_ID_START: &str = "\"ringway-host-";
const CLIENT_CAPABILITIES: [&str; 3] = ["sampling", "elicitation", "roots"];
const RELATED_TASK: [&str; 4] = ["params", "_meta", "io.modelcontextprotocol/related-task", "taskId"];

/// Whom a process serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    /// One session, whose messages pass unchanged. The process ends with the session.
    #[default]
    Session,
    /// The sessions of one caller, which the server sees as a single client.
    Caller,
    /// All callers of a route, who must not see each other's messages.
    Everyone,
}

#[derive(Default)]
pub(crate) struct Policy {
    pub(crate) route: String,
    pub(crate) command: Arc<ChildCommand>,
    pub(crate) scope: Scope,
    pub(crate) profile: Profile,
    /// A hub's arguments and environment, with the current values of their references.
    pub(crate) resolved: Option<(Vec<String>, BTreeMap<String, String>)>,
    /// The era that a client needs of a caller's process. Otherwise the first message decides.
    pub(crate) required_era: Option<eras::RequiredEra>,
    pub(crate) support: Arc<EraSupport>,
    /// Whether a session reaches its own process through a stub.
    pub(crate) has_stub: bool,
    /// Whether the saved state was deleted, and is still empty at the start of the process.
    pub(crate) follows_deletion: bool,
    pub(crate) has_helpers: watch::Sender<bool>,
    pub(crate) has_only_read: ReadOnlyFlag,
    pub(crate) is_renewable: RenewableFlag,
    /// The process's [generation](MemoryUse::generation) and node. `None` until the process has started.
    pub(crate) generation: Option<(u64, Tag)>,
    pub(crate) overrun: Arc<OnceLock<Overrun>>,
}

pub(crate) type SessionNumber = u64;

/// An attached session, or the connection of one caller's sessionless clients.
#[derive(Default)]
struct Session {
    caller: Principal,
    /// `None` until the session has used the server's memory.
    reported: Option<MemoryUse>,
    belief: losses::Belief,
    /// Since when the session's tool calls wait for their refusal.
    held_since: Option<Instant>,
    subscriptions: BTreeSet<String>,
    /// The kinds of server request that the client supports. `None` if the client has not sent `initialize`.
    capabilities: Option<Vec<&'static str>>,
    supports_url_elicitation: bool,
    /// An index into [`LOG_LEVELS`].
    log_level: usize,
    /// Whether the client has been told that log messages are withheld.
    has_log_notice: bool,
}

pub(crate) enum Output {
    Message(Message),
    End(Ending),
}

pub(crate) struct Machine {
    pub(crate) policy: Policy,
    pub(crate) calls: CallTable,
    pub(crate) gate: gate::Gate,
    pub(crate) life: lifecycle::Lifecycle,
    pub(crate) timers: Timers,
    pub(crate) to_server: VecDeque<Message>,
    pub(crate) to_sessions: VecDeque<(SessionNumber, Output)>,
    sessions: BTreeMap<SessionNumber, Session>,
    last_session: SessionNumber,
    last_used: Instant,
    /// The session whose log level a caller's process has.
    log_level_setter: Option<SessionNumber>,
    era: eras::Era,
    questions: Vec<questions::Question>,
    work: WorkTracker,
    may_have_tasks: bool,
    owners: owners::Owners,
    history: attribution::ProcessHistory,
    lists: lists::KnownLists,
    inquiry: Option<hangs::Inquiry>,
    reads: Option<reads::Reads>,
}

impl Machine {
    pub(crate) fn new(policy: Policy, saving: Saving, now: Instant) -> Self {
        let mut machine = Self {
            calls: CallTable::default(),
            gate: gate::Gate { saving, is_serial: policy.command.state.is_serial, ..Default::default() },
            life: Default::default(),
            timers: Timers::new(now),
            to_server: VecDeque::new(),
            to_sessions: VecDeque::new(),
            sessions: BTreeMap::new(),
            last_session: 0,
            last_used: now,
            log_level_setter: None,
            era: Default::default(),
            questions: Vec::new(),
            work: WorkTracker::default(),
            may_have_tasks: false,
            owners: Default::default(),
            history: Default::default(),
            lists: Default::default(),
            inquiry: None,
            reads: reads::Reads::if_trusted(&policy),
            policy,
        };
        if machine.is_shared() {
            machine.open_shared_session();
        } else if machine.policy.required_era == Some(eras::RequiredEra::Sessionless) {
            machine.discover();
        }
        machine
    }

    /// Applies an event at the given time, and then takes every step that has become possible.
    pub(crate) fn handle<T>(&mut self, now: (Instant, SystemTime), event: impl FnOnce(&mut Self) -> T) -> T {
        self.timers.restart(now);
        let result = event(self);
        if !self.life.is_ending() {
            self.cancel_unattended_work();
            self.expire_calls();
            self.send_inquiry();
            self.start_calls();
            self.check_annotations();
        }
        if !self.life.is_ending() && self.policy.scope != Scope::Session {
            self.settle_questions();
            self.poll_tasks();
        }
        if !self.life.is_ending() && self.has_stubs() {
            self.advance_lifecycle();
        }
        result
    }

    /// Returns whether the sessions outlast the process, so that the machine decides when the process stops.
    pub(crate) fn has_stubs(&self) -> bool {
        self.policy.scope != Scope::Session || self.policy.has_stub
    }

    /// Returns whether a session's own process needs its tasks tracked. Without a stub, that starts with the first call
    /// that may create one.
    fn tracks_own_work(&self) -> bool {
        self.policy.has_stub || self.may_have_tasks
    }

    fn is_shared(&self) -> bool {
        self.policy.scope == Scope::Everyone
    }

    fn send_to_session(&mut self, session: SessionNumber, message: Message) {
        self.to_sessions.push_back((session, Output::Message(message)));
    }

    /// Sends a request whose response reaches no client.
    fn send_own_request(&mut self, purpose: Purpose, method: impl Display, params: impl Display) {
        let number = self.calls.next_number();
        // A session's own process gets the client's ids, which a number could collide with.
        let id = match purpose {
            Purpose::Handshake | Purpose::Discovery => number.to_string(),
            Purpose::State
            | Purpose::Inquiry
            | Purpose::Annotations
            | Purpose::Setting
            | Purpose::Poll(_)
            | Purpose::List(_) => {
                format!(r#"{OWN_ID_START}{number}""#)
            }
        };
        let request = self.era.mark_own_request(Message::request(id, method, params));
        let call = Call::new(number, Origin::Host(purpose), &request, &self.timers);
        self.send_call(call, request);
    }

    fn send_call(&mut self, mut call: Call, request: Message) {
        call.server_id = Some(Id::from_raw(request.id()));
        call.since = self.timers.now;
        call.started = self.timers.wall;
        call.follows_inquiry = self.is_in_doubt();
        call.saw_low_space = self.gate.is_space_low;
        self.life.first_request.get_or_insert(call.since);
        self.calls.push(call);
        self.to_server.push_back(request);
    }
}

fn log_level_at(message: &Message, path: &[&str]) -> Option<usize> {
    let name: String = message.get(path)?;
    LOG_LEVELS.iter().position(|level| *level == name)
}
