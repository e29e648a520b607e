//! Keeps connections open between requests.

use crate::timers::IDLE_TIME_MAX;
use hyper::Uri;
use hyper::http::uri::{Authority, Scheme};
use ringway_http::client::Connection;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Instant;
use tokio::runtime::{self, Handle};

/// Limit for each runtime and server. It is above the number of concurrent requests of a restore.
const IDLE_COUNT_MAX: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Pool {
    /// Each list ends with the most recently used connection.
    idle: Mutex<HashMap<Key, Vec<(Connection, Instant)>>>,
}

/// A runtime reuses only its own connections. Otherwise a busy or stopped runtime would delay the requests of others.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Key(runtime::Id, Option<Scheme>, Option<Authority>);

impl Pool {
    /// Returns an idle connection to the server of `uri`. The server may have closed the connection just now.
    pub(super) fn take(&self, uri: &Uri) -> Option<Connection> {
        let mut idle = self.idle.locked();
        idle.retain(|_, connections| {
            let expired = connections.partition_point(|(_, since)| since.elapsed() > IDLE_TIME_MAX);
            connections.drain(..expired);
            !connections.is_empty()
        });

        let connections = idle.get_mut(&Key::new(uri))?;
        std::iter::from_fn(|| Some(connections.pop()?.0)).find(|connection| !connection.is_closed())
    }

    /// Keeps a connection whose response has been read.
    pub(super) fn put(&self, uri: &Uri, connection: Connection) {
        let mut idle = self.idle.locked();
        let connections = idle.entry(Key::new(uri)).or_default();
        if connections.len() < IDLE_COUNT_MAX {
            connections.push((connection, Instant::now()));
        }
    }
}

impl Key {
    fn new(uri: &Uri) -> Self {
        Self(Handle::current().id(), uri.scheme().cloned(), uri.authority().cloned())
    }
}
