//! Tracks the clients without TLS at a port that serves both, so that an operator knows when all have switched.

use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use tokio::time::Instant;

#[derive(Debug, Default)]
pub struct PlainClients {
    /// Each open connection holds a clone.
    open: Arc<()>,
    latest: Mutex<Option<(Instant, IpAddr)>>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct PlainUse {
    pub open_connections: usize,
    /// The age of the latest connection in seconds, and its client.
    pub latest: Option<(u64, IpAddr)>,
}

impl PlainClients {
    /// The connection counts as open until the returned token is dropped.
    pub(super) fn add(&self, client: IpAddr) -> Arc<()> {
        *self.latest.locked() = Some((Instant::now(), client.to_canonical()));
        self.open.clone()
    }

    pub fn report(&self) -> PlainUse {
        PlainUse {
            open_connections: Arc::strong_count(&self.open) - 1,
            latest: self.latest.locked().map(|(at, client)| (at.elapsed().as_secs(), client)),
        }
    }
}
