//! The protocol: handshakes, requests, and the server's own requests.

use crate::error::Error;
use crate::events::{EventStream, parse, read_to_end};
use crate::tools::{Tool, header_text, mirror_arguments};
use crate::transport::{Header, RequestKind, Response, Transport};
use anyhow::anyhow;
use hyper::HeaderMap;
use ringway_mcp::{Message, Method};
use serde_json::{Value, json};
use std::time::Duration;

const MODERN_REVISION: &str = ringway_mcp::FIRST_MODERN_REVISION;
const SESSION_REVISION: &str = "2025-11-25";
const CLIENT_INFO: &str = concat!(r#"{"name":"ringway","version":""#, env!("CARGO_PKG_VERSION"), r#""}"#);
/// The pause before a stream that the server has closed early is resumed.
const RESUME_DELAY: Duration = Duration::from_millis(500);
/// How long a stream may stay open after its result. Closing it at once would look like a cancellation.
const STREAM_END_TIME: Duration = Duration::from_millis(250);
const PAGES_MAX: usize = 1_000;

/// A family of protocol revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevisionFamily {
    /// The revisions up to 2025-11-25, which open a session with `initialize`.
    Session,
    /// The revisions from 2026-07-28 on, which have no sessions.
    Modern,
}

pub struct Client<T> {
    pub transport: T,
    family: RevisionFamily,
    /// `None` during `initialize`.
    revision: Option<String>,
    session_id: Option<String>,
    modern_capabilities: &'static str,
    node: Option<String>,
    next_id: u64,
}

impl<T: Transport> Client<T> {
    /// Creates a client that sends modern requests, with these capabilities, until it is initialized.
    pub fn new(transport: T, modern_capabilities: &'static str) -> Self {
        let revision = Some(MODERN_REVISION.to_owned());
        Self {
            transport,
            family: RevisionFamily::Modern,
            revision,
            session_id: None,
            modern_capabilities,
            node: None,
            next_id: 0,
        }
    }

    /// Connects without capabilities. Without `family`, tries a session first.
    pub async fn connect(transport: T, family: Option<RevisionFamily>) -> Result<Self, Error> {
        let mut client = Self::new(transport, "{}");
        if family == Some(RevisionFamily::Modern) {
            return client.ping().await.map(|()| client);
        }

        let Err(error) = client.initialize(SESSION_REVISION, "{}").await else { return Ok(client) };
        let is_refusal = matches!(error, Error::Rpc(_) | Error::Status { status: 400 | 404 | 405, .. });
        if family.is_some() || !is_refusal || error.gateway_reason().is_some() {
            return Err(error);
        }

        let mut client = Self::new(client.transport, "{}");
        match client.ping().await {
            Ok(()) => Ok(client),
            Err(modern_error) if modern_error.to_string() == error.to_string() => Err(error),
            Err(modern_error) => Err(Error::Invalid(format!("{error}; without a session: {modern_error}"))),
        }
    }

    /// Opens a session. `capabilities` is raw JSON.
    pub async fn initialize(&mut self, revision: &str, capabilities: &str) -> Result<(), Error> {
        self.family = RevisionFamily::Session;
        self.revision = None;
        self.session_id = None;

        let params = format!(
            r#"{{"protocolVersion":"{revision}","capabilities":{capabilities},"clientInfo":{CLIENT_INFO}}}"#
        );
        let result = self.request(Method::Initialize.name(), &params).await?;
        let revision = result["protocolVersion"].as_str();
        self.revision = Some(revision.ok_or_else(|| unexpected_response(&result))?.to_owned());
        let message = self.transport.format(false, None, Method::Initialized.name(), "");
        self.send_without_result(RequestKind::Post(&message)).await
    }

    pub fn session_id(&self) -> Option<&str> {
        self.session_id.as_deref()
    }

    pub fn revision(&self) -> Option<&str> {
        self.revision.as_deref()
    }

    /// Returns the Ringway node that served the last request.
    pub fn node(&self) -> Option<&str> {
        self.node.as_deref()
    }

    pub fn next_id(&self) -> u64 {
        self.next_id
    }

