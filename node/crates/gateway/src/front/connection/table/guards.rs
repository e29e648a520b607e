//! Guards by which a connection and its requests report to the [`ConnectionTable`].

use super::{ConnectionState, ConnectionTable, EVICTED, LimitReached};
use crate::front::response::slow::StreamOffer;
use crate::timers::LIMITS_REREAD_INTERVAL;
use ringway_cluster::random_u64;
use ringway_config::Limits;
use ringway_http::client_link::{ClientLink, ConnectionLogin, Interim};
use ringway_runtime::MutexExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::watch;

/// A connection's slot in the table; released on drop.
#[derive(Debug)]
pub(in crate::front) struct ConnectionPermit {
    pub(super) table: Arc<ConnectionTable>,
    pub(super) id: u64,
    pub(super) connection: Arc<ConnectionState>,
}

impl ConnectionPermit {
    /// Completes when the connection was evicted and its grace period is over. Must be polled after the connection
    /// itself.
    pub(in crate::front) fn must_close(&self) -> impl Future<Output = ()> + use<> {
        let Self { table, id, connection } = self;
        let table = table.clone();
        let id = *id;
        let connection = connection.clone();
        async move {
            loop {
                connection.evicted.notified().await;
                // Boxed, since few connections ever need it.
                if Box::pin(table.wait_grace_period(id, &connection)).await {
                    return;
                }
            }
        }
    }

    /// Completes when the connection is evicted.
    #[cfg(test)]
    pub(in crate::front) fn evicted(&self) -> impl Future<Output = ()> + use<> {
        let connection = self.connection.clone();
        async move { connection.evicted.notified().await }
    }

    /// Returns a handle for registering the connection's requests.
    pub(in crate::front) fn handle(&self, tls_end: Option<TlsEnd>) -> ConnectionHandle {
        let Self { table, id, connection } = self;
        ConnectionHandle(Arc::new(HandleInner {
            table: table.clone(),
            id: *id,
            connection: connection.clone(),
            tls_end,
            login: OnceLock::new(),
        }))
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let has_slot = self.connection.in_flight.load(Ordering::Relaxed) & EVICTED == 0;
        if has_slot && self.connection.is_answered.load(Ordering::Relaxed) {
            self.table.vacancies.add();
        }
        self.table.remove(self.id);
    }
}

/// Where a client's TLS ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::front) enum TlsEnd {
    Node,
    Balancer,
}

/// Registers the requests of a connection. Cloning it per request leaves the table's reference count alone, which all
/// cores would contend on.
#[derive(Clone, Debug)]
pub(in crate::front) struct ConnectionHandle(Arc<HandleInner>);

#[derive(Debug)]
struct HandleInner {
    table: Arc<ConnectionTable>,
    id: u64,
    connection: Arc<ConnectionState>,
    tls_end: Option<TlsEnd>,
    /// The id of the connection's login, and the channel that closes with the connection.
    login: OnceLock<(u64, watch::Sender<()>)>,
}

impl ConnectionHandle {
    /// Registers a request whose head has arrived.
    pub(in crate::front) fn begin_request(&self) -> RequestGuard {
        let is_first = !self.has_been_used();
        self.0.connection.has_received_head.store(true, Ordering::Relaxed);
        self.0.connection.is_receiving_body.store(true, Ordering::Relaxed);
        self.0.connection.is_answered.store(false, Ordering::Relaxed);
        RequestGuard(Arc::new(ActiveRequest {
            handle: self.clone(),
            is_complete: AtomicBool::new(false),
            is_first,
            link: OnceLock::new(),
            stream_offer: StreamOffer::default(),
        }))
    }

    /// Runs `last_io` on a closing connection, unless its capacity is needed first.
    pub(in crate::front) async fn close_after(&self, last_io: impl Future<Output = ()>) {
        let HandleInner { table, id, connection, .. } = &*self.0;
        connection.is_closing.store(true, Ordering::Relaxed);
        table.mark_closable(*id);
        tokio::select! {
            () = last_io => {}
            () = connection.dismissed.notified() => {}
        }
    }

