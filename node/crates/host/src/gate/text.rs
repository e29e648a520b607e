//! Saves and loads state that a server exports as text, through tools that its route names or through the capability
//! (docs/session-state.md).

use super::state::Gate;
use bytes::Bytes;
use ringway_config::{ChildCommand, SAVED_PLACEHOLDER, STATE_PLACEHOLDER, StateTools, ToolCall};
use ringway_mcp::{self as mcp, Id, SESSION_STATE};
use ringway_state::Checkout;
use serde_json::{Value, json};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

pub(super) const REVISION: &str = "io.modelcontextprotocol/protocolVersion";
/// Timeout for save and load requests; a browser takes seconds to load its pages. Extended while a call runs, since
/// many servers are serial.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a server failed to export its state as text, or to load that text.
#[derive(Debug)]
pub(super) enum TextStateError {
    MissingState,
    LoadUnsupported,
    InvalidResponse(serde_json::Error),
    ToolFailed { tool: String, text: String },
    RequestFailed { method: String, error: String },
    TimedOut { method: String },
    ServerExited,
    ServerStopping,
}

impl fmt::Display for TextStateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissingState => f.write_str("its response has no state"),
            Self::LoadUnsupported => f.write_str("it has neither load_state nor the capability"),
            Self::InvalidResponse(error) => error.fmt(f),
            Self::ToolFailed { tool, text } => write!(f, "{tool} says: {text:.200}"),
            Self::RequestFailed { method, error } => write!(f, "{method} failed: {error:.200}"),
            Self::TimedOut { method } => write!(f, "no response to {method} within {RESPONSE_TIMEOUT:?}"),
            Self::ServerExited => f.write_str("the server has exited"),
            Self::ServerStopping => f.write_str("the server is being stopped"),
        }
    }
}

impl std::error::Error for TextStateError {}

pub(super) struct TextState<'a> {
    gate: &'a Gate,
    command: Arc<ChildCommand>,
    configured: watch::Receiver<Arc<ChildCommand>>,
    route: String,
    folder: Option<String>,
    /// The text that the previous server exported.
    inherited: Option<Arc<str>>,
    requests: AtomicU64,
}

impl<'a> TextState<'a> {
    pub(super) fn new(
        gate: &'a Gate,
        command: Arc<ChildCommand>,
        configured: watch::Receiver<Arc<ChildCommand>>,
        checkout: &Checkout,
    ) -> Self {
        Self {
            gate,
            command,
            configured,
            route: checkout.route.clone(),
            folder: checkout.path().map(str::to_owned),
            inherited: checkout.text.clone(),
            requests: AtomicU64::new(0),
        }
    }

    /// Whether a reload has changed the route's settings since the server started.
    pub(super) fn is_server_outdated(&self) -> bool {
        *self.configured.borrow() != self.command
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
        self.gate.read(|state| state.is_used && (state.offers_state || self.command.state_tools.is_some()))
    }

    pub(super) async fn save(&self) -> Result<Arc<str>, TextStateError> {
        if let Some(tools) = self.state_tools() {
            let text = self.call_tool(&tools.save, "").await?;
            return Ok(if tools.needs_saved_text() { text.into() } else { "".into() });
        }
        let response = self.request(&format!("{SESSION_STATE}/save"), &[]).await?;
        Ok(mcp::value_at(&response, &["result", "state"]).ok_or(TextStateError::MissingState)?.into())
    }

