//! Saves and loads state that a server exports as text, through tools that its route names or through the capability
//! (docs/session-state.md).

use super::wait_stop_timeout;
use crate::actor::Actor;
use crate::machine::{Machine, Saving};
use crate::timers::TEXT_TIMEOUT;
use ringway_config::{ChildCommand, SAVED_PLACEHOLDER, STATE_PLACEHOLDER, StateTools, ToolCall};
use ringway_mcp::{Message, Method, RawObject, SESSION_STATE};
use ringway_state::Checkout;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::timeout;

/// Why a server failed to export its state as text, or to load that text.
#[derive(Debug, thiserror::Error)]
pub(super) enum TextStateError {
    #[error("its response has no state")]
    MissingState,
    #[error("it has neither load_state nor the capability")]
    LoadUnsupported,
    #[error("{0}")]
    InvalidResponse(serde_json::Error),
    #[error("{tool} says: {text:.200}")]
    ToolFailed { tool: String, text: String },
    #[error("{method} failed: {error:.200}")]
    RequestFailed { method: String, error: String },
    #[error("no response to {method} within {TEXT_TIMEOUT:?}")]
    TimedOut { method: String },
    #[error("the server has exited")]
    ServerExited,
    #[error("the server is being stopped")]
    ServerStopping,
}

pub(super) struct TextState<'a> {
    actor: &'a Actor,
    command: Arc<ChildCommand>,
    configured: watch::Receiver<Arc<ChildCommand>>,
    route: String,
    folder: Option<String>,
}

impl<'a> TextState<'a> {
    pub(super) fn new(
        actor: &'a Actor,
        configured: watch::Receiver<Arc<ChildCommand>>,
        checkout: &Checkout,
    ) -> Self {
        Self {
            actor,
            command: actor.read(|machine| machine.policy.command.clone()),
            configured,
            route: checkout.route.clone(),
            folder: checkout.path().map(str::to_owned),
        }
    }

    /// Has the server load its state before the first call. Each call fails until that has succeeded. `inherited` is the
    /// text that the previous server exported.
    pub(super) async fn load_on_demand(&self, inherited: Option<&str>) {
        loop {
            self.actor.wait_until(Machine::needs_load).await;
            let Err(why) = self.load(inherited).await.map_err(|error| error.to_string()) else { break };
            tracing::warn!(route = self.route, why, "a server failed to load its saved state");
            let is_outdated = *self.configured.borrow() != self.command;
            self.actor.update(|machine| {
                machine.fail_load(&format!(
                    "This call was not run, because the server failed to load its saved state: {why}"
                ));
                // The next call then starts a server with the current settings, which may load the state.
                if is_outdated && !machine.needs_load() {
                    machine.stop();
                }
            });
        }
        self.actor.update(|machine| machine.gate.saving = Saving::On);
    }

    /// Returns the save and load tools. A reload updates them for a running server, unless it also changes the program.
    fn state_tools(&self) -> Option<StateTools> {
        let configured = self.configured.borrow();
        let is_same_server =
            configured.program == self.command.program && configured.arguments == self.command.arguments;
        let reloaded = configured.state_tools.as_ref().filter(|_| is_same_server);
        self.command.state_tools.as_ref().map(|original| reloaded.unwrap_or(original).clone())
    }

    /// Returns whether the server may have state to export.
    pub(super) fn is_in_use(&self) -> bool {
        self.actor.read(|machine| {
            let has_text = machine.gate.offers_state || self.command.state_tools.is_some();
            machine.gate.is_used && machine.gate.saving != Saving::Off && has_text
        })
    }

    pub(super) async fn save(&self) -> Result<Arc<str>, TextStateError> {
        if let Some(tools) = self.state_tools() {
            let text = self.call_tool(&tools.save, "").await?;
            return Ok(if tools.needs_saved_text() { text.into() } else { "".into() });
        }
        let response = self.request(&format!("{SESSION_STATE}/save"), RawObject::default()).await?;
        Ok(response.raw(&["result", "state"]).ok_or(TextStateError::MissingState)?.into())
    }

    /// Loads the previous server's text into this server.
    async fn load(&self, inherited: Option<&str>) -> Result<(), TextStateError> {
        let offers_state = || self.actor.read(|machine| machine.gate.offers_state);
        if self.command.state_tools.is_none()
            && self.actor.read(Machine::speaks_sessionless)
            && !offers_state()
        {
            // Send `server/discover`, so that the gate can read the capability from the response. Some servers
            // advertise the capability only in `initialize`, so also try a save.
            let is_unknown = self.request(Method::Discover.name(), RawObject::default()).await.is_err()
                || inherited.is_some();
            if is_unknown && !offers_state() && self.save().await.is_ok() {
                self.actor.update(|machine| machine.gate.offers_state = true);
            }
        }

        let Some(saved) = inherited else { return Ok(()) };
        let is_json = || serde_json::from_str::<serde::de::IgnoredAny>(saved).is_ok();
        match self.state_tools() {
            Some(tools) => self.call_tool(&tools.load, saved).await.map(drop),
            None if offers_state() && is_json() => {
                let params = RawObject::default().with("state", saved);
                self.request(&format!("{SESSION_STATE}/load"), params).await.map(drop)
            }
            None if saved.is_empty() => Ok(()), // the previous save tool wrote to the folder
            None => Err(TextStateError::LoadUnsupported),
        }
    }

    /// Calls a save or load tool, and returns the text of its result.
    async fn call_tool(&self, call: &ToolCall, saved: &str) -> Result<String, TextStateError> {
        let arguments = call.expand_arguments(&[
            (STATE_PLACEHOLDER, self.folder.as_deref().unwrap_or_default()),
            (SAVED_PLACEHOLDER, saved),
        ]);
        let params = RawObject::default().with("name", json!(call.tool)).with("arguments", arguments);
        let response = self.request(Method::CallTool.name(), params).await?;
        let response: Value = serde_json::from_slice(&response).map_err(TextStateError::InvalidResponse)?;
        let content = response["result"]["content"].as_array().into_iter().flatten();
        let text: String = content.filter_map(|part| part["text"].as_str()).collect();
        if response["result"]["isError"] == true {
            return Err(TextStateError::ToolFailed { tool: call.tool.clone(), text });
        }
        Ok(text)
    }

    /// Sends a request and returns its successful response.
    async fn request(&self, method: &str, params: RawObject<'_>) -> Result<Message, TextStateError> {
        self.actor.update(|machine| machine.request_state(method, &params));
        loop {
            let was_busy = self.actor.read(|machine| machine.calls.is_writing());
            let is_over = |machine: &Machine| machine.gate.state_response.is_some() || machine.life.has_ended;
            tokio::select! {
                answer = timeout(TEXT_TIMEOUT, self.actor.wait_until(is_over)) => match answer {
                    Ok(()) => break,
                    Err(_) if was_busy => {}
                    Err(_) => return Err(TextStateError::TimedOut { method: method.to_owned() }),
                },
                () = wait_stop_timeout(self.actor) => return Err(TextStateError::ServerStopping),
            }
        }
        let response = self.actor.update(|machine| machine.gate.state_response.take());
        let response = response.ok_or(TextStateError::ServerExited)?;
        if response.raw(&["result"]).is_none() {
            let error = response.raw(&["error"]).unwrap_or_default().to_owned();
            return Err(TextStateError::RequestFailed { method: method.to_owned(), error });
        }
        Ok(response)
    }
}
