//! What the members offer to one caller, as the node's [cache](crate::list_cache) holds it.

use super::envelope::Envelope;
use super::late_lists::{LateList, ViewId};
use super::member_discovery::Discovery;
use super::session_mode::{self, SessionMode};
use crate::accounts::Enrollment;
use crate::cache_key::KeyHasher;
use crate::context::{Context, Outgoing};
use crate::gateway::Client;
use crate::list_items::ListKind;
use crate::member::{Mount, record_absent};
use crate::timers::{AGE_MAX, IDLE_MAX};
use ringway_http::headers::Headers;
use ringway_runtime::MutexExt;
use std::sync::{Arc, Mutex};
use tokio::sync::{broadcast, mpsc};
use tokio::time::{Instant, timeout_at};

/// Size limit of the client's `_meta`. With a larger one, the view is not cached.
const ENVELOPE_LEN_MAX: usize = 64 << 10;
/// The memory overhead counted for each member of a view, for its task and channels.
const MEMBER_LEN: usize = 8 << 10;
const CHANGES_LEN: usize = 16;

/// The members and lists of a merged route, as one caller sees them.
pub(crate) struct CallerView {
    pub(super) id: ViewId,
    pub(super) context: Arc<Context>,
    pub(super) mounts: Arc<[Mount]>,
    /// The discovery state of each member, in the order of `mounts`.
    pub(super) discoveries: Vec<Arc<Discovery>>,
    /// Announces the lists that arrived too late for their request.
    pub(super) changes: broadcast::Sender<ListKind>,
    /// The caller's account at each member, or empty if no member has `account`.
    enrollments: Vec<Option<Enrollment>>,
    lists_expire: Mutex<Instant>,
    used_at: Mutex<Instant>,
}

impl CallerView {
    /// Returns the view of a request's caller.
    ///
    /// Requests share a view only if no member can tell their clients apart. A reload replaces all views.
    pub(super) async fn get(client: &Client, request: &Outgoing) -> Arc<Self> {
        let excluded = client.excluded_members(&client.route, &request.headers, |_| false).await;
        let envelope = Envelope::read(&request.json);
        let mut hasher = KeyHasher::default();
        hasher.add("view").add(&client.route.path).add(envelope.0.as_bytes());
        hasher.add(Vec::from_iter(excluded.iter().flat_map(|position| position.to_le_bytes())));
        for (index, member) in client.route.members.iter().enumerate() {
            // Members without `passed_headers` all get the same headers, so the first member covers them.
            if index == 0 || !member.passed_headers.is_empty() {
                hasher.add_caller(client, &member.route, &request.headers);
            }
        }
        let mut enrollments = Vec::new();
        for member in client.route.members.iter().filter(|_| client.route.has_accounts()) {
            let enrollment = client.enrollment(&member.route).await;
            hasher.add(enrollment.unwrap_or_default().to_le_bytes());
            enrollments.push(enrollment);
        }
        let key = hasher.finish();

        let mut former = client.gateway.list_cache().view(key);
        if let Some(view) = former.take_if(|view| Arc::ptr_eq(&view.context.client.route, &client.route)) {
            *view.used_at.locked() = Instant::now();
            view.expire_lists();
            return view;
        }

        let is_kept = envelope.0.len() <= ENVELOPE_LEN_MAX;
        let view = Arc::new(Self::new(client.clone(), envelope, &request.headers, &excluded, enrollments));
        client.gateway.list_cache().late_lists.add(&view);
        if let Some(former) = former {
            view.context.absent.locked().clone_from(&former.context.absent.locked());
            record_absent(&view.context, &former.mounts, &view.mounts);
        }
        if is_kept {
            client.gateway.list_cache().store_view(key, view.clone(), 0);
            view.context.spawn(keep_cached(view.context.clone(), key));
        }
        view
    }

