//! Prefetches the lists of stdio members before any client connects. These *prepared* lists belong to no caller. The
//! first session with a new cache key uses them if they depend on neither the caller nor [the client](crate::probes),
//! or if the member starts too slowly.

use crate::cache_key::PREFETCHER;
use crate::context::Context;
use crate::gateway::{Client, Gateway};
use crate::list_cache::ListCacheKey;
use crate::member::{Member, SessionState};
use crate::probes::Probe;
use crate::reply::Failure;
use crate::timers::{PREFETCH_TIMEOUT, RENEW_AFTER, RETRY_AFTER};
use crate::upkeep;
use ringway_config::Route;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// Tracks the list prefetches that this node has started.
#[derive(Default)]
pub struct ListPrefetches {
    /// When each probe of a member was last started.
    started: HashMap<blake3::Hash, Instant>,
    tasks: TaskTracker,
}

impl ListPrefetches {
    /// Starts to prepare the members of `route` whose lists are missing or old.
    pub fn start(&mut self, gateway: &Arc<dyn Gateway>, route: &Arc<Route>) {
        self.start_due(gateway, route, |key| {
            gateway.list_cache().get(key).is_none_or(|entry| entry.age() >= RENEW_AFTER)
        });
    }

    /// Starts to prepare the members whose lists this node has inherited from another program.
    pub fn refresh_inherited(&mut self, gateway: &Arc<dyn Gateway>, route: &Arc<Route>) {
        self.start_due(gateway, route, |key| gateway.list_cache().is_outdated(key));
    }

    fn start_due(
        &mut self,
        gateway: &Arc<dyn Gateway>,
        route: &Arc<Route>,
        is_due: impl Fn(ListCacheKey) -> bool,
    ) {
        self.started.retain(|_, started| started.elapsed() < RETRY_AFTER);
        let client = Client {
            gateway: gateway.clone(),
            route: route.clone(),
            principal: PREFETCHER,
            address: None,
            session: None,
        };

        for member in &route.members {
            let mut due = Vec::new();
            for probe in Probe::ALL {
                let Some(cache_key) = ListCacheKey::for_prepared_lists(&client, &member.route, probe) else {
                    break;
                };
                if is_due(cache_key) && !self.started.contains_key(&cache_key.digest) {
                    self.started.insert(cache_key.digest, Instant::now());
                    due.push(probe);
                }
            }
            if !due.is_empty() {
                let preparing = prepare(client.clone(), member.route.clone(), due);
                ringway_runtime::spawn(self.tasks.track_future(preparing));
            }
        }
    }

    /// Returns whether any member is being prepared.
    pub fn is_running(&self) -> bool {
        !self.tasks.is_empty()
    }
}

/// Runs one probe at a time, since some servers can't run twice at once.
async fn prepare(client: Client, path: String, probes: Vec<Probe>) {
    for probe in probes {
        if run_probe(client.clone(), &path, probe).await.is_err() {
            return; // the member's route logs a failed start
        }
    }
}

/// A probe answers only pings. A list that waits for roots or other input depends on the client, and must time out
/// instead of being cached.
async fn run_probe(client: Client, path: &str, probe: Probe) -> Result<(), Failure> {
    let context = Arc::new(Context::new(client, &[], &mpsc::channel(1).0));
    context.initialize.get_or_init(|| probe.initialize());
    let member = Member::new(&context, path, SessionState::Opening);
    let headers = context.latest_headers();

    let (session, initialize_response) = upkeep::open(&member, &headers).await?;
    member.state.send_replace(SessionState::Open(Arc::new(session.clone())));
    member.start_prefetch(&initialize_response, &headers);
    let entry = member.entry.locked().clone();
    if let Some(entry) = entry {
        context
            .client
            .gateway
            .list_cache()
            .update(entry.cache_key, |cached| cached.start_time = context.began.elapsed());
    }

    member.await_prefetch(PREFETCH_TIMEOUT).await;
    context.client.delete(&session, &headers).await;
    Ok(())
}
