//! A pool of idle HTTP/1.1 connections to one upstream: raw sockets for [`fast_path`](super::fast_path), or hyper's
//! handles for [`streaming`](super::streaming).

use super::dial::Dialer;
use proto::wire::Ms;
use ringway_runtime::cores::PerCore;
use ringway_runtime::{MutexExt, clock};
use std::io;
use std::sync::{Arc, Mutex};

/// Idle timeout, a second below the shortest common server default (5 s in Node and uvicorn), so that requests don't
/// race with the server's close.
pub(super) const IDLE_MAX: Ms = 4_000;
/// Limit on idle connections per core; further ones are closed.
const IDLE_COUNT_MAX: usize = 256;

/// A connection that may serve another request.
pub(super) trait Reusable {
    /// Returns whether the server has neither closed the connection nor sent unsolicited data.
    fn is_open(&mut self) -> bool;
    /// Returns whether the previous exchange has finished.
    fn is_ready(&self) -> bool;
    /// Prepares a connection from another core's pool for use on this core.
    fn move_to_this_core(self) -> Option<Self>
    where
        Self: Sized;
}

#[derive(Debug)]
pub(super) struct Pool<C> {
    pub(super) server: Arc<Dialer>,
    /// Per core, so that a response wakes the core that awaits it. Used as a stack, so that surplus connections expire.
    idle: PerCore<Mutex<Vec<IdleConnection<C>>>>,
}

#[derive(Debug)]
struct IdleConnection<C> {
    connection: C,
    since: Ms,
}

/// Why a request `R` got no response.
pub(super) enum SendFailure<R = ()> {
    /// Nothing was sent, so the request is returned.
    Unreachable(io::Error, R),
    /// An HTTP/2 server refused the request without processing it.
    Refused(io::Error),
    /// Part or all of the request may have arrived.
    Broken(io::Error),
}

impl<C: Reusable> Pool<C> {
    pub(super) fn new(server: Arc<Dialer>) -> Self {
        Self { server, idle: PerCore::new(Mutex::default) }
    }

    /// Takes an idle connection, if necessary from another core, since some servers serve only one connection at a
    /// time.
    pub(super) fn take(&self) -> Option<C> {
        let others = || self.idle.iter().find_map(Self::take_from)?.move_to_this_core();
        Self::take_from(self.idle.local()).or_else(others)
    }

    fn take_from(idle: &Mutex<Vec<IdleConnection<C>>>) -> Option<C> {
        let mut idle = idle.locked();
        // Sorted by age: the expired ones come first.
        let now = clock::coarse_now();
        let old = idle.iter().take_while(|idle| now.saturating_sub(idle.since) >= IDLE_MAX).count();
        idle.drain(..old);
        let mut at = idle.len();
        while at > 0 {
            at -= 1;
            if !idle[at].connection.is_open() {
                idle.remove(at);
            } else if idle[at].connection.is_ready() {
                return Some(idle.remove(at).connection);
            }
        }
        None
    }

    pub(super) fn put_back(&self, mut connection: C) {
        let mut idle = self.idle.local().locked();
        if idle.len() < IDLE_COUNT_MAX && connection.is_open() {
            idle.push(IdleConnection { connection, since: clock::coarse_now() });
        }
    }
}
