//! An MCP client for the training, with or without a session. It sends each request to a random node over keep-alive
//! connections and checks every response.

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;
use tokio::time::timeout;

use super::connection::Connection;
use super::deployment::Deployment;
use super::sdk::{Request, RequestKind, Sdk};
use crate::dice::SeededRng;
use crate::real::http::{Event, EventParser, HttpResponse, RESPONSE_TIMEOUT};

/// The sessionless protocol version.
const MODERN: &str = "2026-07-28";
/// The protocol versions that session clients pick from at random.
const REVISIONS: [&str; 3] = ["2025-06-18", "2025-11-25", "2025-11-25"];

const CLIENT_INFO: &str = r#"{"name":"a-client","version":"1.4.2"}"#;
/// The client capabilities sent with sessionless requests.
const MODERN_CAPABILITIES: &str = r#"{"elicitation":{},"extensions":{"io.modelcontextprotocol/tasks":{}}}"#;

type Header = (&'static str, String);

pub(super) struct Client<'a> {
    pub(super) rng: SeededRng,
    deployment: &'a Deployment,
    route: &'static str,
    sdk: Sdk,
    authorization: Option<String>,
    /// Keep-alive connections, indexed like `Deployment::endpoints`.
    connections: Vec<Option<Connection>>,
    /// `None` for a sessionless client.
    session: Option<Session>,
    last_id: u64,
}

struct Session {
    id: String,
    revision: String,
}

