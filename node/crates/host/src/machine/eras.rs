//! Lets one process serve clients with and without sessions.
//!
//! Many servers accept only the protocol style of their first message. If the process has a session, the machine
//! converts the requests of sessionless clients. Otherwise it refuses `initialize`, and sessions are translated.
//!
//! Neither is complete: a tool may be able to ask for input in only one era. A caller's process therefore restarts in
//! the era of a client that can be asked for input, unless the server is known to lack that era.

use super::calls::{Call, Class, Purpose, Stage};
use super::{CLIENT_CAPABILITIES, Leave, Machine, Policy, Scope, SessionNumber};
use crate::link::JoinRequest;
use crate::profile::Profile;
use proto::wire::{Reason, StateFailure};
use ringway_mcp::{
    self as mcp, FIRST_MODERN_REVISION, METHOD_NOT_FOUND, Message, Method, RawObject, UNSUPPORTED_VERSION,
};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

const REVISION: &str = "io.modelcontextprotocol/protocolVersion";
const CAPABILITIES: &str = "io.modelcontextprotocol/clientCapabilities";
const TASKS: &str = "io.modelcontextprotocol/tasks";
const NEEDS_SESSION: &str = "Method not found; send initialize, or set `sessionless = true` on the Ringway route if the \
    shared server speaks MCP 2026-07-28";
const SET_SESSIONLESS: &str =
    "The Ringway route has `sessionless = true`, so its server must speak MCP 2026-07-28";
const RUNS_SESSIONLESS: &str = "The server's process speaks MCP 2026-07-28 to another client of this caller";
const TRANSLATION_WARNING: &str = "translating a session, because a client without one uses the caller's server; the \
    server can keep no data for the session";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequiredEra {
    Session,
    Sessionless,
}

/// What a command's latest processes on this node have refused. It only prevents futile restarts.
#[derive(Debug, Default)]
pub(crate) struct EraSupport {
    pub(super) lacks_discover: AtomicBool,
    lacks_sessions: AtomicBool,
}

#[derive(Default)]
enum Handshake {
    #[default]
    NotSent,
    Discovering,
    Sent,
    /// All clients get the server's response.
    Accepted(Message),
    Refused(Message),
    /// The machine refuses `initialize` with this text.
    Skipped(&'static str),
}

#[derive(Default)]
pub(super) struct Era {
    handshake: Handshake,
    is_initialized: bool,
    /// The revision of the first sessionless client.
    revision: Option<Value>,
    /// Whether the server has served unconverted calls. If it accepts a session too, it needs no conversion.
    pub(super) has_sessionless_calls: bool,
    /// Whether a client needs the next process to run without a session.
    pub(super) is_outgrown: bool,
}

impl Era {
    pub(super) fn has_session(&self) -> bool {
        matches!(self.handshake, Handshake::Accepted(_))
    }

    pub(super) fn is_handshaking(&self) -> bool {
        matches!(self.handshake, Handshake::Sent | Handshake::Discovering)
    }

    pub(super) fn converts(&self) -> bool {
        self.has_session() && !self.has_sessionless_calls
    }

    pub(super) fn offers(&self, capability: &str) -> bool {
        let path = ["result", "capabilities", capability];
        matches!(&self.handshake, Handshake::Accepted(response) if response.raw(&path).is_some())
    }

    pub(super) fn record_revision(&mut self, request: &Message) {
        self.revision = self.revision.take().or_else(|| request.get(&["params", "_meta", REVISION]));
    }

