//! Queries DNS directly, for the TTLs and SRV records that the system's resolver does not expose.

use super::{Lookup, parse_name};
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::lookup;
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RData;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

/// An uncached DNS resolver. Create one per use, since the system's settings may change.
///
/// A query fails with `NotFound` if DNS reports that the name has no records, and with `TimedOut` if no name server
/// gives a usable response.
pub struct DnsResolver(TokioResolver);

/// The records of one query.
#[derive(Debug)]
pub struct DnsAnswer<T> {
    pub records: Vec<T>,
    pub valid_until: Instant,
}

/// An SRV record.
#[derive(Debug)]
pub struct Service {
    pub priority: u16,
    pub host: String,
    pub port: u16,
}

impl DnsResolver {
    /// Reads the system's settings. Without a configured name server, the resolver uses localhost (resolv.conf(5)), so
    /// that `/etc/hosts` still works.
    pub fn from_system() -> io::Result<Self> {
        let mut builder = TokioResolver::builder_tokio().unwrap_or_else(|_| {
            let localhost = NameServerConfig::udp_and_tcp(Ipv4Addr::LOCALHOST.into());
            let config = ResolverConfig::from_name_servers(vec![localhost]);
            TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
        });
        let options = builder.options_mut();
        options.cache_size = 0;
        options.use_hosts_file = ResolveHosts::Always;
        builder.build().map(Self).map_err(io::Error::other)
    }

    /// Queries A and AAAA records.
    pub fn addresses<'a>(&'a self, host: &'a str) -> Lookup<'a, DnsAnswer<IpAddr>> {
        Box::pin(async move {
            let response = self.0.lookup_ip(parse_name(host)?).await.map_err(to_io_error)?;
            Ok(DnsAnswer::new(&response.into(), RData::ip_addr))
        })
    }

    /// Queries only A records.
    pub fn ipv4_addresses<'a>(&'a self, host: &'a str) -> Lookup<'a, DnsAnswer<IpAddr>> {
        Box::pin(async move {
            let response = self.0.ipv4_lookup(parse_name(host)?).await.map_err(to_io_error)?;
            Ok(DnsAnswer::new(&response, RData::ip_addr))
        })
    }

    /// Queries SRV records.
    pub fn services<'a>(&'a self, name: &'a str) -> Lookup<'a, DnsAnswer<Service>> {
        Box::pin(async move {
            let response = self.0.srv_lookup(parse_name(name)?).await.map_err(to_io_error)?;
            Ok(DnsAnswer::new(&response, Service::from_record))
        })
    }
}

impl<T> DnsAnswer<T> {
    fn new(response: &lookup::Lookup, convert: fn(&RData) -> Option<T>) -> Self {
        let records = response.answers().iter().filter_map(|record| convert(&record.data)).collect();
        Self { records, valid_until: response.valid_until() }
    }
}

impl Service {
    fn from_record(record: &RData) -> Option<Self> {
        let RData::SRV(srv) = record else { return None };
        Some(Self { priority: srv.priority, host: srv.target.to_ascii(), port: srv.port })
    }
}

fn to_io_error(error: NetError) -> io::Error {
    let kind = if error.is_no_records_found() { io::ErrorKind::NotFound } else { io::ErrorKind::TimedOut };
    io::Error::new(kind, error)
}