impl<'a> Client<'a> {
    /// Creates a sessionless client.
    pub(super) fn modern(deployment: &'a Deployment, route: &'static str, mut rng: SeededRng) -> Client<'a> {
        let sdk = [Sdk::TypeScript, Sdk::Python][rng.below(2)];
        let authorization = deployment.authorization(route, &mut rng);
        let connections = deployment.endpoints.iter().map(|_| None).collect();
        Client { rng, deployment, route, sdk, authorization, connections, session: None, last_id: 0 }
    }

    /// Creates a client and opens a session.
    pub(super) async fn open(
        deployment: &'a Deployment,
        route: &'static str,
        rng: SeededRng,
    ) -> anyhow::Result<Client<'a>> {
        let mut client = Client::modern(deployment, route, rng);
        let revision = REVISIONS[client.rng.below(REVISIONS.len())];
        let able = r#"{"sampling":{},"elicitation":{},"roots":{"listChanged":true}}"#;
        let params =
            format!(r#"{{"protocolVersion":"{revision}","capabilities":{able},"clientInfo":{CLIENT_INFO}}}"#);
        let hello = client.sdk.message(false, Some(0), "initialize", &params);
        let answer = client.exchange(&[], RequestKind::Post(&hello)).await?;
        let id = answer.header("mcp-session-id").context("no session id")?.to_owned();
        let revision =
            result(answer.reply()?, 0)?["protocolVersion"].as_str().context("no version")?.to_owned();
        client.session = Some(Session { id, revision });
        client.notify("notifications/initialized", "").await?;
        Ok(client)
    }

    /// Sends a request and returns its result. `params` is raw JSON.
    pub(super) async fn rpc(&mut self, method: &str, params: &str) -> anyhow::Result<Value> {
        let (id, message, mcp) = self.next_request(method, params);
        let answer = self.exchange(&mcp, RequestKind::Post(&message)).await?;
        result(answer.reply()?, id).with_context(|| format!("{method} {}", excerpt(params)))
    }

    /// Calls a tool and returns its result text. `arguments` is raw JSON.
    pub(super) async fn call(&mut self, tool: &str, arguments: &str) -> anyhow::Result<String> {
        let result = self.rpc("tools/call", &call_params(tool, arguments)).await?;
        text(&result)
    }

    /// Calls a tool that sends messages before its result. `on_message` gets each one and returns the result for server
    /// requests.
    pub(super) async fn call_streaming(
        &mut self,
        tool: &str,
        arguments: &str,
        mut on_message: impl FnMut(&Value) -> &'static str,
    ) -> anyhow::Result<String> {
        // Use the request id as the progress token, as the SDKs do.
        let params = format!(
            r#"{{"name":"{tool}","arguments":{arguments},"_meta":{{"progressToken":{}}}}}"#,
            self.last_id + 1
        );
        let (id, message, mcp) = self.next_request("tools/call", &params);
        let mut stream = self.stream(&mcp, RequestKind::Post(&message)).await?;
        loop {
            let said = stream.message().await.with_context(|| tool.to_owned())?;
            if said.get("method").is_none() {
                // Read to the end, since closing early would look like a cancellation.
                while stream.connection.next_data().await?.is_some() {}
                return text(&result(said, id)?);
            }
            let reply = on_message(&said);
            if let Some(asked) = said.get("id") {
                let reply = format!(r#"{{"jsonrpc":"2.0","id":{asked},"result":{reply}}}"#);
                self.post(&reply).await?;
            }
        }
    }

    pub(super) async fn notify(&mut self, method: &str, params: &str) -> anyhow::Result<()> {
        let message = self.sdk.message(false, None, method, params);
        self.post(&message).await
    }

    /// Opens the GET stream, optionally resuming after an event id.
    pub(super) async fn listen(&mut self, after: Option<&str>) -> anyhow::Result<Stream> {
        let mcp = self.session_headers();
        self.stream(&mcp, RequestKind::Listen { after }).await
    }

    /// Deletes the session if the client's SDK does. The TypeScript SDK lets it expire.
    pub(super) async fn close(mut self) -> anyhow::Result<()> {
        if self.sdk == Sdk::Python {
            let mcp = self.session_headers();
            self.exchange(&mcp, RequestKind::Delete).await?;
        }
        Ok(())
    }

    /// POSTs a notification or a response, and expects 202.
    async fn post(&mut self, message: &str) -> anyhow::Result<()> {
        let mcp = self.session_headers();
        let answer = self.exchange(&mcp, RequestKind::Post(message)).await?;
        ensure!(answer.status == 202, "{} instead of 202 for {}", answer.status, excerpt(message));
        Ok(())
    }

    /// Builds the next request. Returns its id, body and MCP headers.
    fn next_request(&mut self, method: &str, params: &str) -> (u64, String, Vec<Header>) {
        self.last_id += 1;
        if self.session.is_some() {
            let message = self.sdk.message(false, Some(self.last_id), method, params);
            return (self.last_id, message, self.session_headers());
        }
        let about = [
            ("protocolVersion", format!("{MODERN:?}")),
            ("clientInfo", CLIENT_INFO.to_owned()),
            ("clientCapabilities", MODERN_CAPABILITIES.to_owned()),
        ];
        let about = about.map(|(key, value)| format!(r#""io.modelcontextprotocol/{key}":{value}"#)).join(",");
        let meta = format!(r#""_meta":{{{about}}}}}"#);
        let own = params.strip_suffix('}').unwrap_or("{");
        let params = if own == "{" { format!("{{{meta}") } else { format!("{own},{meta}") };
        let mut mcp = vec![("mcp-protocol-version", MODERN.to_owned()), ("mcp-method", method.to_owned())];
        let named = ["name", "uri", "taskId"].iter().find_map(|key| {
            let value = own.strip_prefix(&format!(r#"{{"{key}":""#))?;
            Some(value.split('"').next()?.to_owned())
        });
        mcp.extend(named.map(|name| ("mcp-name", name)));
        (self.last_id, self.sdk.message(true, Some(self.last_id), method, &params), mcp)
    }

    fn session_headers(&self) -> Vec<Header> {
        let headers = |session: &Session| {
            vec![("mcp-session-id", session.id.clone()), ("mcp-protocol-version", session.revision.clone())]
        };
        self.session.as_ref().map(headers).unwrap_or_default()
    }

    async fn exchange(&mut self, mcp: &[Header], kind: RequestKind<'_>) -> anyhow::Result<HttpResponse> {
        let at = self.deployment.pick_endpoint(&mut self.rng);
        let request = self.request(at, mcp, kind);
        let endpoint = &self.deployment.endpoints[at];
        let answered = async {
            let kept = &mut self.connections[at];
            let connection = match kept {
                Some(connection) => connection,
                None => kept.insert(Connection::open(endpoint).await?),
            };
            let answer = connection.exchange(&request).await?;
            ensure!((200..300).contains(&answer.status), "{}: {}", answer.status, excerpt(&answer.text()));
            Ok(answer)
        };
        answered.await.with_context(|| format!("{} {} at {}", request.method, self.route, endpoint.name))
    }

    /// Sends a request on a new connection and returns its event stream.
    async fn stream(&mut self, mcp: &[Header], kind: RequestKind<'_>) -> anyhow::Result<Stream> {
        let at = self.deployment.pick_endpoint(&mut self.rng);
        let mut connection = Connection::open(&self.deployment.endpoints[at]).await?;
        let request = self.request(at, mcp, kind);
        let head = timeout(RESPONSE_TIMEOUT, connection.send(&request)).await.context("no answer in time")?;
        let (status, headers) = head?;
        let kind = headers.get("content-type").and_then(|kind| kind.to_str().ok()).unwrap_or_default();
        ensure!(status == 200 && kind.starts_with("text/event-stream"), "{status} and {kind} for a stream");
        Ok(Stream { connection, parser: EventParser::default(), ready: Vec::new().into_iter() })
    }

    fn request(&self, at: usize, mcp: &[Header], kind: RequestKind<'_>) -> Request {
        let host = self.deployment.endpoints[at].address.to_string();
        self.sdk.request((&host, self.route), self.authorization.as_deref(), mcp, kind)
    }
}

/// An event stream.
pub(super) struct Stream {
    connection: Connection,
    parser: EventParser,
    ready: std::vec::IntoIter<Event>,
}

impl Stream {
    /// Returns the next JSON-RPC message.
    pub(super) async fn message(&mut self) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.event().await?.data)?)
    }

    /// Returns the next event that has data.
    pub(super) async fn event(&mut self) -> anyhow::Result<Event> {
        let next = async {
            loop {
                if let Some(event) = self.ready.find(|event| !event.data.is_empty()) {
                    return Ok(event);
                }
                let Some(piece) = self.connection.next_data().await? else { bail!("the stream has ended") };
                self.ready = self.parser.feed(&piece).into_iter();
            }
        };
        timeout(RESPONSE_TIMEOUT, next).await.context("no event in time")?
    }
}

/// Formats the `params` of a `tools/call` request.
pub(super) fn call_params(tool: &str, arguments: &str) -> String {
    format!(r#"{{"name":"{tool}","arguments":{arguments}}}"#)
}

/// Extracts the result from `reply`, which must be a successful response to `id`.
fn result(mut reply: Value, id: u64) -> anyhow::Result<Value> {
    let is_result = reply["id"] == id && reply["result"].is_object();
    ensure!(is_result, "not the result of {id}: {}", excerpt(&reply.to_string()));
    Ok(reply["result"].take())
}

fn text(result: &Value) -> anyhow::Result<String> {
    ensure!(result["isError"] != true, "the tool has failed: {result}");
    let text = result["content"][0]["text"].as_str().with_context(|| format!("no text: {result}"))?;
    Ok(text.to_owned())
}

/// Truncates `text` for an error message.
fn excerpt(text: &str) -> String {
    text.chars().take(500).collect()
}