    /// Adds the fields that a server without a session requires.
    pub(super) fn mark_own_request(&self, request: Message) -> Message {
        let has_session = matches!(self.handshake, Handshake::Sent | Handshake::Accepted(_));
        let Some(revision) = self.revision.as_ref().filter(|_| !has_session) else { return request };
        // A save tool must not respond with a task.
        let is_tool = request.method() == Method::CallTool;
        let capabilities = if is_tool { json!({}) } else { json!({ "extensions": { TASKS: {} } }) };
        let meta = json!({ REVISION: revision, CAPABILITIES: capabilities, "io.modelcontextprotocol/clientInfo": mcp::own_info() });
        request.edit("params", |params| params.with("_meta", meta))
    }
}

impl Machine {
    /// Returns whether the machine's own requests follow MCP 2026-07-28.
    pub(crate) fn speaks_sessionless(&self) -> bool {
        self.era.revision.is_some() && !self.era.has_session()
    }

    pub(super) fn is_sessionless(&self, session: SessionNumber) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.capabilities.is_none())
    }

    /// Returns whether the process can serve a new client, whose needs `next` describes. Completes `next` as the policy
    /// of a process that would replace this one.
    pub(crate) fn admit(&mut self, next: &mut Policy, join: &JoinRequest) -> bool {
        let Policy { profile, command, support, .. } = &self.policy;
        let declares =
            |profile: &Profile, name| profile.declares(name) && !(name == "roots" && command.withholds_roots);
        let can_be_asked = |profile| CLIENT_CAPABILITIES.into_iter().any(|name| declares(profile, name));
        let client = &join.profile;
        // A server may keep data by session, so translation is the second choice while a restart loses nothing.
        let is_only_discovered = matches!(self.era.handshake, Handshake::Skipped(_))
            && self.policy.required_era.is_none()
            && !self.gate.is_used
            && self.calls.iter().all(|call| call.class != Class::Stream);
        let prefers_session =
            (is_only_discovered || can_be_asked(client)) && !support.lacks_sessions.load(Relaxed);
        let needs_session = client.has_session() && prefers_session;
        let outgrown = self.era.is_outgrown.then_some(RequiredEra::Sessionless);
        next.required_era = needs_session.then_some(RequiredEra::Session).or(outgrown);

        // A process that has outlived its sessions must not pass on old settings or old roots.
        let has_sessions = self.sessions.keys().any(|session| !self.is_sessionless(*session));
        let has_old_settings =
            next.command != *command || (next.resolved.is_some() && next.resolved != self.policy.resolved);
        let has_old_roots = client.has_session()
            && self.era.is_initialized
            && declares(profile, "roots")
            && !declares(client, "roots");
        if (has_old_settings || has_old_roots) && !has_sessions && !join.is_passive {
            return false;
        }

        next.profile = profile.merged_with(client);
        let is_compatible = if self.era.has_session()
            || matches!(self.era.handshake, Handshake::Sent)
            || self.awaits_initialize()
        {
            // A renewed subscription would take the process from the session that has just needed it.
            let would_displace = join.is_passive
                && !client.has_session()
                && can_be_asked(profile)
                && !support.lacks_discover.load(Relaxed);
            next.profile == *profile && !would_displace
        } else {
            let is_sessionless = self.era.revision.is_some() && !support.lacks_discover.load(Relaxed);
            next.profile.env == profile.env && !(needs_session && is_sessionless)
        };
        if is_compatible {
            self.policy.profile = next.profile.clone();
        }
        is_compatible
    }

    /// Returns whether the process has stopped for a sessionless client, whose turn a successor with `next` would take.
    /// That client would then stop the successor too.
    pub(crate) fn is_succession_reserved(&self, next: &Policy) -> bool {
        self.era.is_outgrown && self.life.is_ending() && next.required_era == Some(RequiredEra::Session)
    }

    /// Returns whether the process was started for a session, whose `initialize` must be the first message.
    pub(super) fn awaits_initialize(&self) -> bool {
        self.policy.required_era == Some(RequiredEra::Session)
            && self.life.first_request.is_none()
            && self.sessions.contains_key(&1)
    }

    /// Makes `server/discover` the first message, before a session's `initialize` can be.
    pub(super) fn discover(&mut self) {
        self.era.revision = Some(FIRST_MODERN_REVISION.into());
        self.era.handshake = Handshake::Discovering;
        self.send_own_request(Purpose::Discovery, Method::Discover, "{}");
    }

    /// Initializes a shared server independently of any client. Declares no `roots`, because servers cache them and
    /// would apply one caller's roots to all callers.
    pub(super) fn open_shared_session(&mut self) {
        self.era.revision = Some(FIRST_MODERN_REVISION.into());
        if self.policy.command.is_sessionless {
            self.era.handshake = Handshake::Skipped(SET_SESSIONLESS);
            return;
        }
        let capabilities = json!({ "sampling": {}, "elicitation": { "form": {}, "url": {} } });
        let params = json!({ "protocolVersion": "2025-11-25", "capabilities": capabilities, "clientInfo": mcp::own_info() });
        self.era.handshake = Handshake::Sent;
        self.send_own_request(Purpose::Handshake, Method::Initialize, params);
    }

    /// Answers a client's `initialize`. The server sees only the first one.
    pub(super) fn initialize(&mut self, mut call: Call, request: Message) {
        match &self.era.handshake {
            Handshake::Accepted(response) | Handshake::Refused(response) => {
                self.respond(&call, response.with_id(&call.client_id));
            }
            Handshake::Skipped(text) => {
                if !self.is_shared() && !self.policy.support.lacks_sessions.load(Relaxed) {
                    tracing::warn!(route = self.policy.route, "{TRANSLATION_WARNING}");
                }
                let data = json!({ "supported": [FIRST_MODERN_REVISION] });
                self.respond(&call, Message::error(&call.client_id, UNSUPPORTED_VERSION, text, Some(&data)));
            }
            Handshake::NotSent | Handshake::Discovering | Handshake::Sent => {
                self.era.handshake = Handshake::Sent;
                let params = self.policy.profile.initialize_params(&request);
                self.send_own_request(Purpose::Handshake, Method::Initialize, params);
                call.stage = Stage::Queued(request);
                self.calls.insert(0, call);
            }
        }
    }

    pub(super) fn finish_handshake(&mut self, response: &Message) {
        if mcp::error_code(response).is_some_and(mcp::is_server_fault) && !self.gate.is_used {
            self.leave(Leave::Retired); // the next process may work
        }
        self.era.handshake = if !response.is_error() {
            self.policy.support.lacks_sessions.store(false, Relaxed);
            Handshake::Accepted(response.detached())
        } else if self.is_shared() {
            Handshake::Refused(response.detached())
        } else if self.era.has_sessionless_calls || self.calls.iter().any(|call| !call.is_queued()) {
            Handshake::Skipped(RUNS_SESSIONLESS)
        } else {
            self.policy.support.lacks_sessions.store(true, Relaxed);
            // The client may be at fault, so the next client gets its own attempt.
            if let Some(call) = self.calls.take(|call| call.method == Method::Initialize) {
                self.respond(&call, response.with_id(&call.client_id));
            }
            Handshake::NotSent
        };
        if self.is_shared() {
            self.complete_handshake();
        }
    }

    /// Sends `notifications/initialized`, and returns `false` if the server needs none.
    pub(super) fn complete_handshake(&mut self) -> bool {
        let is_due = self.era.has_session() && !std::mem::replace(&mut self.era.is_initialized, true);
        if is_due {
            self.to_server.push_back(Message::signal(Method::Initialized));
        }
        is_due
    }

    /// Records whether a caller's server speaks MCP 2026-07-28.
    pub(super) fn record_discovery(&mut self, response: &Message) {
        let versions = response.get(&["result", "supportedVersions"]);
        let versions: Vec<String> =
            versions.or_else(|| response.get(&["error", "data", "supported"])).unwrap_or_default();
        let can_translate = versions.contains(&FIRST_MODERN_REVISION.into());
        self.policy.support.lacks_discover.store(!can_translate, Relaxed);
        if matches!(self.era.handshake, Handshake::NotSent | Handshake::Discovering) {
            self.era.handshake =
                if can_translate { Handshake::Skipped(RUNS_SESSIONLESS) } else { Handshake::NotSent };
        }
    }

    pub(super) fn needs_other_process(&self, call: &Call) -> bool {
        call.needs_own_era
            && call.is_queued()
            && self.era.converts()
            && !self.policy.support.lacks_discover.load(Relaxed)
    }

    /// Fails the calls that have waited too long for another client's work to end.
    pub(super) fn fail_overdue_for_other_process(&mut self) {
        let timeout = self.policy.command.start_timeout;
        loop {
            let is_overdue =
                |call: &Call| self.needs_other_process(call) && self.timers.has_passed(call.since, timeout);
            let Some(position) = self.calls.iter().position(is_overdue) else { return };
            let call = self.calls.remove(position);
            let text = "The request was not run, because another client of this caller keeps the server busy";
            let reason = Reason::StateUnavailable(StateFailure::Other);
            self.respond(&call, Message::not_served(&call.client_id, text, reason, false));
        }
    }

    /// Returns a sessionless client's request as the server gets it, or else the response.
    pub(super) fn convert_request(&mut self, call: &Call, request: Message) -> Result<Message, Message> {
        let (Handshake::Accepted(greeting), true) = (&self.era.handshake, self.era.converts()) else {
            return Ok(request);
        };
        if matches!(call.method, Method::Discover | Method::Listen) {
            let is_served =
                self.policy.scope == Scope::Caller && !self.policy.support.lacks_discover.load(Relaxed);
            let text = if self.is_shared() { NEEDS_SESSION } else { "Method not found" };
            return Err(if is_served && call.method == Method::Discover {
                discover_response(&call.client_id, greeting)
            } else {
                Message::error(&call.client_id, METHOD_NOT_FOUND, text, None)
            });
        }

        self.complete_handshake();
        Ok(request.edit("params", |params| {
            let meta = params.object("_meta").without(|key| {
                let name = key.strip_prefix("io.modelcontextprotocol/");
                matches!(name, Some("protocolVersion" | "clientCapabilities" | "clientInfo" | "logLevel"))
            });
            params.clone().with("_meta", meta)
        }))
    }
}

