//! Connections to the servers behind the routes: MCP servers and other HTTP services. [`http`] speaks HTTP to
//! them; [`http_sse`] and [`stdio`] exchange single messages with MCP servers that have no Streamable HTTP,
//! and [`bridge`] adds that, so callers of this folder use Streamable HTTP for every MCP server. A [`replica`] is one
//! server with its connections, load and health, and [`replicas`] are those of a route; [`names`] finds those behind a name.

mod bridge;
mod health_check;
mod http;
pub(crate) mod http_sse;
mod names;
mod pipe;
mod reach;
mod replica;
mod replicas;
pub(crate) mod request;
pub(crate) mod stdio;
mod unlisted;

pub(crate) use bridge::stream::EventId;
pub(crate) use http::framing;
pub(crate) use reach::LastError;
pub(crate) use replica::{NOWHERE, Replica};
pub(crate) use replicas::Replicas;
use request::UpstreamRequest;
pub(crate) use stdio::{Copied, Folder, Folders, KeptCopy, guardian::run as run_guardian, lines};

use crate::config::{ChildCommand, Route, StateFolders, Upstream};
use crate::http::headers::Headers;
use crate::http::response::Response;
use crate::mcp;
use bridge::{Bridges, Callers, Start};
use hyper::header::HeaderValue;
use pipe::{Pipe, Unopened};
use proto::wire::{Reason, Refusal};
use std::{
    sync::{Arc, atomic::AtomicU32},
    time::Duration,
};
use stdio::{Children, Spares};

/// The time limit for a server's first answer, if it is reached by HTTP.
const START_TIME_MAX: Duration = Duration::from_secs(30);

/// What all upstreams share: bridged sessions and child processes.
#[derive(Debug)]
pub(crate) struct Upstreams {
    bridges: Arc<Bridges>,
    callers: Callers,
    children: Arc<Children>,
    spares: Arc<Spares>,
}

/// Keeps a bridged session alive; ends it on drop.
#[derive(Debug)]
pub(crate) struct Held {
    bridges: Arc<Bridges>,
    session: HeaderValue,
    /// Where its server keeps its state.
    pub(crate) folder: Option<Arc<Folder>>,
    /// The server gives out its state when asked.
    pub(crate) offers_state: bool,
    /// How many requests of Ringway's own it has got in the session.
    pub(crate) asked: AtomicU32,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.bridges.end(self.session.to_str().unwrap_or_default());
    }
}

impl Upstreams {
    pub(crate) fn new(folders: &StateFolders) -> Self {
        Self {
            bridges: Arc::default(),
            callers: Callers::default(),
            children: Arc::new(Children::new(folders)),
            spares: Arc::default(),
        }
    }

    /// Keeps a bridged session alive while held. `None` for HTTP upstreams, which keep their own.
    pub(crate) fn hold(&self, upstream: &Upstream, session: &HeaderValue) -> Option<Held> {
        upstream.is_bridged().then(|| {
            let (folder, offers_state) = self.bridges.state(session.to_str().unwrap_or_default());
            Held {
                bridges: self.bridges.clone(),
                session: session.clone(),
                folder,
                offers_state,
                asked: AtomicU32::new(0),
            }
        })
    }

    /// One request to a replica.
    pub(crate) async fn send(
        &self,
        replica: &Arc<Replica>,
        request: UpstreamRequest<'_>,
    ) -> Result<Response, Refusal> {
        match (&replica.upstream, replica.http()) {
            (Upstream::Http(_), Some(http)) => http.send(request).await,
            (Upstream::Stdio(command), _) => Box::pin(self.send_to_child(command, request.whole())).await,
            (Upstream::Http(_) | Upstream::HttpSse(_), _) => {
                Box::pin(self.send_by_sse(replica, request.whole())).await
            }
        }
    }

    async fn send_by_sse(
        &self,
        replica: &Arc<Replica>,
        request: UpstreamRequest<'_, Headers>,
    ) -> Result<Response, Refusal> {
        if mcp::is_modern(&request.headers) {
            return Ok(bridge::has_sessions_only(request.body));
        }
        let open = http_sse::open(replica.clone(), request.headers.clone());
        Box::pin(self.bridges.exchange(
            Start { open, time_max: START_TIME_MAX, goes_on: false, takes_time: || false },
            request,
        ))
        .await
    }

    async fn send_to_child(
        &self,
        command: &Arc<ChildCommand>,
        request: UpstreamRequest<'_, Headers>,
    ) -> Result<Response, Refusal> {
        let (children, spares, folder) =
            (self.children.clone(), self.spares.clone(), request.folder.cloned());
        // What one session has in its folder is not for another, which may get a server that nobody waits for.
        let goes_on = folder.is_none();
        let is_ready = || goes_on && self.spares.has(&request.route.path, command);
        let open = start(children, spares, request.route.path.clone(), command.clone(), folder);
        match mcp::is_modern(&request.headers) {
            true if request.caller.is_some() => self.callers.exchange(open, request).await,
            // Without an affinity key callers can't be told apart, and this revision needs a child for each.
            true => Ok(bridge::has_sessions_only(request.body)),
            false => {
                let open = async { open.await.map_err(Unopened::from) };
                let takes_time = || !is_ready();
                let start = Start { open, time_max: command.start_timeout, goes_on, takes_time };
                Box::pin(self.bridges.exchange(start, request)).await
            }
        }
    }

    /// Has children ready for new sessions of these routes, where they want some.
    pub(crate) fn keep_spares<'a>(&self, routes: impl Iterator<Item = &'a Arc<Route>>) {
        let commands = routes.flat_map(|route| {
            let command = route.upstreams.iter().filter_map(|upstream| match upstream {
                Upstream::Stdio(command) => Some(command.clone()),
                Upstream::Http(_) | Upstream::HttpSse(_) => None,
            });
            command.map(|command| (route.path.clone(), command))
        });
        self.spares.keep(&self.children, commands);
    }

    /// The number of child processes, including those that are ending.
    pub(crate) fn children(&self) -> usize {
        self.children.count()
    }

    /// Where they keep their state.
    pub(crate) fn folders(&self) -> &Folders {
        &self.children.folders
    }

    /// The size of the folders in which they keep their state.
    pub(crate) fn state_len(&self) -> u64 {
        self.children.state_len()
    }

    /// Ends all bridged servers; returns when no child is left.
    pub(crate) async fn end_bridged(&self) {
        self.callers.end_all();
        self.bridges.end_starts();
        self.spares.end_all();
        self.children.ended().await;
    }
}

async fn start(
    children: Arc<Children>,
    spares: Arc<Spares>,
    route: String,
    command: Arc<ChildCommand>,
    folder: Option<Arc<Folder>>,
) -> Result<Pipe, Refusal> {
    if folder.is_none()
        && let Some(spare) = spares.take(&route, &command)
    {
        return Ok(spare);
    }
    children.start_next(&route, &command, folder).await.map_err(|error| {
        tracing::warn!(route, %error, "the MCP server could not be started");
        Refusal::not_run(Reason::UpstreamUnreachable)
    })
}
