//! A node's cache of what the members offer to one caller.

use super::envelope::Envelope;
use super::member_discovery::Discovery;
use super::session_mode::{self, SessionMode};
use crate::cache_key;
use crate::context::{Context, Outgoing};
use crate::gateway::Client;
use crate::ledger::Ledger;
use crate::list_cache::ListKind;
use crate::member::{Mount, record_absent};
use crate::timers::{AGE_MAX, IDLE_MAX};
use lru::LruCache;
use ringway_http::headers::Headers;
use ringway_runtime::MutexExt;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::Instant;

const VIEWS_MAX: NonZeroUsize = NonZeroUsize::new(512).expect("it is not zero");
/// Size limit of the client's `_meta`. With a larger one, the view is not cached.
const ENVELOPE_LEN_MAX: usize = 64 << 10;
/// The memory overhead counted for each member of a view, for its task and channels.
const MEMBER_LEN: usize = 8 << 10;
const CHANGES_LEN: usize = 16;

/// The members and lists of a merged route, as one caller sees them.
pub(super) struct CallerView {
    pub(super) context: Arc<Context>,
    pub(super) mounts: Arc<[Mount]>,
    /// The discovery state of each member, in the order of `mounts`.
    pub(super) discoveries: Vec<Arc<Discovery>>,
    /// Announces the lists that arrived too late for their request.
    pub(super) changes: broadcast::Sender<ListKind>,
    lists_expire: Mutex<Instant>,
}

impl CallerView {
    fn new(client: Client, envelope: Envelope, headers: &Headers, excluded: &[usize]) -> Self {
        let (output, mut messages) = mpsc::channel(CHANGES_LEN);
        let context = Arc::new(Context::new(client, Ledger::new(&[]), &output));
        context.count_cached(0, envelope.0.len() + context.client.route.members.len() * MEMBER_LEN);
        context.envelope.get_or_init(|| envelope);
        context.set_latest_headers(headers);

        let changes = broadcast::Sender::new(CHANGES_LEN);
        let listeners = changes.clone();
        context.spawn(async move {
            let _output = output;
            while let Some(message) = messages.recv().await {
                let is_changed = |kind: &ListKind| kind.change_notification() == message.method();
                if let Some(kind) = ListKind::ALL.into_iter().find(is_changed) {
                    let _ = listeners.send(kind);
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
        Self { context, mounts: mounts.into(), discoveries, changes, lists_expire }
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
    }
}

pub(super) struct CallerViews {
    /// Each view with the time of its last use.
    by_caller: Mutex<LruCache<blake3::Hash, (Arc<CallerView>, Instant)>>,
    /// Limit on the bytes of all views.
    len_max: usize,
}

impl CallerViews {
    pub(super) fn new(len_max: usize) -> Self {
        Self { by_caller: Mutex::new(LruCache::new(VIEWS_MAX)), len_max }
    }

    /// Returns the view of a request's caller.
    ///
    /// Requests share a view only if no member can tell their clients apart. A reload replaces all views.
    pub(super) async fn get(self: &Arc<Self>, client: Client, request: &Outgoing) -> Arc<CallerView> {
        let excluded = client.excluded_members(&client.route, &request.headers, |_| false).await;
        let envelope = Envelope::read(&request.json);
        let mut hasher = blake3::Hasher::new();
        let mut add = |part: &[u8]| _ = hasher.update(&part.len().to_le_bytes()).update(part);
        add(client.route.path.as_bytes());
        add(envelope.0.as_bytes());
        add(&Vec::from_iter(excluded.iter().flat_map(|position| position.to_le_bytes())));
        for (index, member) in client.route.members.iter().enumerate() {
            // Members without `passed_headers` all get the same headers, so the first member covers them.
            if index == 0 || !member.passed_headers.is_empty() {
                cache_key::describe_caller(&client, &member.route, &request.headers, &mut add);
            }
        }
        let key = hasher.finalize();

        let mut views = self.by_caller.locked();
        while views.peek_lru().is_some_and(|(_, (_, used))| used.elapsed() >= IDLE_MAX) {
            views.pop_lru();
        }

        if let Some((view, used)) = views.get_mut(&key)
            && Arc::ptr_eq(&view.context.client.route, &client.route)
        {
            *used = Instant::now();
            view.expire_lists();
            return view.clone();
        }

        let is_kept = envelope.0.len() <= ENVELOPE_LEN_MAX;
        let view = Arc::new(CallerView::new(client, envelope, &request.headers, &excluded));
        if let Some((former, _)) = views.peek(&key) {
            view.context.absent.locked().clone_from(&former.context.absent.locked());
            record_absent(&view.context, &former.mounts, &view.mounts);
        }

        if is_kept {
            views.put(key, (view.clone(), Instant::now()));
            view.context.spawn(evict_on_growth(Arc::downgrade(self), view.context.cached_len.subscribe()));
        }
        view
    }

    /// Drops the least recently used views until the rest fits the limit. Running requests keep their views.
    fn evict(&self) {
        let mut views = self.by_caller.locked();
        let mut len: usize = views.iter().map(|(_, (view, _))| *view.context.cached_len.borrow()).sum();
        while len > self.len_max
            && let Some((_, (view, _))) = views.pop_lru()
        {
            len = len.saturating_sub(*view.context.cached_len.borrow());
        }
    }
}

/// Enforces the limit whenever a view's size changes, since lists also arrive between requests.
async fn evict_on_growth(views: Weak<CallerViews>, mut cached_len: watch::Receiver<usize>) {
    cached_len.mark_changed();
    while cached_len.changed().await.is_ok()
        && let Some(views) = views.upgrade()
    {
        views.evict();
    }
}
