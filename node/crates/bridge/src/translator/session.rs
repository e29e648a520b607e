//! The client's settings, which the client sends once per session and a sessionless server needs in every request.

use super::http::HttpLink;
use super::link::{CallContext, Output};
use super::questions::Questions;
use super::stdio::StdioLink;
use bytes::Bytes;
use proto::wire::Refusal;
use ringway_http::headers::Headers;
use ringway_mcp::{FIRST_MODERN_REVISION, Message, RawObject};
use ringway_runtime::MutexExt;
use serde_json::Value;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

pub(super) const TASKS: &str = "io.modelcontextprotocol/tasks";

pub(super) enum Link {
    Http(HttpLink),
    Stdio(StdioLink),
}

pub(super) struct Session {
    pub(super) link: Link,
    pub(super) output: Output,
    pub(super) questions: Questions,
    /// The headers of the client's last request, which has its newest credentials.
    pub(super) headers: Mutex<Arc<Headers>>,
    pub(super) log_level: Mutex<Option<&'static str>>,
    capabilities: String,
    client_info: Option<String>,
    next_id: AtomicU64,
}

impl Session {
    pub(super) fn new(link: Link, output: Output, initialize: &[u8], headers: Headers) -> Self {
        let params = RawObject::index(initialize, "params").unwrap_or_default();
        // Declare the tasks extension, since the translator polls tasks itself. Drop the client's `tasks` capability,
        // which means the unrelated protocol of 2025-11-25.
        let capabilities = params.object("capabilities").without(|key| key == "tasks");
        let extensions = capabilities.object("extensions").with(TASKS, "{}").to_string();
        Self {
            link,
            questions: Questions::new(output.clone()),
            output,
            headers: Mutex::new(Arc::new(headers)),
            log_level: Mutex::default(),
            capabilities: capabilities.with("extensions", extensions).to_string(),
            client_info: params.raw("clientInfo").map(str::to_owned),
            next_id: AtomicU64::new(1),
        }
    }

    /// Sends one request, and returns the server's response. Dropping the future cancels the request.
    pub(super) async fn request(
        &self,
        method: impl std::fmt::Display,
        params: &RawObject<'_>,
        context: &mut CallContext,
    ) -> Result<Bytes, Refusal> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let body = Message::request(id, method, params.clone().with("_meta", self.meta(params)));
        match &self.link {
            Link::Http(link) => {
                let headers = match &context.origin {
                    Some(origin) => origin.headers.clone_to_extend(),
                    None => self.headers.locked().clone_to_extend(),
                };
                Box::pin(link.request(body.method(), headers, body.into_bytes(), context)).await
            }
            Link::Stdio(link) => link.request(id, body, context).await,
        }
    }

    /// Passes on a message for the host of the server's process.
    pub(super) fn pass_to_host(&self, message: Message) {
        if let Link::Stdio(link) = &self.link {
            link.notify(message);
        }
    }

    /// Completes when the server's process has ended.
    pub(super) async fn exited(&self) {
        match &self.link {
            Link::Http(_) => std::future::pending().await,
            Link::Stdio(link) => link.exited.cancelled().await,
        }
    }

    /// Returns whether the replica is lost, or no longer speaks 2026-07-28.
    pub(super) fn is_outdated(&self) -> bool {
        matches!(&self.link, Link::Http(link) if link.is_outdated.load(Ordering::Relaxed))
    }

    fn meta<'a>(&self, params: &'a RawObject<'_>) -> RawObject<'a> {
        let mut meta = params
            .object("_meta")
            .with("io.modelcontextprotocol/protocolVersion", Value::from(FIRST_MODERN_REVISION))
            .with("io.modelcontextprotocol/clientCapabilities", &self.capabilities);
        if let Some(info) = &self.client_info {
            meta = meta.with("io.modelcontextprotocol/clientInfo", info);
        }
        if let Some(level) = *self.log_level.locked() {
            meta = meta.with("io.modelcontextprotocol/logLevel", Value::from(level));
        }
        meta
    }
}
