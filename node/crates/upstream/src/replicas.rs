//! The replicas of a route: one per configured upstream, or per address of its name. The set changes at run time, and
//! users hold a replica by `Arc`.

mod former;

pub use former::KnownReplica;

use super::health_check::run_health_checks;
use super::http::credentials::Credentials;
use super::http::dial::{ResolvedAddress, is_proxied, proxy_hint};
use super::http::headers_command::CommandRunner;
use super::{RemoteNode, Replica, RetiredUpstream, discovery, retirement, unlisted};
use crate::account::AccountSource;
use crate::timers::{FIRST_RESOLVE_TIMEOUT, RESOLVE_RETRY_DELAY};
use proto::id::{ReplicaPlace, UpstreamTag};
use ringway_config::{ServerAddress, Upstream, UpstreamUrl};
use ringway_os::clock;
use ringway_resolver::OwnIp;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::timeout;

#[derive(Debug)]
pub struct Replicas(Arc<ReplicasInner>);

#[derive(Debug)]
struct ReplicasInner {
    runner: CommandRunner,
    accounts: Option<Arc<dyn AccountSource>>,
    own_ip: OwnIp,
    table: RwLock<ReplicaTable>,
    /// Whether some name has not been resolved yet.
    has_unresolved: AtomicBool,
    /// Notified after each resolution.
    resolved: Notify,
    /// Notified to trigger an immediate resolution.
    refresh_now: Notify,
}

#[derive(Debug, Default)]
struct ReplicaTable {
    upstreams: Vec<ConfiguredUpstream>,
    /// The replicas of all upstreams, in configuration order.
    current: Arc<[Arc<Replica>]>,
    /// The replicas that have left the configuration or DNS. Not all of their users are counted here.
    former: Vec<Arc<Replica>>,
    /// The other nodes' replicas that are in use here.
    remote: Vec<Weak<Replica>>,
    /// The display names of the URLs that only other nodes have.
    foreign_names: BTreeMap<Arc<str>, Arc<str>>,
    retired: Arc<BTreeSet<RetiredUpstream>>,
}

/// A configured upstream with its replicas and background tasks.
#[derive(Debug)]
struct ConfiguredUpstream {
    upstream: Upstream,
    credentials: Option<Arc<Credentials>>,
    replicas: Vec<Arc<Replica>>,
    /// Whether the upstream's name still awaits its first resolution.
    is_unresolved: bool,
    /// Tasks for name resolution and health checks.
    tasks: Vec<AbortHandle>,
}

impl ConfiguredUpstream {
    fn has_settings_of(&self, upstream: &Upstream) -> bool {
        self.upstream.server().map(|own| &own.settings) == upstream.server().map(|other| &other.settings)
    }

    /// Takes over the replicas from the same upstream's previous settings.
    fn inherit(&mut self, earlier: &Self) {
        self.replicas.clone_from(&earlier.replicas);
        self.is_unresolved = earlier.is_unresolved;
    }
}

impl Drop for ConfiguredUpstream {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Replicas {
    pub fn new(
        upstreams: &[Upstream],
        runner: CommandRunner,
        accounts: Option<Arc<dyn AccountSource>>,
        own_ip: OwnIp,
    ) -> Self {
        let replicas = Self(Arc::new(ReplicasInner {
            runner,
            accounts,
            own_ip,
            table: RwLock::default(),
            has_unresolved: AtomicBool::new(false),
            resolved: Notify::new(),
            refresh_now: Notify::new(),
        }));
        replicas.configure(upstreams);
        replicas
    }

    /// Returns the current replicas, in configuration order.
    pub fn current(&self) -> Arc<[Arc<Replica>]> {
        self.0.read(|table| table.current.clone())
    }

    /// Returns the current replicas, and removed ones that still have users.
    pub fn all(&self) -> Vec<Arc<Replica>> {
        self.0.read(|table| {
            let former = table.former.iter().filter(|replica| replica.users() > 0);
            table.current.iter().chain(former).cloned().collect()
        })
    }

