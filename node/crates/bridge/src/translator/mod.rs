//! Provides a session in front of a server that has none (2026-07-28). The translator runs behind the bridge.
//!
//! [`handshake`] answers `initialize`, and [`dispatch`] takes the client's later messages. Each request becomes a
//! [`call`], which may put [`questions`] to the client. [`subscriptions`] feeds the session's stream. Both send their
//! requests through the [`session`], over [`http`] or [`stdio`].

mod call;
mod dispatch;
mod handshake;
mod http;
mod link;
mod questions;
mod results;
mod session;
mod stdio;
mod subscriptions;
#[cfg(test)]
mod tests;

pub use http::ReplicaSource;

use crate::pipe::{OpenPipeError, Pipe, PipeState};
use bytes::Bytes;
use http::HttpLink;
use link::Output;
use ringway_config::Route;
use ringway_http::headers::Headers;
use ringway_http::payload::RequestBody;
use ringway_mcp::channel::Channel;
use ringway_runtime::{BoxFuture, boxed};
use ringway_upstream::Replica;
use ringway_upstream::request::UpstreamRequest;
use session::{Link, Session};
use std::sync::Arc;
use stdio::StdioLink;
use tokio::sync::mpsc;

/// Begins the upstream id of a translated session, so that the session's record tells the next owner to translate too.
pub const ID_PREFIX: &str = "ringway-translated-";
/// Messages queued in each direction before the sender blocks.
const CHANNEL_CAPACITY: usize = 64;

/// Returns whether an upstream session id is a translator's rather than a server's.
#[inline]
pub fn is_translated(session: &[u8]) -> bool {
    session.starts_with(ID_PREFIX.as_bytes())
}

/// Continues a running session in front of a stdio server that has replaced the session's server.
pub fn translate_channel(initialize: Bytes, server: Channel) -> BoxFuture<'static, Option<Channel>> {
    boxed(async move {
        let translator = Translator { initialize, target: String::new(), headers: Headers::default() };
        let Pipe { to, from, .. } = translator.over_stdio(server.into()).await.ok()?;
        Some(Channel { to, from })
    })
}

/// The client's `initialize`, from which a translator starts.
pub struct Translator {
    initialize: Bytes,
    target: String,
    headers: Headers,
}

impl Translator {
    pub fn new(request: &UpstreamRequest<'_>) -> Self {
        let initialize = match request.body {
            RequestBody::Buffered(body) => body.clone(),
            RequestBody::Streaming(_) => Bytes::new(), // the bridge refuses the request
        };
        Self { initialize, target: request.target.to_owned(), headers: request.headers.clone() }
    }

    pub fn over_http(
        self,
        route: Arc<Route>,
        replica: Arc<Replica>,
        others: Box<dyn ReplicaSource>,
    ) -> BoxFuture<'static, Result<Pipe, OpenPipeError>> {
        boxed(async move {
            let target = self.target.clone();
            let link = |output| Link::Http(HttpLink::new(route, target, replica, others, output));
            Ok(Pipe { needs_client_info: true, ..self.open(link, PipeState::None).await? })
        })
    }

    pub fn over_stdio(self, child: Pipe) -> BoxFuture<'static, Result<Pipe, OpenPipeError>> {
        boxed(async move {
            let Pipe { to, from, state, has_stub, gate, has_only_read, memory, .. } = child;
            let link = |output| Link::Stdio(StdioLink::new(Channel { to, from }, output));
            Ok(Pipe { has_stub, gate, has_only_read, memory, ..self.open(link, state).await? })
        })
    }

    async fn open(self, link: impl FnOnce(Output) -> Link, state: PipeState) -> Result<Pipe, OpenPipeError> {
        let (output, mut from) = mpsc::channel(CHANNEL_CAPACITY);
        let output = Output(output);
        let session = Arc::new(Session::new(link(output.clone()), output, &self.initialize, self.headers));
        let mut discovering = Box::pin(handshake::discover(&session, &self.initialize));
        let greeting = loop {
            tokio::select! {
                greeting = &mut discovering => break greeting?,
                _ = from.recv() => {} // no notification may precede the response to `initialize`
            }
        };
        let (to, messages) = mpsc::channel(CHANNEL_CAPACITY);
        ringway_runtime::spawn(dispatch::run(session.clone(), greeting, messages));
        Ok(Pipe { state, ..Pipe::new(to, from) })
    }
}
