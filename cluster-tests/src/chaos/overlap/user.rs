//! One MCP client of a caller, which records each of its calls, and repeats only a refused one.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde_json::json;

use super::config::{Layout, MERGED_PATH, Scope};
use super::history::{Action, Call, Outcome, Recording, StateId};
use crate::chaos::state::{Client, Server};
use crate::chaos::targets::Targets;
use crate::real::{HttpResponse, Refusal, mcp};

/// Only catches hangs: several times the longest fault, and less than the routes' `call_timeout`.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(90);
/// A call can meet a few replacements in a row. The checker judges each of its refusals.
const ATTEMPTS_MAX: usize = 4;
/// Begins the tool error that replaces a result whose save has failed.
const NOT_SAVED: &str = "The call has run, but";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Era {
    Sessions,
    Modern,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Endpoint {
    Direct(Scope),
    Merged,
}

/// A caller's name, and how its client connects.
pub(super) type Profile = (&'static str, Era, Endpoint);

#[derive(Debug)]
pub(super) struct User {
    profile: Profile,
    layout: Layout,
    sessionless: Client,
    session: OnceLock<Client>,
    targets: Arc<Targets>,
    recording: Arc<Recording>,
}

impl User {
    pub(super) fn new(
        profile: Profile,
        layout: Layout,
        key: &str,
        targets: Arc<Targets>,
        recording: Arc<Recording>,
    ) -> User {
        let path = match profile {
            (_, _, Endpoint::Direct(scope)) => format!("/{scope}"),
            (_, _, Endpoint::Merged) => MERGED_PATH.to_owned(),
        };
        let sessionless = Client::new(Server::File, Some(key)).at(&path).timeout(2 * ANSWER_TIMEOUT);
        User { profile, layout, sessionless, session: OnceLock::new(), targets, recording }
    }

    /// Returns the scopes of the servers that this client can call.
    pub(super) fn scopes(&self) -> Vec<Scope> {
        let mut scopes = match self.profile {
            (_, _, Endpoint::Direct(scope)) => vec![scope],
            (_, Era::Sessions, Endpoint::Merged) => Scope::STDIO.to_vec(),
            // The other members need a session.
            (_, Era::Modern, Endpoint::Merged) => vec![Scope::Caller],
        };
        scopes.retain(|scope| *scope != Scope::Home || self.layout == Layout::Everything);
        scopes
    }

    /// Opens a session if the client lacks one that it needs. Returns whether the client can call.
    pub(super) async fn connect(&self) -> bool {
        let is_connected = || matches!(self.profile, (_, Era::Modern, _)) || self.session.get().is_some();
        if !is_connected() {
            self.call(self.scopes()[0], Action::Open).await;
        }
        is_connected()
    }

    /// Returns whether the call has succeeded. Each attempt is a call of its own in the history.
    pub(super) async fn call(&self, scope: Scope, action: Action) -> bool {
        for _ in 0..ATTEMPTS_MAX {
            let number = self.record_start(scope, action);
            let delivery = Box::pin(self.deliver(number, scope, action));
            let outcome = tokio::time::timeout(ANSWER_TIMEOUT, delivery).await;

            let call = &mut self.recording.history().calls[number];
            call.outcome = outcome.unwrap_or(Outcome::Unanswered);
            call.span.end = self.recording.now().end;
            if !matches!(call.outcome, Outcome::Refused) {
                return call.has_succeeded();
            }
        }
        false
    }

    fn record_start(&self, scope: Scope, action: Action) -> usize {
        let (caller, era, _) = self.profile;
        let client = format!("{caller} ({era:?}, {})", self.sessionless.path());
        let owner = match scope {
            Scope::Unsaved | Scope::Session | Scope::Sidecar | Scope::Remote => client.clone(),
            Scope::Home | Scope::Caller => caller.to_owned(),
            Scope::Shared => "everyone".to_owned(),
        };
        let mut history = self.recording.history();
        let (number, phase, span) = (history.calls.len(), history.phase, self.recording.now());
        let (state, entry, outcome) = (StateId { scope, owner }, String::new(), Outcome::Unanswered);
        history.calls.push(Call { number, client, state, action, entry, phase, span, outcome });
        number
    }

    /// Like a balancer, tries another node only if connecting fails.
    async fn deliver(&self, number: usize, scope: Scope, action: Action) -> Outcome {
        let is_refusal = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        let mut refusing = Vec::new();
        while let Some(target) = self.targets.pick(&refusing) {
            self.recording.history().calls[number].entry.clone_from(&target.name);
            match self.send(target.listen, number, scope, action).await {
                Ok(outcome) => return outcome,
                Err(error) if error.downcast_ref().is_some_and(is_refusal) => refusing.push(target.name),
                Err(error) => return Outcome::Failed { error: format!("{error:#}"), may_have_run: true },
            }
        }
        Outcome::Failed { error: "all nodes refuse connections".to_owned(), may_have_run: false }
    }

    async fn send(
        &self,
        node: SocketAddr,
        number: usize,
        scope: Scope,
        action: Action,
    ) -> anyhow::Result<Outcome> {
        let (tool, arguments) = match action {
            Action::Open => {
                let session = self.sessionless.open(node).await?;
                self.session.get_or_init(|| session);
                return Ok(Outcome::Opened);
            }
            Action::Write => ("write", json!({"number": number})),
            Action::Read => ("read", json!({"number": number})),
            Action::Spin { threads, time } => {
                ("spin", json!({"number": number, "threads": threads, "ms": time.as_millis()}))
            }
        };
        let is_merged = matches!(self.profile, (_, _, Endpoint::Merged));
        let tool = if is_merged { format!("{scope}_{tool}") } else { tool.to_owned() };
        let client = self.session.get().unwrap_or(&self.sessionless);
        Ok(classify(&client.send(node, &tool, arguments).await?))
    }
}

fn classify(response: &HttpResponse) -> Outcome {
    if response.status != 200 {
        return Outcome::Wrong(format!("status {}: {}", response.status, response.text()));
    }
    let reply = match response.reply() {
        Ok(reply) => reply,
        // An event id invites the client to resume the stream, as after a broken connection.
        Err(_) if response.text().lines().any(|line| line.starts_with("id:")) => {
            return Outcome::Failed { error: "the stream has ended early".to_owned(), may_have_run: true };
        }
        Err(_) => return Outcome::Unanswered,
    };
    if Refusal::of(&reply).is_some() {
        return Outcome::Refused;
    }
    let error = &reply["error"];
    if error["code"] == -31001 {
        return Outcome::Failed {
            error: error.to_string(),
            may_have_run: error["data"]["mayHaveRun"] != false,
        };
    }
    let text = mcp::result_text(&reply).unwrap_or_default();
    if text.starts_with(NOT_SAVED) {
        return Outcome::Failed { error: text.to_owned(), may_have_run: true };
    }
    serde_json::from_str(text).map_or_else(|_| Outcome::Wrong(reply.to_string()), Outcome::Result)
}
