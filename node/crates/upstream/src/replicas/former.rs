//! Replicas that have left the configuration or DNS, and may still have users. A node that has started since then learns
//! of them from its peers.

use super::{ReplicaTable, Replicas, ReplicasInner};
use crate::Replica;
use crate::http::credentials::Credentials;
use crate::http::dial::{ResolvedAddress, is_proxied};
use proto::wire::Ms;
use ringway_config::{HttpServer, Upstream, UpstreamUrl};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;

/// Limit on former replicas without sessions. Callers may use them, so it exceeds the pods that a rollout stops at once.
const UNCOUNTED_MAX: usize = 256;

/// A replica, as one node describes it to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownReplica {
    /// May contain a key.
    url: Arc<str>,
    display_name: Arc<str>,
    address: Option<SocketAddr>,
    /// The target of an SRV record.
    host: Option<Arc<str>>,
    /// The digest of the credentials that the replica gets.
    credentials: [u8; 32],
    /// 0 while the replica is configured and listed.
    unused_ms: Ms,
}

impl Replicas {
    /// Describes the replicas that may have users. Those on this host are included only if the other node `is_on_host`.
    pub fn known(&self, idle_ms_max: Ms, is_on_host: bool) -> Vec<KnownReplica> {
        self.0.read(|table| {
            let current = table.current.iter().map(|replica| (replica, 0));
            let former = table.former.iter().map(|replica| (replica, replica.unused_ms()));
            current
                .chain(former)
                .filter(|(replica, unused_ms)| *unused_ms < idle_ms_max && (is_on_host || !replica.is_local))
                .filter_map(|(replica, unused_ms)| describe(replica, unused_ms))
                .collect()
        })
    }

    /// Adds another node's replicas as former ones, where this node lacks them.
    pub fn learn(&self, known: &[KnownReplica]) {
        self.0.write(|table| {
            for known in known {
                if let Some(replica) = table.exact(&known.url, known.address) {
                    replica.record_use(known.unused_ms);
                } else if let Some(replica) = self.0.adopt(table, known) {
                    replica.set_unlisted_since(known.unused_ms);
                    table.former.push(replica);
                } else {
                    table.foreign_names.insert(known.url.clone(), known.display_name.clone());
                }
            }
            table.refresh();
        });
    }

    /// Returns the former replicas that may still have users.
    pub fn former(&self) -> Vec<Arc<Replica>> {
        self.0.read(|table| table.former.iter().filter(|replica| !replica.is_abandoned()).cloned().collect())
    }

    /// Notes which former replicas have users here. Returns whether a removed one has had none for `idle_ms_max`.
    pub fn has_unused_removed(&self, idle_ms_max: Ms) -> bool {
        self.0.read(|table| {
            for replica in table.former.iter().filter(|replica| replica.users() > 0) {
                replica.record_use(0);
            }
            table.former.iter().any(|replica| is_obsolete(replica, idle_ms_max))
        })
    }

    /// Drops the removed replicas that have had no user for `idle_ms_max`. Call it only after [`Self::learn`] has had the
    /// replicas of all nodes, whose users may come to this node.
    pub fn forget_unused_removed(&self, idle_ms_max: Ms) {
        self.0.write(|table| table.former.retain(|replica| !is_obsolete(replica, idle_ms_max)));
    }

    /// Returns the name under which operators know a URL, unless this node has not heard of it.
    pub fn display_name(&self, url: &str) -> Option<Arc<str>> {
        self.0.read(|table| table.display_name(url))
    }
}

impl ReplicasInner {
    /// Creates a replica that this node lacks. A URL that the configuration does not name gets the route's credentials only
    /// if it has had the same before: new ones may be meant for another vendor.
    fn adopt(&self, table: &ReplicaTable, known: &KnownReplica) -> Option<Arc<Replica>> {
        let same = table.upstreams.iter().find(|configured| configured.upstream.name() == known.url);
        let (upstream, credentials) = match same {
            Some(same) => known.address.map(|_| (same.upstream.clone(), same.credentials.clone()))?,
            None => {
                let settings = table.upstreams.first()?.upstream.server()?.settings.clone();
                if settings.credentials_digest() != known.credentials {
                    return None;
                }
                let server =
                    HttpServer { url: UpstreamUrl::parse_shown(&known.url, &known.display_name)?, settings };
                let credentials = Credentials::for_server(&server, self.runner, self.accounts.clone());
                (Upstream::Http(server), Some(credentials))
            }
        };

        let resolved = known.address.map(|address| ResolvedAddress { address, host: known.host.clone() });
        if resolved.is_some() && is_proxied(&upstream) {
            return None; // the proxy chooses the address
        }
        Some(Arc::new(Replica::with_address(&upstream, credentials.as_ref(), resolved.as_ref())))
    }
}

impl ReplicaTable {
    pub(super) fn display_name(&self, url: &str) -> Option<Arc<str>> {
        let own = self.current.iter().chain(&self.former).find(|replica| *replica.upstream.name() == *url);
        own.map(|replica| replica.upstream.display_name()).or_else(|| self.foreign_names.get(url).cloned())
    }

