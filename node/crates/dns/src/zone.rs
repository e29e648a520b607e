//! Turns a DNS query into its response. The zone has one name, with SOA, NS, A and AAAA records.

use hickory_proto::ProtoError;
use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{NS, SOA};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinDecodable;
use ringway_config::Dns;
use ringway_os::random;
use std::net::IpAddr;

/// Eight AAAA records fit 512 bytes with the longest name: 12 + 259 + 8 * 28, and 11 for EDNS.
const ADDRESSES_MAX: usize = 8;
/// Fits the smallest MTU of IPv6, so that no response is fragmented.
const UDP_LEN_MAX: u16 = 1_232;
/// The name servers change only with the configuration.
const NS_TTL_S: u32 = 300;

#[derive(Clone, Copy, Debug)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

#[derive(Debug)]
pub(super) struct Zone {
    name: Name,
    servers: Vec<Name>,
    soa: SOA,
    ttl_s: u32,
}

impl Zone {
    pub(super) fn new(config: &Dns) -> Result<Self, ProtoError> {
        let absolute = |name: &String| Name::from_ascii(format!("{name}."));
        let name = absolute(&config.name)?;
        let servers: Vec<_> = config.servers.iter().map(absolute).collect::<Result<_, _>>()?;
        let primary = servers.first().unwrap_or(&name).clone();
        let mailbox = name.prepend_label("hostmaster").unwrap_or_else(|_| name.clone());
        // Only secondary servers read the serial and the three timers, and this zone has none.
        let soa = SOA::new(primary, mailbox, 1, 3_600, 600, 86_400, config.ttl_s);
        Ok(Self { name, servers, soa, ttl_s: config.ttl_s })
    }

    /// Builds the response to `message`, given the ready nodes' addresses. Returns `None` if it is not a query.
    pub(super) fn respond(&self, message: &[u8], transport: Transport, ready: &[IpAddr]) -> Option<Vec<u8>> {
        let metadata = Header::from_bytes(message).ok()?.metadata;
        if metadata.message_type == MessageType::Response {
            return None;
        }

        let mut response = Message::response(metadata.id, metadata.op_code);
        response.metadata = Metadata::response_from_request(&metadata);
        let Ok(request) = Message::from_vec(message) else {
            response.metadata.response_code = ResponseCode::FormErr;
            return response.to_vec().ok();
        };
        if let Some(request_edns) = &request.edns {
            let mut edns = Edns::new();
            edns.set_max_payload(UDP_LEN_MAX).set_dnssec_ok(request_edns.flags().dnssec_ok);
            response.set_edns(edns);
        }

        response.metadata.response_code = self.answer(&request, ready, &mut response);
        let len_max = match transport {
            Transport::Udp => request.max_payload().min(UDP_LEN_MAX),
            Transport::Tcp => u16::MAX,
        };
        let whole = response.to_vec().ok()?;
        if whole.len() <= usize::from(len_max) { Some(whole) } else { response.truncate().to_vec().ok() }
    }

    /// Fills in the sections of `response`, and returns its code.
    fn answer(&self, request: &Message, ready: &[IpAddr], response: &mut Message) -> ResponseCode {
        let [query] = request.queries.as_slice() else { return ResponseCode::FormErr };
        response.add_query(query.clone());
        if let Some(code) = self.rejection(request, query) {
            return code;
        }

        // Resolvers would cache an empty answer; after SERVFAIL they try the next server.
        if ready.is_empty() {
            return ResponseCode::ServFail;
        }
        response.metadata.authoritative = true;

        let exists = query.name == self.name;
        if exists {
            response.add_answers(self.records(query, ready));
        }
        if response.answers.is_empty() {
            let soa = RData::SOA(self.soa.clone());
            response.add_authority(Record::from_rdata(self.name.clone(), self.ttl_s, soa));
        }
        if exists { ResponseCode::NoError } else { ResponseCode::NXDomain }
    }

    fn rejection(&self, request: &Message, query: &Query) -> Option<ResponseCode> {
        let is_transfer = matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
        let is_foreign = query.query_class != DNSClass::IN || !self.name.zone_of(&query.name);
        if request.version() > 0 {
            Some(ResponseCode::BADVERS)
        } else if !matches!(request.op_code, OpCode::Query | OpCode::Update) {
            Some(ResponseCode::NotImp)
        } else if request.op_code == OpCode::Update || is_transfer || is_foreign {
            Some(ResponseCode::Refused)
        } else {
            None
        }
    }

    /// The records of the queried type, under the name as the query spells it.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the zone has no other types")]
    fn records(&self, query: &Query, ready: &[IpAddr]) -> Vec<Record> {
        let (ttl_s, data) = match query.query_type {
            RecordType::A => (self.ttl_s, sample_addresses(ready.iter().filter(|ip| ip.is_ipv4()))),
            RecordType::AAAA => (self.ttl_s, sample_addresses(ready.iter().filter(|ip| ip.is_ipv6()))),
            // A subset of the records is a valid answer (RFC 8482, 4.1). BIND would cache "no data" for all types.
            RecordType::ANY => {
                let has_ipv4 = ready.iter().any(IpAddr::is_ipv4);
                (self.ttl_s, sample_addresses(ready.iter().filter(|ip| ip.is_ipv4() == has_ipv4)))
            }
            RecordType::SOA => (self.ttl_s, vec![RData::SOA(self.soa.clone())]),
            RecordType::NS => (NS_TTL_S, self.servers.iter().cloned().map(NS).map(RData::NS).collect()),
            _ => return Vec::new(),
        };
        data.into_iter().map(|data| Record::from_rdata(query.name.clone(), ttl_s, data)).collect()
    }
}

/// Returns up to [`ADDRESSES_MAX`] of the addresses, in random order.
fn sample_addresses<'a>(addresses: impl Iterator<Item = &'a IpAddr>) -> Vec<RData> {
    let mut rest: Vec<_> = addresses.copied().collect();
    let entropy = random::<{ 4 * ADDRESSES_MAX }>().unwrap_or_default();
    let numbers = entropy.as_chunks().0.iter().map(|number| u32::from_le_bytes(*number) as usize);
    numbers.take(rest.len()).map(|number| rest.swap_remove(number % rest.len()).into()).collect()
}

#[cfg(test)]
mod tests;