    /// Completes when the connection has had no request for the time that `select` takes from the current limits.
    pub(in crate::front) async fn idle_for(&self, select: fn(Limits) -> Duration) {
        loop {
            let left = select(self.0.table.limits()).saturating_sub(self.idle_time().unwrap_or_default());
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left.min(LIMITS_REREAD_INTERVAL)).await;
        }
    }

    /// Returns how long the connection has had no request, or `None` if it has one.
    pub(in crate::front) fn idle_time(&self) -> Option<Duration> {
        let HandleInner { table, connection, .. } = &*self.0;
        let is_busy = connection.in_flight.load(Ordering::Relaxed) & !EVICTED > 0
            || connection.is_receiving_body.load(Ordering::Relaxed);
        let idle_ms = table.now_ms().saturating_sub(connection.idle_since.load(Ordering::Relaxed));
        (!is_busy).then(|| Duration::from_millis(idle_ms))
    }

    pub(in crate::front) fn has_been_used(&self) -> bool {
        self.0.connection.has_received_head.load(Ordering::Relaxed)
    }

    /// Returns the limit to report to the client of a connection without a slot. Returns `None` if the client is not
    /// sending a request, or if there is no capacity even for that response.
    pub(in crate::front) fn limit_to_report(&self) -> Option<LimitReached> {
        let HandleInner { table, id, connection, .. } = &*self.0;
        let limit = table.state.locked().evicted.get(id).map(|evicted| evicted.limit);
        limit.filter(|_| connection.is_receiving_body.load(Ordering::Relaxed))
    }
}

/// A request whose head has arrived. Held until its response has ended.
#[derive(Clone, Debug)]
pub struct RequestGuard(Arc<ActiveRequest>);

#[derive(Debug)]
struct ActiveRequest {
    handle: ConnectionHandle,
    is_complete: AtomicBool,
    is_first: bool,
    /// Set on a plain HTTP route.
    link: OnceLock<Arc<ClientLink>>,
    stream_offer: StreamOffer,
}

/// Observes a request without keeping its connection busy.
#[derive(Debug)]
pub(in crate::front) struct RequestWatch(Weak<ActiveRequest>);

impl RequestWatch {
    pub(in crate::front) fn has_ended(&self) -> bool {
        self.0.strong_count() == 0
    }
}

impl RequestGuard {
    /// Marks the request as complete, which protects its connection from eviction until the response ends.
    ///
    /// # Errors
    /// If the connection was evicted and no slot is free. The request must not be served.
    pub(in crate::front) fn mark_complete(&self) -> Result<(), LimitReached> {
        let HandleInner { table, id, connection, .. } = &*self.0.handle.0;
        if self.0.is_complete.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        connection.is_receiving_body.store(false, Ordering::Relaxed);
        if connection.in_flight.fetch_add(1, Ordering::AcqRel) & EVICTED != 0 {
            return table.readmit(*id, connection);
        }
        if !connection.has_full_request.swap(true, Ordering::Relaxed) {
            table.state.locked().newcomers.remove(id);
        }
        Ok(())
    }

    /// Records that the response head is ready.
    pub(in crate::front) fn mark_answered(&self) {
        self.0.handle.0.connection.is_answered.store(true, Ordering::Relaxed);
    }

    /// Marks the connection as upgraded, so that it never counts as idle.
    pub(in crate::front) fn mark_upgraded(&self) {
        self.0.handle.0.connection.in_flight.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns whether the client has checked this node's own certificate, which proves the request's host.
    pub(in crate::front) fn is_tls(&self) -> bool {
        self.0.handle.0.tls_end == Some(TlsEnd::Node)
    }

    /// Returns whether the client has called an `https` URL, as far as the connection tells.
    pub(in crate::front) fn is_https(&self) -> bool {
        self.0.handle.0.tls_end.is_some()
    }

    pub(in crate::front) fn limits(&self) -> Limits {
        self.0.handle.0.table.limits()
    }

    pub(in crate::front) fn is_first_on_connection(&self) -> bool {
        self.0.is_first
    }

    /// Records that the connection carries a login, from this request on.
    pub(in crate::front) fn mark_login(&self) {
        self.0.handle.0.login.get_or_init(|| (random_u64(), watch::Sender::new(())));
    }

    pub(in crate::front) fn login(&self) -> Option<ConnectionLogin> {
        let (id, open) = self.0.handle.0.login.get()?;
        Some(ConnectionLogin { id: *id, closed: Some(open.subscribe()) })
    }

    pub(in crate::front) fn set_link(&self, link: ClientLink) {
        self.0.link.get_or_init(|| Arc::new(link));
    }

    #[inline]
    pub(in crate::front) fn link(&self) -> Option<&Arc<ClientLink>> {
        self.0.link.get()
    }

    #[inline]
    pub(in crate::front) fn poll_interim(&self, cx: &mut Context<'_>) -> Poll<Interim> {
        self.link().map_or(Poll::Pending, |link| link.poll_interim(cx))
    }

    #[inline]
    pub(in crate::front) fn stream_offer(&self) -> &StreamOffer {
        &self.0.stream_offer
    }

    pub(in crate::front) fn watch(&self) -> RequestWatch {
        RequestWatch(Arc::downgrade(&self.0))
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        let HandleInner { table, connection, .. } = &*self.handle.0;
        if *self.is_complete.get_mut() {
            connection.idle_since.store(table.now_ms(), Ordering::Relaxed);
            connection.in_flight.fetch_sub(1, Ordering::AcqRel);
        }
    }
}