    /// Returns the other nodes' replicas that are in use here.
    pub fn remote(&self) -> Vec<Arc<Replica>> {
        self.0.read(|table| table.remote().collect())
    }

    /// Returns the total number of sessions, including those at removed and remote replicas.
    pub fn sessions(&self) -> usize {
        self.0.read(|table| {
            let own = table.current.iter().chain(&table.former).map(|replica| replica.sessions());
            own.chain(table.remote().map(|replica| replica.sessions())).sum()
        })
    }

    /// Returns another node's replica, whose URL need not be in this node's configuration.
    pub fn find_remote(
        &self,
        node: Arc<dyn RemoteNode>,
        url: &str,
        address: Option<SocketAddr>,
    ) -> Option<Arc<Replica>> {
        self.0.write(|table| {
            let known = table.remote().find(|replica| {
                replica.remote_node() == Some(node.tag())
                    && replica.address == address
                    && *replica.upstream.name() == *url
            });
            known.or_else(|| table.add_remote(node, url, address))
        })
    }

    /// Finds a session's replica by the upstream name and address in its record. An address that DNS does not list
    /// still gets a replica.
    pub fn find(&self, upstream: &str, address: Option<SocketAddr>) -> Option<Arc<Replica>> {
        let known = self.0.read(|table| {
            let mut all = table
                .current
                .iter()
                .chain(&table.former)
                .filter(|replica| *replica.upstream.name() == *upstream);
            match address {
                Some(address) => all.find(|replica| replica.address == Some(address)).cloned(),
                None => all.next().cloned(),
            }
        });
        known.or_else(|| self.0.write(|table| table.add_former_replica(upstream, address?)))
    }

    /// Finds a replica by its tag, including former ones. Counts as a use.
    pub fn by_tag(&self, tag: UpstreamTag) -> Option<Arc<Replica>> {
        self.0.read(|table| {
            let mut all = table.current.iter().chain(&table.former);
            let exact_match = all.clone().find(|replica| replica.tag() == tag);
            // Ids from earlier releases have tags without the address.
            exact_match.or_else(|| all.find(|replica| replica.upstream.tag() == tag)).map(used)
        })
    }

    /// Finds the replica of a caller or web client, or another one at the same address. Counts as a use.
    ///
    /// A removed URL comes last, because a configured one at its address may be its correction.
    pub fn at_place(&self, place: ReplicaPlace) -> Option<Arc<Replica>> {
        self.0.read(|table| {
            let find = |is_removed: bool| {
                let all = table.current.iter().chain(&table.former);
                let mut all =
                    all.filter(|replica| replica.is_removed() == is_removed && !replica.is_superseded());
                let exact_match = all.clone().find(|replica| replica.tag() == place.replica);
                exact_match.or_else(|| all.find(|replica| replica.server_tag() == place.server))
            };
            find(false).or_else(|| find(true)).map(used)
        })
    }

    /// Applies the route's configured upstreams. Remaining replicas keep their sessions and get the new settings; the
    /// others become former ones.
    pub fn configure(&self, upstreams: &[Upstream]) {
        self.0.write(|table| {
            let mut previous = std::mem::take(&mut table.upstreams);
            for upstream in upstreams {
                let known = previous.iter().position(|configured| configured.upstream == *upstream);
                let configured = match known.map(|index| previous.remove(index)) {
                    Some(known) if known.has_settings_of(upstream) => known,
                    known => {
                        let mut configured = self.0.add_upstream(upstream);
                        match known {
                            Some(known) => configured.inherit(&known),
                            None => table.restore_former_replicas(&mut configured),
                        }
                        let former = table.former.iter().filter(|replica| replica.upstream == *upstream);
                        for replica in configured.replicas.iter().chain(former) {
                            replica.configure(upstream, configured.credentials.as_ref());
                        }
                        configured
                    }
                };
                table.upstreams.push(configured);
            }
            for replica in previous.iter().flat_map(|configured| &configured.replicas) {
                replica.set_listed(false);
                table.former.push(replica.clone());
            }
            table.refresh();
        });
    }

