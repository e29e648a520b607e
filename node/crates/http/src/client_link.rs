//! Ties a request of a plain HTTP route to its client's connection. An MCP call is one message and one answer, on any
//! connection; a plain exchange can also have interim responses, and a login that belongs to the connection.

use crate::headers::{Headers, name};
use hyper::StatusCode;
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll, Waker};
use tokio::sync::watch;

/// Further interim responses are dropped while a client does not read. Real servers send one or two.
const QUEUED_INTERIMS_MAX: usize = 16;

/// What the sender of a plain HTTP request knows of its client.
#[derive(Debug, Default)]
pub struct ClientLink {
    /// Set from the first request with a [login](has_connection_login) until the client's connection ends.
    pub login: Option<ConnectionLogin>,
    /// Whether this request opened its connection. Its client won't resend it if the connection closes.
    pub is_first_request: bool,
    /// Whether the client still gets its response after it has closed its sending half.
    pub may_half_close: bool,
    /// Set once `Expect` is passed on. The server then decides whether the client gets `100 Continue`.
    pub has_passed_expect: AtomicBool,
    /// `None` if the client gets only the final response.
    pub interims: Option<InterimQueue>,
}

impl ClientLink {
    /// Passes an interim response on, if the client takes them.
    pub fn send_interim(&self, status: StatusCode, headers: Headers) {
        if let Some(queue) = &self.interims {
            queue.push(Interim { status, headers });
        }
    }

    /// Returns an interim response that is waiting.
    pub fn take_interim(&self) -> Option<Interim> {
        self.interims.as_ref()?.0.locked().waiting.pop_front()
    }

    /// Polls for the next interim response. Stays pending if the client takes none.
    pub fn poll_interim(&self, cx: &mut Context<'_>) -> Poll<Interim> {
        self.interims.as_ref().map_or(Poll::Pending, |queue| queue.poll_pop(cx))
    }
}

/// A client's connection that has carried a login.
#[derive(Clone, Debug)]
pub struct ConnectionLogin {
    /// Random, and so unique in the cluster.
    pub id: u64,
    /// Closes with the client's connection. `None` if another node has that connection.
    pub closed: Option<watch::Receiver<()>>,
}

/// Returns whether a request's credentials log its connection in, as NTLM and Negotiate do (RFC 4559, 6).
#[inline]
pub fn has_connection_login(headers: &Headers) -> bool {
    const SCHEMES: [&[u8]; 3] = [b"ntlm", b"negotiate", b"kerberos"];
    headers.get_all(name::AUTHORIZATION).any(|credentials| {
        let begins_with = |scheme: &&[u8]| {
            credentials.as_bytes().get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme))
        };
        SCHEMES.iter().any(begins_with)
    })
}

/// A response with a status of 1xx other than 101 (RFC 9110, 15.2).
#[derive(Debug)]
pub struct Interim {
    pub status: StatusCode,
    pub headers: Headers,
}

impl Interim {
    pub fn to_http_1(&self) -> Vec<u8> {
        let reason = self.status.canonical_reason().unwrap_or_default();
        let mut head = format!("HTTP/1.1 {} {reason}\r\n", self.status.as_str()).into_bytes();
        self.headers.write(&mut head);
        head
    }
}

/// The interim responses that wait for the client. Unlike a channel, it allocates nothing while unused.
#[derive(Debug, Default)]
pub struct InterimQueue(Mutex<QueueState>);

#[derive(Debug, Default)]
struct QueueState {
    waiting: VecDeque<Interim>,
    reader: Option<Waker>,
}

impl InterimQueue {
    fn push(&self, interim: Interim) {
        let mut state = self.0.locked();
        if state.waiting.len() < QUEUED_INTERIMS_MAX {
            state.waiting.push_back(interim);
        }
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
    }

    fn poll_pop(&self, cx: &mut Context<'_>) -> Poll<Interim> {
        let mut state = self.0.locked();
        if let Some(interim) = state.waiting.pop_front() {
            return Poll::Ready(interim);
        }
        if !state.reader.as_ref().is_some_and(|reader| reader.will_wake(cx.waker())) {
            state.reader = Some(cx.waker().clone());
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;

    #[test]
    fn detects_logins_of_connections() {
        for (credentials, expected) in [
            ("NTLM TlRM", true),
            ("negotiate YII", true),
            ("Basic YW5u", false),
            ("Bearer ntlm", false),
            ("", false),
        ] {
            let headers = Headers::from_iter([(name::AUTHORIZATION, HeaderValue::from_static(credentials))]);
            assert_eq!(has_connection_login(&headers), expected, "{credentials}");
        }
    }

    #[test]
    fn unread_interims_are_bounded() {
        let link = ClientLink { interims: Some(InterimQueue::default()), ..ClientLink::default() };
        for _ in 0..100 {
            link.send_interim(StatusCode::PROCESSING, Headers::new());
        }
        let mut cx = Context::from_waker(Waker::noop());
        let queued = (0..100).filter(|_| link.poll_interim(&mut cx).is_ready()).count();
        assert_eq!(queued, QUEUED_INTERIMS_MAX);
    }
}
