//! Resolves host names.

mod dns;
mod one_host;

pub use dns::{DnsAnswer, DnsResolver, Service};
pub use one_host::OwnIp;

use hickory_resolver::Hosts;
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, RecordType};
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

/// A pending lookup. Boxed, so that it is compiled only in this crate.
pub type Lookup<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// Resolves `host` as the system does (DNS, files, mDNS). Fails with `TimedOut` if no name server responds.
pub fn resolve_addresses(host: &str, port: u16) -> Lookup<'_, BTreeSet<SocketAddr>> {
    Box::pin(async move {
        let found = ringway_os::names::lookup(host, port).await;
        found.map(BTreeSet::from_iter).map_err(|error| {
            if is_temporary(&error) { io::Error::new(io::ErrorKind::TimedOut, error) } else { error }
        })
    })
}

/// Resolves `host` from `/etc/hosts` alone. Hickory would try search domains first, and query DNS for a missing address
/// family.
pub fn lookup_hosts_file(host: &str, port: u16) -> Option<BTreeSet<SocketAddr>> {
    lookup_hosts(&Hosts::from_system().ok()?, host, port)
}

fn lookup_hosts(hosts: &Hosts, host: &str, port: u16) -> Option<BTreeSet<SocketAddr>> {
    let name = parse_name(host).ok()?;
    let found = [RecordType::A, RecordType::AAAA]
        .map(|kind| hosts.lookup_static_host(&Query::query(name.clone(), kind)));
    let ips =
        found.iter().flatten().flat_map(|found| found.answers()).filter_map(|record| record.data.ip_addr());
    let addresses: BTreeSet<_> = ips.map(|ip| SocketAddr::new(ip, port)).collect();
    (!addresses.is_empty()).then_some(addresses)
}

/// Returns whether the error is `EAI_AGAIN` (no name server responded). The standard library exposes only glibc's or
/// musl's message.
fn is_temporary(error: &io::Error) -> bool {
    let text = error.to_string();
    ["Temporary failure", "Try again"].iter().any(|part| text.contains(part))
}

/// Parses a name without host name validation, since Compose allows services such as `my_tools`.
fn parse_name(host: &str) -> io::Result<Name> {
    Name::from_ascii(host).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_names_without_normalizing() {
        for written in ["my_tools", "xn--mnchen-3ya.example", "_mcp._tcp.example.com", "a.b-c.example."] {
            assert_eq!(parse_name(written).expect(written).to_ascii(), written);
        }
    }

    #[test]
    fn hosts_file_entry_of_one_family_suffices() {
        let mut hosts = Hosts::default();
        hosts.read_hosts_conf(&b"10.0.0.1 tools\n"[..]).expect("a valid file");
        assert_eq!(lookup_hosts(&hosts, "tools", 80), Some([([10, 0, 0, 1], 80).into()].into()));
        assert_eq!(lookup_hosts(&hosts, "other", 80), None);
    }
}
