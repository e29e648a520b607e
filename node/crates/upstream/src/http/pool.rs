//! A pool of idle HTTP/1.1 connections to one upstream: raw sockets for [`fast_path`](super::fast_path), or hyper's
//! handles for [`streaming`](super::streaming).

use super::dial::Dialer;
use super::keep_alive;
use proto::wire::Ms;
use ringway_runtime::MutexExt;
use ringway_runtime::cores::PerCore;
use std::io;
use std::sync::{Arc, Mutex};

/// Limit on idle connections per core; further ones are closed.
const IDLE_COUNT_MAX: usize = 256;

/// A connection that may serve another request.
pub(super) trait Reusable: Send + 'static {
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
    pub(super) dialer: Arc<Dialer>,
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
    /// Like `Broken`, but the server closed a connection that had been idle. Only for [relayed](super::plain::Relay) requests.
    IdleClosed,
}

/// Returns whether an error says that the server has closed the connection.
pub(super) fn is_closed(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    [BrokenPipe, ConnectionReset, UnexpectedEof].contains(&error.kind())
}

impl<C: Reusable> Pool<C> {
    pub(super) fn new(dialer: Arc<Dialer>) -> Self {
        Self { dialer, idle: PerCore::new(Mutex::default) }
    }

    /// Takes an idle connection, if necessary from another core, since some servers serve only one connection at a
    /// time. Also returns how long the connection has been idle.
    pub(super) fn take(&self) -> Option<(C, Ms)> {
        self.take_from(self.idle.local()).or_else(|| {
            let (connection, age) = self.idle.iter().find_map(|idle| self.take_from(idle))?;
            Some((connection.move_to_this_core()?, age))
        })
    }

    /// Closes an idle connection before a new one is opened, so that new ones don't pile up at the server.
    pub(super) fn make_room(&self) {
        drop(self.take());
    }

    /// Closes the connections that can neither be reused nor teach more. One of them blocks a server with one worker, even
    /// for a request that already waits on another connection.
    pub(super) fn close_expired(&self) {
        let age_max = self.dialer.keep_alive.limit_max.saturating_add(keep_alive::PROBE_TIME);
        for idle in self.idle.iter() {
            self.discard_older(&mut idle.locked(), age_max);
        }
    }

    fn discard_older(&self, idle: &mut Vec<IdleConnection<C>>, limit: Ms) {
        let now = keep_alive::now();
        // Sorted by age: the expired ones come first.
        let expired_count = idle.iter().take_while(|idle| now.saturating_sub(idle.since) >= limit).count();
        for expired in idle.drain(..expired_count).rev() {
            self.dialer.keep_alive.discard(expired.connection, now.saturating_sub(expired.since));
        }
    }

    fn take_from(&self, idle: &Mutex<Vec<IdleConnection<C>>>) -> Option<(C, Ms)> {
        let keep_alive = &self.dialer.keep_alive;
        let mut idle = idle.locked();
        let now = keep_alive::now();
        let age = |idle: &IdleConnection<C>| now.saturating_sub(idle.since);

        self.discard_older(&mut idle, keep_alive.limit());

        let mut index = idle.len();
        while index > 0 {
            index -= 1;
            let age = age(&idle[index]);
            if !idle[index].connection.is_open() {
                idle.remove(index);
                keep_alive.record_close(age);
            } else if idle[index].connection.is_ready() && age < keep_alive.limit() {
                return Some((idle.remove(index).connection, age));
            }
        }
        None
    }

    pub(super) fn put_back(&self, mut connection: C) {
        let mut idle = self.idle.local().locked();
        if idle.len() < IDLE_COUNT_MAX && connection.is_open() {
            idle.push(IdleConnection { connection, since: keep_alive::now() });
        }
    }
}