    fn new(
        client: Client,
        envelope: Envelope,
        headers: &Headers,
        excluded: &[usize],
        enrollments: Vec<Option<Enrollment>>,
    ) -> Self {
        let (output, mut messages) = mpsc::channel(CHANGES_LEN);
        let context = Arc::new(Context::new(client, &[], &output));
        let headers_len: usize = headers.iter().map(|(_, value)| value.as_bytes().len()).sum();
        context.count_cached(
            0,
            envelope.0.len() + headers_len + context.client.route.members.len() * MEMBER_LEN,
        );
        context.envelope.get_or_init(|| envelope);
        context.set_latest_headers(headers);

        let changes = broadcast::Sender::new(CHANGES_LEN);
        let (id, listeners, gateway) =
            (ViewId::new(&context.client), changes.clone(), context.client.gateway.clone());
        context.spawn(async move {
            let _output = output;
            while let Some(message) = messages.recv().await {
                if let Some(kind) = ListKind::changed_by(message.method()).next() {
                    let _ = listeners.send(kind);
                    gateway.announce_late_list(LateList { view: id, kind });
                }
            }
        });

        let mut mounts = Vec::new();
        let mut discoveries = Vec::new();
        for (position, settings) in context.client.route.members.iter().enumerate() {
            let session_requirement = session_mode::session_requirement(&context.client, settings, headers);
            let discovery = Discovery::start(
                &context,
                &settings.route,
                excluded.contains(&position),
                session_requirement,
            );
            mounts.push(Mount { member: discovery.member.clone(), prefix: settings.prefix.clone() });
            discoveries.push(discovery);
        }
        let lists_expire = Mutex::new(Instant::now() + AGE_MAX);
        Self {
            id,
            context,
            mounts: mounts.into(),
            discoveries,
            changes,
            enrollments,
            lists_expire,
            used_at: Instant::now().into(),
        }
    }

    /// Records the members that need a session as unavailable to this caller.
    pub(super) fn record_left_out(&self) {
        for (mount, discovery) in self.mounts.iter().zip(&self.discoveries) {
            if mount.member.capabilities() == Some(0) && discovery.needs_session() {
                self.context.absent.locked().add(mount.to_absent());
            }
        }
    }

    pub(super) fn all_members_have_mode(&self, session_mode: SessionMode) -> bool {
        let has_mode = |discovery: &Arc<Discovery>| discovery.session_mode() == Some(session_mode);
        self.discoveries.iter().any(has_mode)
            && self.discoveries.iter().all(|discovery| discovery.member.is_excluded || has_mode(discovery))
    }

    /// Resolves once a change of an account has replaced this view.
    pub(super) async fn outdated(&self) {
        let changes =
            self.mounts.iter().zip(&self.enrollments).map(|(mount, enrollment)| {
                self.context.client.account_changed(&mount.member.path, *enrollment)
            });
        futures_util::future::select_all(changes.chain([Box::pin(std::future::pending()) as _])).await;
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.changes.receiver_count() > 0
    }

    /// Expires old lists, since a view has no stream that would announce changes.
    fn expire_lists(&self) {
        let mut expiry = self.lists_expire.locked();
        if *expiry <= Instant::now() {
            *expiry = Instant::now() + AGE_MAX;
            for list in self.mounts.iter().flat_map(|mount| ListKind::ALL.map(|kind| mount.member.list(kind)))
            {
                list.send_modify(|cache| cache.is_stale = true);
            }
        }
    }
}

impl Drop for CallerView {
    fn drop(&mut self) {
        self.context.stop.cancel();
        self.context.client.gateway.list_cache().late_lists.remove(self.id);
    }
}

/// Tells the cache each new size of a view, since lists also arrive between requests. Removes the view once it is idle.
async fn keep_cached(context: Arc<Context>, key: blake3::Hash) {
    let cache = context.client.gateway.list_cache();
    let mut cached_len = context.cached_len.subscribe();
    while let Some(view) = cache.view(key).filter(|view| Arc::ptr_eq(&view.context, &context)) {
        let idle_at = if view.is_subscribed() { Instant::now() } else { *view.used_at.locked() } + IDLE_MAX;
        if idle_at <= Instant::now() {
            return cache.remove_view(key);
        }
        let len = *cached_len.borrow_and_update();
        cache.store_view(key, view, len);
        let _ = timeout_at(idle_at, cached_len.changed()).await;
    }
}