/// Returns whether a sessionless request needs more than conversion offers.
pub(super) fn needs_own_era(request: &Message) -> bool {
    let declared =
        request.raw(&["params", "_meta", CAPABILITIES]).and_then(RawObject::parse).unwrap_or_default();
    request.method().is_streaming()
        || CLIENT_CAPABILITIES.iter().any(|name| declared.raw(name).is_some())
        || declared.object("extensions").raw(TASKS).is_some()
}

/// Adds the fields that sessionless clients require in a result.
pub(super) fn to_sessionless_response(call: &Call, response: &Message) -> Message {
    let is_list =
        call.method.name().ends_with("/list") || (call.method, call.class) == (Method::Other, Class::Lookup);
    response.edit("result", |mut result| {
        if is_list || matches!(call.method, Method::ReadResource | Method::Discover) {
            result = result.with("ttlMs", 0).with("cacheScope", r#""private""#);
        }
        if result.raw("resultType").is_some() { result } else { result.with("resultType", r#""complete""#) }
    })
}

/// Builds the response to `server/discover` from the response to `initialize`.
fn discover_response(id: &RawValue, greeting: &Message) -> Message {
    greeting.with_id(id).edit("result", |result| {
        let server = result.raw("serverInfo").unwrap_or("{}");
        let kept = result.clone().without(|key| key != "instructions");
        kept.with("supportedVersions", json!([FIRST_MODERN_REVISION]))
            .with("capabilities", result.object("capabilities").without(|key| key == "tasks"))
            .with("_meta", result.object("_meta").with("io.modelcontextprotocol/serverInfo", server))
    })
}
