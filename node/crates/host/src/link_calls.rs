//! Lets a call outlast its [link](crate::link). The server's node keeps the response, and the session's node fetches it.
//!
//! Both nodes number the link's requests that can't be repeated. A client may use a request's id again.

use bytes::Bytes;
use futures_util::future::join_all;
use proto::id::{Principal, Tag};
use proto::wire::RequestKind;
use ringway_mcp::{CALL_RETENTION, Id, Kind, Message, Method, NotificationTarget, QUICK_CALL_TIME};
use ringway_runtime::awake::{Instant, timeout};
use ringway_runtime::{BoxFuture, MutexExt};
use ringway_state::States;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;

/// A random number that a session's node gives to a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LinkId(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LinkCall {
    link: LinkId,
    number: u64,
}

/// Keeps a running call's response. Dropping it keeps nothing.
pub type KeepResponse = Box<dyn FnOnce(Bytes) + Send>;

/// The node's store of results.
pub trait LinkResults: Debug + Send + Sync {
    fn begin_call(self: Arc<Self>, call: LinkCall, caller: Principal) -> KeepResponse;

    /// Waits for a response for as long as `node` runs the call, or may return.
    fn fetch(self: Arc<Self>, node: Tag, call: LinkCall) -> BoxFuture<'static, Option<Bytes>>;
}

/// The unanswered calls of a link, each with what one of its ends knows.
struct OpenCalls<T> {
    link: LinkId,
    count: u64,
    by_id: HashMap<Id, T>,
}

impl<T> OpenCalls<T> {
    fn new(link: LinkId) -> Mutex<Self> {
        Mutex::new(Self { link, count: 0, by_id: HashMap::new() })
    }

    fn on_client_message(&mut self, message: &Message, begin: impl FnOnce(LinkCall) -> T) {
        let is_call = |method: Method| {
            method.request_kind() == RequestKind::NotRepeatable
                && method != Method::Initialize
                && !method.is_streaming()
        };
        match message.kind() {
            Kind::Request { id, .. } if is_call(message.method()) => {
                self.count += 1;
                self.by_id.insert(Id::from_raw(id), begin(LinkCall { link: self.link, number: self.count }));
            }
            Kind::Notification(NotificationTarget::Cancelled(id)) => _ = self.by_id.remove(id),
            Kind::Request { .. } | Kind::Notification(_) | Kind::Response { .. } => {}
        }
    }

    fn on_server_message(&mut self, message: &Message) -> Option<T> {
        let Kind::Response { id } = message.kind() else { return None };
        self.by_id.remove(&Id::from_raw(id))
    }
}

/// A link's calls at the session's node.
pub(crate) struct SentCalls {
    results: Arc<dyn LinkResults>,
    node: Tag,
    open: Mutex<OpenCalls<LinkCall>>,
}

impl SentCalls {
    pub(crate) fn new(results: Arc<dyn LinkResults>, node: Tag) -> Self {
        let link =
            LinkId(u64::from_le_bytes(ringway_os::random().expect("the system's random source works")));
        Self { results, node, open: OpenCalls::new(link) }
    }

    pub(crate) fn link(&self) -> LinkId {
        self.open.locked().link
    }

    pub(crate) fn on_client_message(&self, message: &Message) {
        self.open.locked().on_client_message(message, |call| call);
    }

    pub(crate) fn on_server_message(&self, message: &Message) {
        self.open.locked().on_server_message(message);
    }

    /// Delivers the responses that a broken link still owes, as far as the other node has them.
    pub(crate) async fn fetch_responses(&self, output: &mpsc::Sender<Message>) {
        let calls = std::mem::take(&mut self.open.locked().by_id);
        let fetch = async |call| {
            let response = self.results.clone().fetch(self.node, call).await?;
            output.send(Message::parse(response).ok()?).await.ok()
        };
        join_all(calls.into_values().map(fetch)).await;
    }
}

/// A link's calls at the server's node.
pub(crate) struct ServedCalls {
    results: Arc<dyn LinkResults>,
    states: Arc<States>,
    caller: Principal,
    open: Mutex<OpenCalls<ServedCall>>,
}

struct ServedCall {
    keep: KeepResponse,
    began: Instant,
    lease_changes: u64,
}

impl ServedCalls {
    pub(crate) fn new(
        results: Arc<dyn LinkResults>,
        states: Arc<States>,
        link: LinkId,
        caller: Principal,
    ) -> Self {
        Self { results, states, caller, open: OpenCalls::new(link) }
    }

    pub(crate) fn on_client_message(&self, message: &Message) {
        self.open.locked().on_client_message(message, |call| ServedCall {
            keep: self.results.clone().begin_call(call, self.caller),
            began: Instant::now(),
            lease_changes: self.states.lease_changes(),
        });
    }

    pub(crate) fn on_server_message(&self, message: &Message) {
        let call = self.open.locked().on_server_message(message);
        if let Some(call) = call.filter(|call| call.began.elapsed() >= QUICK_CALL_TIME) {
            (call.keep)(Bytes::clone(message));
        }
    }

    /// Reads on for the calls during which this node was out of reach. Otherwise the link has ended with its session.
    pub(crate) async fn outlast_link(&self, server: &mut mpsc::Receiver<Message>) {
        let lease_changes = self.states.lease_changes();
        self.open.locked().by_id.retain(|_, call| call.lease_changes != lease_changes);
        let reading = async {
            while !self.open.locked().by_id.is_empty()
                && let Some(message) = server.recv().await
            {
                self.on_server_message(&message);
            }
        };
        let _ = timeout(CALL_RETENTION, reading).await;
    }
}