    /// Loads the previous server's text into this server.
    pub(super) async fn load(&self) -> Result<(), TextStateError> {
        if self.command.state_tools.is_none()
            && self.gate.read(|state| state.modern_revision.is_some() && !state.offers_state)
        {
            // Send `server/discover`, so that the gate can read the capability from the response. Some servers
            // advertise the capability only in `initialize`, so also try a save.
            let is_unknown = self.request("server/discover", &[]).await.is_err() || self.inherited.is_some();
            if is_unknown && !self.gate.read(|state| state.offers_state) && self.save().await.is_ok() {
                self.gate.update(|state| state.offers_state = true);
            }
        }

        let Some(saved) = &self.inherited else { return Ok(()) };
        let is_json = || serde_json::from_str::<serde::de::IgnoredAny>(saved).is_ok();
        let loaded = match self.state_tools() {
            Some(tools) => self.call_tool(&tools.load, saved).await.map(drop),
            None if self.gate.read(|state| state.offers_state) && is_json() => {
                self.request(&format!("{SESSION_STATE}/load"), &[("state", saved)]).await.map(drop)
            }
            None if saved.is_empty() => Ok(()), // the previous save tool wrote to the folder
            None => Err(TextStateError::LoadUnsupported),
        };

        loaded.inspect_err(|error| {
            tracing::warn!(
                route = self.route,
                why = error.to_string(),
                "a server failed to load its saved state"
            )
        })
    }

    /// Calls a save or load tool, and returns the text of its result.
    async fn call_tool(&self, call: &ToolCall, saved: &str) -> Result<String, TextStateError> {
        let arguments = call.expand_arguments(&[
            (STATE_PLACEHOLDER, self.folder.as_deref().unwrap_or_default()),
            (SAVED_PLACEHOLDER, saved),
        ]);
        let response = self
            .request(
                "tools/call",
                &[("name", &json!(call.tool).to_string()), ("arguments", &arguments.to_string())],
            )
            .await?;
        let response: Value = serde_json::from_slice(&response).map_err(TextStateError::InvalidResponse)?;
        let content = response["result"]["content"].as_array().into_iter().flatten();
        let text: String = content.filter_map(|part| part["text"].as_str()).collect();
        if response["result"]["isError"] == true {
            return Err(TextStateError::ToolFailed { tool: call.tool.clone(), text });
        }
        Ok(text)
    }

    /// Sends a request and returns its successful response. The values in `params` are raw JSON.
    async fn request(&self, method: &str, params: &[(&str, &str)]) -> Result<Bytes, TextStateError> {
        let id = format!("ringway-state-{}", self.requests.fetch_add(1, Relaxed));
        let mut fields: Vec<_> = params.iter().map(|(name, json)| format!(r#""{name}":{json}"#)).collect();
        let (reply, mut response) = oneshot::channel();
        self.gate.update(|state| {
            let meta = state.modern_revision.iter().map(
                |revision| json!({ REVISION: revision, "io.modelcontextprotocol/clientCapabilities": {} }),
            );
            fields.extend(meta.map(|meta| format!(r#""_meta":{meta}"#)));
            state.internal.retain(|_, reply| !reply.is_closed());
            if !state.has_ended {
                state.internal.insert(Id::Text(id.as_str().into()), reply);
            }
        });

        let request = format!(
            r#"{{"jsonrpc":"2.0","id":"{id}","method":"{method}","params":{{{}}}}}"#,
            fields.join(",")
        );
        let mut exchange = std::pin::pin!(async {
            self.gate.send_to_server(mcp::to_single_line(request.into())).await;
            (&mut response).await
        });

        let response = loop {
            let was_busy = self.gate.read(|state| state.running.values().any(|call| !call.is_cancelled));
            tokio::select! {
                answer = timeout(RESPONSE_TIMEOUT, &mut exchange) => match answer {
                    Ok(response) => break response.map_err(|_| TextStateError::ServerExited)?,
                    Err(_) if was_busy => {}
                    Err(_) => return Err(TextStateError::TimedOut { method: method.to_owned() }),
                },
                () = self.gate.wait_stop_timeout() => return Err(TextStateError::ServerStopping),
            }
        };
        if mcp::value_at(&response, &["result"]).is_none() {
            let error = mcp::value_at(&response, &["error"]).unwrap_or_default().to_owned();
            return Err(TextStateError::RequestFailed { method: method.to_owned(), error });
        }
        Ok(response)
    }
}