    /// Checks that the server responds. Modern revisions have no `ping`, and some older servers lack it too.
    pub async fn ping(&mut self) -> Result<(), Error> {
        if self.family == RevisionFamily::Modern {
            return self.request(Method::Discover.name(), "").await.map(drop);
        }
        match self.request(Method::Ping.name(), "").await {
            Err(error) if !is_unknown_method(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Reads all pages of the tool list. A server with only resources or prompts has an empty list.
    pub async fn list_tools(&mut self) -> Result<Vec<Tool>, Error> {
        let mut tools = Vec::new();
        let mut params = String::new();
        for _ in 0..PAGES_MAX {
            let page = match self.request(Method::ListTools.name(), &params).await {
                Err(error) if params.is_empty() && is_unknown_method(&error) => return Ok(tools),
                page => page?,
            };
            let listed = page["tools"].as_array().filter(|listed| listed.iter().all(Value::is_object));
            tools.extend(listed.ok_or_else(|| unexpected_response(&page))?.iter().cloned().map(Tool));
            match page["nextCursor"].as_str() {
                None | Some("") => return Ok(tools),
                Some(cursor) => params = json!({ "cursor": cursor }).to_string(),
            }
        }
        Err(Error::Invalid(format!("the tool list has more than {PAGES_MAX} pages")))
    }

    /// Calls a tool and returns its result, which may have `isError`.
    pub async fn call_tool(&mut self, tool: &Tool, arguments: &Value) -> Result<Value, Error> {
        let params = json!({ "name": tool.name(), "arguments": arguments }).to_string();
        let (id, message, mut headers) = self.next_request(Method::CallTool.name(), &params);
        if self.family == RevisionFamily::Modern {
            mirror_arguments(tool.schema(), arguments, &mut headers);
        }
        let result = self.exchange(id, &message, &headers, answer_ping).await?;
        match result["resultType"].as_str() {
            None | Some("complete") => Ok(result),
            Some(other) => Err(Error::Invalid(format!("the tool needs an interactive client: {other}"))),
        }
    }

    /// Sends a request and returns its result. `params` is a raw JSON object or empty.
    pub async fn request(&mut self, method: &str, params: &str) -> Result<Value, Error> {
        self.request_with(method, params, answer_ping).await
    }

    /// Like [`Self::request`]. `on_message` gets each message that precedes the result. For a request of the server,
    /// it returns a raw result, or `None` to refuse.
    pub async fn request_with(
        &mut self,
        method: &str,
        params: &str,
        on_message: impl FnMut(&Value) -> Option<&'static str>,
    ) -> Result<Value, Error> {
        let (id, message, headers) = self.next_request(method, params);
        self.exchange(id, &message, &headers, on_message).await
    }

    /// Opens the GET stream, optionally resuming after an event id.
    pub async fn listen(&mut self, after: Option<&str>) -> Result<EventStream<T::Body>, Error> {
        let headers = self.headers();
        let response = self.send(&headers, RequestKind::Listen { after }).await?;
        if !is_event_stream(&response.headers) {
            return Err(Error::Invalid("the response to a GET is not an event stream".to_owned()));
        }
        Ok(EventStream::new(response.body, after.map(str::to_owned)))
    }

    /// Deletes the session, if there is one.
    pub async fn close(&mut self) -> Result<(), Error> {
        if self.session_id.is_none() {
            return Ok(());
        }
        self.send_without_result(RequestKind::Delete).await
    }

    /// Builds the next request. Returns its id, body and MCP headers.
    fn next_request(&mut self, method: &str, params: &str) -> (u64, String, Vec<Header>) {
        let id = self.next_id;
        self.next_id += 1;
        let mut headers = self.headers();
        if self.family == RevisionFamily::Session {
            return (id, self.transport.format(false, Some(id), method, params), headers);
        }

        headers.push(("mcp-method".into(), method.to_owned()));
        let parsed: Value = serde_json::from_str(params).unwrap_or_default();
        let name = ["name", "uri", "taskId"].iter().find_map(|key| parsed.get(key));
        headers.extend(name.map(|name| ("mcp-name".into(), header_text(name))));

        let version = format!("{MODERN_REVISION:?}");
        let meta = [
            ("protocolVersion", version.as_str()),
            ("clientInfo", CLIENT_INFO),
            ("clientCapabilities", self.modern_capabilities),
        ];
        let meta = meta.map(|(key, value)| format!(r#""io.modelcontextprotocol/{key}":{value}"#)).join(",");
        let unclosed = params.strip_suffix('}').unwrap_or("{");
        let comma = if unclosed == "{" { "" } else { "," };
        let params = format!(r#"{unclosed}{comma}"_meta":{{{meta}}}}}"#);
        (id, self.transport.format(true, Some(id), method, &params), headers)
    }

    fn headers(&self) -> Vec<Header> {
        let headers = [("mcp-session-id", &self.session_id), ("mcp-protocol-version", &self.revision)];
        headers.into_iter().filter_map(|(name, value)| Some((name.into(), value.clone()?))).collect()
    }

    async fn exchange(
        &mut self,
        id: u64,
        request: &str,
        headers: &[Header],
        mut on_message: impl FnMut(&Value) -> Option<&'static str>,
    ) -> Result<Value, Error> {
        let response = self.send(headers, RequestKind::Post(request)).await?;
        self.node = header(&response.headers, "ringway-node");
        if self.revision.is_none() {
            self.session_id = header(&response.headers, "mcp-session-id");
        }

        if !is_event_stream(&response.headers) {
            return into_result(parse(&self.read_body(response.body).await?)?, id);
        }

        let mut stream = EventStream::new(response.body, None);
        loop {
            let Some(message) = stream.next_message().await? else {
                stream = self.resume(stream.last_id).await?;
                continue;
            };
            if message.get("method").is_none() {
                let _ = tokio::time::timeout(STREAM_END_TIME, self.read_body(stream.body)).await;
                return into_result(message, id);
            }
            let result = on_message(&message);
            if let Some(id) = message.get("id") {
                self.send_without_result(RequestKind::Post(&format_reply(id, result))).await?;
            }
        }
    }

    async fn resume(&mut self, last_id: Option<String>) -> Result<EventStream<T::Body>, Error> {
        if last_id.is_none() || self.family == RevisionFamily::Modern {
            return Err(Error::Transport(anyhow!("the response ended without a result")));
        }
        tokio::time::sleep(RESUME_DELAY).await;
        self.listen(last_id.as_deref()).await
    }

    /// Sends a request that has no result.
    async fn send_without_result(&mut self, kind: RequestKind<'_>) -> Result<(), Error> {
        let headers = self.headers();
        let response = self.send(&headers, kind).await?;
        self.read_body(response.body).await.map(drop)
    }

    async fn send(&mut self, headers: &[Header], kind: RequestKind<'_>) -> Result<Response<T::Body>, Error> {
        let response = self.transport.send(headers, kind).await.map_err(Error::Transport)?;
        let status = response.status;
        if (200..300).contains(&status) {
            return Ok(response);
        }

        match header(&response.headers, "location") {
            Some(location) => Err(Error::Status { status, message: format!("use the URL {location}") }),
            None => Err(Error::from_status(status, &self.read_body(response.body).await?)),
        }
    }

    async fn read_body(&mut self, mut body: T::Body) -> Result<Vec<u8>, Error> {
        let bytes = read_to_end(&mut body).await?;
        self.transport.recycle(body);
        Ok(bytes)
    }
}

fn answer_ping(message: &Value) -> Option<&'static str> {
    (message["method"] == Method::Ping.name()).then_some("{}")
}

fn format_reply(id: &Value, result: Option<&str>) -> String {
    let id = serde_json::value::to_raw_value(id).unwrap_or_default();
    let reply = result.map_or_else(|| Message::method_not_found(&id), |result| Message::result(&id, result));
    String::from_utf8_lossy(&reply).into_owned()
}

fn into_result(mut response: Value, id: u64) -> Result<Value, Error> {
    if response["error"].is_object() {
        return Err(Error::Rpc(response["error"].take()));
    }
    if response["id"] != id || !response["result"].is_object() {
        return Err(unexpected_response(&response));
    }
    Ok(response["result"].take())
}

fn is_unknown_method(error: &Error) -> bool {
    matches!(error, Error::Rpc(error) if error["code"] == ringway_mcp::METHOD_NOT_FOUND)
}

fn unexpected_response(response: &Value) -> Error {
    Error::Invalid(format!("unexpected response: {response}"))
}

fn header(headers: &HeaderMap, name: &str) -> Option<String> {
    Some(headers.get(name)?.to_str().ok()?.to_owned())
}

fn is_event_stream(headers: &HeaderMap) -> bool {
    header(headers, "content-type")
        .is_some_and(|kind| kind.to_ascii_lowercase().starts_with("text/event-stream"))
}