    /// Drops the former replicas that are the least likely to have users, if there are too many.
    pub(super) fn limit_former(&mut self) {
        let mut uncounted =
            Vec::from_iter(self.former.iter().filter(|replica| replica.users() == 0).cloned());
        uncounted.sort_by_cached_key(|replica| (replica.is_abandoned(), replica.unused_ms()));
        let excess = uncounted.get(UNCOUNTED_MAX..).unwrap_or_default();
        self.former.retain(|replica| !excess.iter().any(|other| Arc::ptr_eq(other, replica)));
    }

    fn exact(&self, url: &str, address: Option<SocketAddr>) -> Option<&Arc<Replica>> {
        let mut all = self.current.iter().chain(&self.former);
        all.find(|replica| replica.address == address && *replica.upstream.name() == *url)
    }
}

/// Returns `None` for a replica that another node has no use for. An HTTP+SSE session ends with its node's connection.
fn describe(replica: &Replica, unused_ms: Ms) -> Option<KnownReplica> {
    if replica.upstream.is_bridged()
        || replica.is_abandoned()
        || replica.is_superseded()
        || replica.lacks_address()
    {
        return None;
    }
    Some(KnownReplica {
        url: replica.upstream.name(),
        display_name: replica.upstream.display_name(),
        address: replica.address,
        host: replica.resolved.as_ref().and_then(|resolved| resolved.host.clone()),
        credentials: replica.http()?.settings().credentials_digest(),
        unused_ms,
    })
}

fn is_obsolete(replica: &Replica, idle_ms_max: Ms) -> bool {
    let is_over = replica.is_abandoned() || replica.unused_ms() >= idle_ms_max;
    replica.is_removed() && replica.http().is_some() && replica.users() == 0 && is_over
}

#[cfg(test)]
mod tests {
    use super::super::tests::{addresses, place_of, upstream};
    use super::*;
    use ringway_config::ServerSettings;

    const IDLE_MS_MAX: Ms = 1_000;
    const OLD: &str = "http://10.0.0.1/mcp";
    const NEW: &str = "http://10.0.0.2/mcp";

    fn node(upstreams: &[Upstream]) -> Replicas {
        Replicas::new(upstreams, |_, _| unreachable!(), None, Default::default())
    }

    fn restarted(peer: &Replicas, upstreams: &[Upstream]) -> Replicas {
        let node = node(upstreams);
        node.learn(&peer.known(Ms::MAX, false));
        node
    }

    #[test]
    fn removed_replica_outlives_the_nodes_that_had_it() {
        let first = node(&[upstream(OLD)]);
        let place = place_of(&first.current()[0]);
        let second = restarted(&first, &[upstream(NEW)]);
        let third = restarted(&second, &[upstream(NEW)]);

        let old = third.at_place(place).expect("it was passed on");
        assert!(old.is_retired() && old.keeps_users());
        assert_eq!(&*old.upstream.display_name(), OLD);
        assert!(third.find(OLD, None).is_some_and(|found| Arc::ptr_eq(&found, &old)));
        assert_eq!(third.current().len(), 1);
    }

    #[test]
    fn address_that_left_dns_is_passed_on() {
        let name = [upstream("http://mcp.example/")];
        let first = node(&name);
        first.0.write(|table| table.set_addresses(&name[0], &addresses(&[1])));
        let place = place_of(&first.current()[0]);
        first.0.write(|table| table.set_addresses(&name[0], &addresses(&[2])));
        assert!(restarted(&first, &name).at_place(place).is_some_and(|replica| !replica.is_listed()));
    }

    #[test]
    fn removed_url_does_not_get_other_credentials() {
        let settings = ServerSettings { passes_authorization: false, ..ServerSettings::default() };
        let old = HttpServer { url: UpstreamUrl::parse(OLD).expect("a URL"), settings: settings.into() };
        let second = restarted(&node(&[Upstream::Http(old)]), &[upstream(NEW)]);
        assert!(second.find(OLD, None).is_none());
        assert_eq!(second.display_name(OLD).as_deref(), Some(OLD), "a peer may still lead there");
    }

    #[test]
    fn sidecar_is_passed_on_only_within_its_host() {
        let first = node(&[upstream("http://127.0.0.1:3001/")]);
        assert_eq!([false, true].map(|is_on_host| first.known(Ms::MAX, is_on_host).len()), [0, 1]);
    }

    #[test]
    fn removed_replica_is_forgotten_once_no_node_uses_it() {
        let here = node(&[upstream(OLD)]);
        let old = here.current()[0].clone();
        here.configure(&[upstream(NEW)]);
        assert!(!here.has_unused_removed(IDLE_MS_MAX));

        old.set_unlisted_since(IDLE_MS_MAX);
        assert!(here.has_unused_removed(IDLE_MS_MAX) && here.known(IDLE_MS_MAX, false).len() == 1);
        here.learn(&node(&[upstream(OLD)]).known(IDLE_MS_MAX, false));
        assert!(!here.has_unused_removed(IDLE_MS_MAX), "a peer uses it");

        old.set_unlisted_since(IDLE_MS_MAX);
        here.at_place(place_of(&old));
        assert!(!here.has_unused_removed(IDLE_MS_MAX), "a caller uses it");

        old.set_unlisted_since(IDLE_MS_MAX);
        here.forget_unused_removed(IDLE_MS_MAX);
        assert!(here.at_place(place_of(&old)).is_none());
    }
}