    /// Replaces the operators' retirements. They also apply to the replicas that appear later.
    pub fn set_retired(&self, retired: Arc<BTreeSet<RetiredUpstream>>) {
        self.0.write(|table| table.retired = retired);
    }

    /// Returns an operator's retirement that applies to `replica`.
    pub fn retirement_of(&self, replica: &Replica) -> Option<RetiredUpstream> {
        self.retirement_at(&replica.upstream.display_name(), replica.address)
    }

    pub fn retirement_at(&self, display_name: &str, address: Option<SocketAddr>) -> Option<RetiredUpstream> {
        self.0.read(|table| retirement::find(&table.retired, display_name, address).cloned())
    }

    /// Waits up to [`FIRST_RESOLVE_TIMEOUT`] until every name has been resolved once.
    pub async fn wait_resolved(&self) {
        if !self.0.has_unresolved.load(Ordering::Relaxed) {
            return;
        }

        let all = async {
            loop {
                let looked_up = self.0.resolved.notified();
                if !self.0.has_unresolved.load(Ordering::Relaxed) {
                    return;
                }
                looked_up.await;
            }
        };
        let _ = timeout(FIRST_RESOLVE_TIMEOUT, all).await;
    }

    /// Triggers a new resolution, since an unreachable server may have changed its address.
    pub fn refresh_dns(&self) {
        self.0.refresh_now.notify_waiters();
    }
}

impl ReplicasInner {
    fn read<T>(&self, access: impl FnOnce(&ReplicaTable) -> T) -> T {
        access(&self.table.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn write<T>(&self, access: impl FnOnce(&mut ReplicaTable) -> T) -> T {
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        let result = access(&mut table);
        table.apply_retirements();
        for replica in table.current.iter().chain(&table.former).filter(|replica| !replica.is_listed()) {
            unlisted::watch(replica);
        }
        self.has_unresolved
            .store(table.upstreams.iter().any(|configured| configured.is_unresolved), Ordering::Relaxed);
        result
    }

    /// Sets up a newly configured upstream. Until its name is resolved, each connection uses the system's resolver.
    fn add_upstream(self: &Arc<Self>, upstream: &Upstream) -> ConfiguredUpstream {
        let server = upstream.server();
        let credentials =
            server.map(|server| Credentials::for_server(server, self.runner, self.accounts.clone()));
        let name = server.and_then(|server| match server.url.server() {
            ServerAddress::Tcp { address, .. } if discovery::is_host_name(address) => Some(address.clone()),
            ServerAddress::Tcp { .. } | ServerAddress::Unix(_) => None,
        });

        let name = name.filter(|_| !is_proxied(upstream)); // only the proxy may be able to resolve it
        let is_unresolved = name.is_some() && Handle::try_current().is_ok();
        let check = server.and_then(|server| server.settings.health_check.clone());
        let mut tasks = Vec::new();
        if let Ok(runtime) = Handle::try_current() {
            let inner = Arc::downgrade(self);
            let owned_upstream = upstream.clone();
            if let Some(name) = name {
                tasks.push(runtime.spawn(resolve_loop(inner.clone(), owned_upstream.clone(), name)));
            }
            let replicas =
                move || Some(inner.upgrade()?.read(|table| replicas_of(&table.current, &owned_upstream)));
            tasks.extend(check.map(|path| runtime.spawn(run_health_checks(path, replicas))));
        }

        ConfiguredUpstream {
            upstream: upstream.clone(),
            replicas: vec![Arc::new(Replica::with_address(upstream, credentials.as_ref(), None))],
            credentials,
            is_unresolved,
            tasks: tasks.iter().map(JoinHandle::abort_handle).collect(),
        }
    }
}

/// Resolves a name periodically, and updates its replicas.
async fn resolve_loop(inner: Weak<ReplicasInner>, upstream: Upstream, name: Arc<str>) {
    let Some(own_ip) = inner.upgrade().map(|inner| inner.own_ip) else { return };
    let mut resolver = discovery::Resolver::new(own_ip);
    loop {
        let found = resolver.resolve(&name).await;
        let Some(inner) = inner.upgrade() else { return };
        let pause = match found {
            Ok(found) => {
                inner.write(|table| {
                    table.set_addresses(&upstream, &found.resolved);
                    for replica in replicas_of(&table.current, &upstream) {
                        let priority = replica.address.and_then(|address| found.priorities.get(&address));
                        replica.set_priority(priority.copied().unwrap_or(0));
                    }
                });
                found.refresh_in
            }
            Err(error) => {
                inner.write(|table| table.handle_resolve_error(&upstream, &error));
                RESOLVE_RETRY_DELAY
            }
        };

        inner.resolved.notify_waiters();
        let _ = timeout(pause, inner.refresh_now.notified()).await;
        tokio::time::sleep(RESOLVE_RETRY_DELAY.min(pause)).await; // rate limit, since many requests may fail at once
        let replicas = inner.read(|table| replicas_of(&table.current, &upstream));
        resolver.failing = replicas
            .iter()
            .filter(|replica| !replica.is_healthy())
            .filter_map(|replica| replica.address)
            .collect();
    }
}

/// Keeps a former replica known. A listed one costs a request no write.
fn used(replica: &Arc<Replica>) -> Arc<Replica> {
    if !replica.is_listed() {
        replica.record_use(0);
    }
    replica.clone()
}

fn replicas_of(all: &[Arc<Replica>], upstream: &Upstream) -> Vec<Arc<Replica>> {
    all.iter().filter(|replica| replica.upstream == *upstream).cloned().collect()
}

impl ReplicaTable {
    fn is_configured(&self, replica: &Replica) -> bool {
        self.upstreams.iter().any(|configured| configured.upstream == replica.upstream)
    }

    /// Returns whether a removed replica must not keep its users.
    fn supersedes(&self, removed: &Replica) -> bool {
        let Some(http) = removed.http() else { return false };
        let configured = || self.upstreams.iter().map(|configured| &configured.upstream);
        let has_no_server = configured().all(|upstream| upstream.server().is_none());
        // The URLs then differ only in a secret, which may soon be revoked.
        let has_same_name =
            configured().any(|upstream| upstream.display_name() == removed.upstream.display_name());
        // Accounts belong to the route's URLs, so their users have to connect again.
        let has_accounts = http.settings().account.is_some();
        has_no_server || has_same_name || has_accounts
    }

    /// Retires the replicas that an operator has named, or whose upstream has left the configuration.
    fn apply_retirements(&self) {
        let apply = |replica: &Replica, name: &str, is_removed: bool| {
            let entry = retirement::find(&self.retired, name, replica.address);
            replica.set_removed(is_removed, is_removed && self.supersedes(replica));
            replica.set_retired(is_removed || entry.is_some());
            replica.set_deadline_ms(entry.and_then(|entry| entry.deadline_ms));
        };
        for replica in self.current.iter() {
            apply(replica, &replica.upstream.display_name(), false);
        }
        for replica in &self.former {
            apply(replica, &replica.upstream.display_name(), !self.is_configured(replica));
        }
        for replica in self.remote() {
            apply(&replica, &self.display_name(&replica.upstream.name()).unwrap_or_default(), false);
        }
    }

    fn remote(&self) -> impl Iterator<Item = Arc<Replica>> {
        self.remote.iter().filter_map(Weak::upgrade)
    }

    fn add_remote(
        &mut self,
        node: Arc<dyn RemoteNode>,
        url: &str,
        address: Option<SocketAddr>,
    ) -> Option<Arc<Replica>> {
        let same = self.upstreams.iter().find(|configured| *configured.upstream.name() == *url);
        let model = same.or(self.upstreams.first())?;
        let mut upstream = model.upstream.clone();
        let (Upstream::Http(server) | Upstream::HttpSse(server)) = &mut upstream else { return None };
        if same.is_none() {
            server.url = UpstreamUrl::parse_foreign(url)?;
        }

        let resolved = address.map(|address| ResolvedAddress { address, host: None });
        let replica =
            Arc::new(Replica::at_node(&upstream, model.credentials.as_ref(), resolved.as_ref(), Some(node)));
        self.remote.retain(|known| known.strong_count() > 0);
        self.remote.push(Arc::downgrade(&replica));
        Some(replica)
    }

    fn refresh(&mut self) {
        self.limit_former();
        self.current = self.upstreams.iter().flat_map(|configured| &configured.replicas).cloned().collect();
    }

    /// Reactivates the retained replicas of an upstream that was added back to the configuration.
    fn restore_former_replicas(&mut self, configured: &mut ConfiguredUpstream) {
        let is_unresolved =
            |replica: &mut Arc<Replica>| replica.upstream == configured.upstream && replica.address.is_none();
        if let Some(replica) = self.former.extract_if(.., is_unresolved).next() {
            replica.set_listed(true);
            configured.replicas = vec![replica];
        }
    }

    fn set_addresses(&mut self, upstream: &Upstream, addresses: &[ResolvedAddress]) {
        let Self { upstreams, former, .. } = self;
        let Some(configured) = upstreams.iter_mut().find(|configured| configured.upstream == *upstream)
        else {
            return;
        };
        configured.is_unresolved = false;
        if configured.replicas.iter().map(|replica| replica.resolved.as_ref()).eq(addresses.iter().map(Some))
        {
            for replica in &configured.replicas {
                replica.set_listed(true);
            }
            return;
        }

        let mut previous = std::mem::take(&mut configured.replicas);
        previous.extend(former.extract_if(.., |replica| replica.upstream == *upstream));
        for resolved in addresses {
            let known = previous.iter().position(|replica| replica.resolved.as_ref() == Some(resolved));
            let replica = known.map(|index| previous.remove(index));
            let replica = replica.unwrap_or_else(|| {
                tracing::info!(%upstream, address = %resolved.address, "DNS lists a new address for an upstream");
                Arc::new(Replica::with_address(upstream, configured.credentials.as_ref(), Some(resolved)))
            });
            replica.set_listed(true);
            configured.replicas.push(replica);
        }

        for replica in previous {
            replica.set_listed(false);
            former.push(replica);
        }
        self.refresh();
    }

    fn handle_resolve_error(&mut self, upstream: &Upstream, error: &io::Error) {
        let why = &*format!("its name can't be resolved: {error}");
        let Some(configured) = self.upstreams.iter_mut().find(|configured| configured.upstream == *upstream)
        else {
            return;
        };
        configured.is_unresolved = false;

        for replica in &configured.replicas {
            if replica.address.is_some() {
                replica.record_error(why);
                // The last addresses stay in use while they respond, but count as removed from DNS.
                if error.kind() == io::ErrorKind::NotFound {
                    replica.set_listed(false);
                }
            } else {
                replica.record_unreachable(clock::now());
                let hint = upstream.server().and_then(proxy_hint);
                replica.diagnose(why, hint.unwrap_or(super::reachability::UNKNOWN_NAME_REMEDY));
            }
        }
    }

    fn add_former_replica(&mut self, upstream: &str, address: SocketAddr) -> Option<Arc<Replica>> {
        let configured = self.upstreams.iter().find(|configured| *configured.upstream.name() == *upstream)?;
        if is_proxied(&configured.upstream) {
            return configured.replicas.first().cloned(); // the address was recorded by a node without the proxy
        }

        let resolved = ResolvedAddress { address, host: None };
        let replica = Arc::new(Replica::with_address(
            &configured.upstream,
            configured.credentials.as_ref(),
            Some(&resolved),
        ));
        replica.set_listed(false);
        self.former.push(replica.clone());
        Some(replica)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::UpstreamUrl;

    pub(super) fn upstream(url: &str) -> Upstream {
        Upstream::Http(UpstreamUrl::parse(url).expect("a URL").into())
    }

    pub(super) fn addresses(last: &[u8]) -> Vec<ResolvedAddress> {
        let address = |last: &u8| SocketAddr::from(([10, 0, 0, *last], 80));
        last.iter().map(|last| ResolvedAddress { address: address(last), host: None }).collect()
    }

    fn retirement_of(address: Option<SocketAddr>) -> Arc<BTreeSet<RetiredUpstream>> {
        Arc::new([RetiredUpstream { url: "http://mcp.example/".into(), address, deadline_ms: None }].into())
    }

    pub(super) fn place_of(replica: &Replica) -> ReplicaPlace {
        ReplicaPlace { replica: replica.tag(), server: replica.server_tag(), node: None }
    }

    #[test]
    fn only_a_passed_deadline_moves_users() {
        let replicas =
            Replicas::new(&[upstream("http://10.0.0.1/")], |_, _| unreachable!(), None, Default::default());
        let replica = replicas.current()[0].clone();
        replicas.configure(&[upstream("http://10.0.0.2/")]);
        for (deadline_ms, keeps_users) in [(Some(u64::MAX), true), (Some(1), false), (None, true)] {
            let entry = RetiredUpstream { url: "http://10.0.0.1/".into(), address: None, deadline_ms };
            replicas.set_retired(Arc::new([entry].into()));
            assert_eq!(replica.keeps_users(), keeps_users, "{deadline_ms:?}");
        }
    }

    #[test]
    fn new_key_or_path_of_a_url_takes_over_its_place() {
        for (new, keeps_users) in [("http://10.0.0.1/mcp?key=2", false), ("http://10.0.0.1/other", true)] {
            let replicas = Replicas::new(
                &[upstream("http://10.0.0.1/mcp?key=1")],
                |_, _| unreachable!(),
                None,
                Default::default(),
            );
            let old = replicas.current()[0].clone();
            replicas.configure(&[upstream(new)]);
            assert_eq!(old.keeps_users(), keeps_users, "{new}");
            assert!(replicas.at_place(place_of(&old)).is_some_and(|found| !found.is_removed()), "{new}");
        }
    }

    #[tokio::test]
    async fn removed_address_is_abandoned_when_its_server_stops() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let old = [upstream(&format!("http://{}/", listener.local_addr().expect("a bound socket")))];
        let replicas = Replicas::new(&old, |_, _| unreachable!(), None, Default::default());
        let replica = replicas.current()[0].clone();
        replicas.configure(&[upstream("unix:/missing.sock")]);
        listener.accept().await.expect("a probe");
        assert!(!replica.is_abandoned());

        drop(listener);
        let abandoned = async {
            while !replica.is_abandoned() {
                tokio::time::sleep(crate::timers::UNLISTED_PROBE_INTERVAL).await;
            }
        };
        timeout(std::time::Duration::from_secs(30), abandoned).await.expect("a probe fails");
        replicas.configure(&old);
        assert!(!replica.is_abandoned() && replica.is_listed());
    }

    #[test]
    fn retirement_applies_to_later_replicas() {
        let name = upstream("http://mcp.example/");
        let replicas = Replicas::new(&[], |_, _| unreachable!(), None, Default::default());
        let retired = || Vec::from_iter(replicas.current().iter().map(|replica| replica.is_retired()));
        replicas.set_retired(retirement_of(None));
        replicas.configure(std::slice::from_ref(&name));
        assert_eq!(retired(), [true]);

        replicas.set_retired(retirement_of(Some(addresses(&[2])[0].address)));
        replicas.0.write(|table| table.set_addresses(&name, &addresses(&[1, 2])));
        assert_eq!(retired(), [false, true]);
    }

    #[test]
    fn reload_keeps_remaining_and_retires_removed_replicas() {
        let (a, b, c) =
            (upstream("http://10.0.0.1/"), upstream("http://10.0.0.2/"), upstream("http://10.0.0.3/"));
        let replicas =
            Replicas::new(&[a.clone(), b.clone()], |_, _| unreachable!(), None, Default::default());
        let previous = replicas.current();
        previous[0].add_session();
        replicas.configure(&[c, b]);

        let now = replicas.current();
        assert!(Arc::ptr_eq(&now[1], &previous[1]) && !now[1].is_retired());
        replicas.set_retired(Arc::default());
        assert!(previous[0].is_retired() && replicas.all().len() == 3, "kept for its session");
        replicas.configure(&[a]);
        assert!(
            Arc::ptr_eq(&replicas.current()[0], &previous[0]) && !previous[0].is_retired(),
            "the replica is restored"
        );
        assert_eq!(replicas.all().len(), 1, "the other replicas had no sessions");
    }

    #[test]
    fn finds_replica_by_address_even_if_not_in_dns() {
        let name = upstream("http://mcp.example/");
        let replicas =
            Replicas::new(std::slice::from_ref(&name), |_, _| unreachable!(), None, Default::default());
        replicas.0.write(|table| table.set_addresses(&name, &addresses(&[1, 2])));
        let [one, two] = &*replicas.current() else { panic!("two addresses") };
        two.add_session();
        let is_same = replicas.find("http://mcp.example/", two.address).map(|found| Arc::ptr_eq(&found, two));
        assert_eq!(is_same, Some(true));

        replicas.0.write(|table| table.set_addresses(&name, &addresses(&[1, 3])));
        assert!(Arc::ptr_eq(&replicas.current()[0], one));
        assert!(!two.is_listed() && replicas.all().iter().any(|replica| Arc::ptr_eq(replica, two)));
        replicas.set_retired(retirement_of(two.address));
        assert!(two.is_retired() && !one.is_retired());

        replicas.set_retired(Arc::default());
        assert!(!two.is_retired());
        let gone = replicas.find("http://mcp.example/", Some(SocketAddr::from(([10, 0, 0, 9], 80))));
        assert!(gone.is_some_and(|gone| !gone.is_listed()));
        assert!(replicas.find("http://other.example/", two.address).is_none());
        replicas.0.write(|table| table.set_addresses(&name, &addresses(&[2])));
        assert!(Arc::ptr_eq(&replicas.current()[0], two) && two.is_listed(), "the replica is restored");
    }

    #[test]
    fn only_never_resolved_name_is_unreachable() {
        let name = upstream("http://mcp.example/");
        let replicas =
            Replicas::new(std::slice::from_ref(&name), |_, _| unreachable!(), None, Default::default());
        let after_failure = || {
            replicas.0.write(|table| table.handle_resolve_error(&name, &io::Error::other("no such name")));
            replicas.current()[0].state(clock::now()).as_str()
        };
        assert_eq!(after_failure(), "unreachable");
        assert!(replicas.current()[0].last_error().expect("an error").message.contains("check the host"));
        replicas.0.write(|table| table.set_addresses(&name, &addresses(&[1])));
        assert_eq!(after_failure(), "up");
    }

    #[test]
    fn dns_timeout_keeps_address_but_not_found_unlists_it() {
        let name = upstream("http://mcp.example/");
        let replicas =
            Replicas::new(std::slice::from_ref(&name), |_, _| unreachable!(), None, Default::default());
        replicas.0.write(|table| {
            table.set_addresses(&name, &addresses(&[1]));
            table.handle_resolve_error(&name, &io::ErrorKind::TimedOut.into());
            assert!(table.current[0].is_listed());
            table.handle_resolve_error(&name, &io::ErrorKind::NotFound.into());
            assert!(!table.current[0].is_listed());
            table.set_addresses(&name, &addresses(&[1]));
            assert!(table.current[0].is_listed());
        });
    }
}
