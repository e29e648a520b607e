//! Tests of the DNS zone's responses.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeSet;

const NAME: &str = "mcp.example.com.";

fn zone_with(name: &str, servers: Vec<String>) -> Zone {
    let listen = ([127, 0, 0, 1], 0).into();
    Zone::new(&Dns { name: name.to_owned(), servers, listen, ttl_s: 5 }).expect("valid names")
}

fn zone() -> Zone {
    zone_with("mcp.example.com", vec!["ns1.example.com".to_owned(), "ns2.example.com".to_owned()])
}

fn v4(count: u8) -> Vec<IpAddr> {
    (1..=count).map(|host| [10, 0, 0, host].into()).collect()
}

fn v6(count: u16) -> Vec<IpAddr> {
    (1..=count).map(|host| [0xfd00, 0, 0, 0, 0, 0, 0, host].into()).collect()
}

fn query(name: &str, record_type: RecordType) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).expect("a name"), record_type));
    message
}

fn with_edns(mut message: Message, payload: u16, version: u8) -> Message {
    let mut edns = Edns::new();
    edns.set_max_payload(payload).set_version(version);
    message.set_edns(edns);
    message
}

fn exchange(zone: &Zone, query: &Message, transport: Transport, ready: &[IpAddr]) -> Message {
    let response = zone.respond(&query.to_vec().expect("encodes"), transport, ready).expect("a response");
    let response = Message::from_vec(&response).expect("decodes");
    assert_eq!(response.id, query.id);
    assert!(!response.recursion_available);
    response
}

fn query_udp(query: &Message, ready: &[IpAddr]) -> Message {
    exchange(&zone(), query, Transport::Udp, ready)
}

fn addresses(response: &Message) -> Vec<IpAddr> {
    response.answers.iter().map(|record| record.data.ip_addr().expect("an address")).collect()
}

fn assert_negative(response: &Message, code: ResponseCode) {
    assert_eq!((response.response_code, response.authoritative), (code, true), "{response}");
    let [Record { name, ttl: 5, data: RData::SOA(soa), .. }] = response.authorities.as_slice() else {
        panic!("no SOA: {response}");
    };
    assert_eq!((name.to_ascii().as_str(), soa.minimum, response.answers.len()), (NAME, 5, 0));
}

fn assert_error(response: &Message, code: ResponseCode) {
    assert_eq!(u16::from(response.response_code), u16::from(code), "{response}");
    assert!(!response.authoritative && response.all_sections().next().is_none(), "{response}");
}

#[test]
fn answers_with_the_addresses_of_one_family() {
    for (record_type, expected) in [(RecordType::A, v4(3)), (RecordType::AAAA, v6(2))] {
        let response = query_udp(&query(NAME, record_type), &[v4(3), v6(2)].concat());
        assert_eq!(BTreeSet::from_iter(addresses(&response)), BTreeSet::from_iter(expected));
        assert!(response.authoritative && response.answers.iter().all(|record| record.ttl == 5));
        assert!(response.authorities.is_empty(), "NS records here would replace the parent's");
    }
}

#[test]
fn any_query_gets_the_addresses_of_one_family() {
    for (ready, expected) in [(v4(3), v4(3)), (v6(2), v6(2)), ([v6(8), v4(8)].concat(), v4(8))] {
        let response = query_udp(&query(NAME, RecordType::ANY), &ready);
        assert_eq!(BTreeSet::from_iter(addresses(&response)), BTreeSet::from_iter(expected));
        assert!(response.authorities.is_empty() && !response.truncation, "{response}");
    }
}

#[test]
fn every_address_comes_first_sometimes() {
    let first = (0..1_000).map(|_| {
        let answer = addresses(&query_udp(&query(NAME, RecordType::A), &v4(20)));
        assert_eq!(BTreeSet::from_iter(&answer).len(), ADDRESSES_MAX);
        answer[0]
    });
    assert_eq!(first.collect::<BTreeSet<_>>().len(), 20);
}

#[test]
fn keeps_the_case_of_the_query() {
    let response = query_udp(&query("mCp.ExamPLE.cOm.", RecordType::A), &v4(1));
    assert_eq!(response.queries[0].name.to_ascii(), "mCp.ExamPLE.cOm.");
    assert_eq!(response.answers[0].name.to_ascii(), "mCp.ExamPLE.cOm.");
}

#[test]
fn answers_soa_and_ns() {
    let data = |record_type| {
        query_udp(&query(NAME, record_type), &v4(1)).answers.into_iter().map(|record| record.data.to_string())
    };
    assert!(data(RecordType::NS).eq(["ns1.example.com.", "ns2.example.com."]));
    assert!(data(RecordType::SOA).eq(["ns1.example.com. hostmaster.mcp.example.com. 1 3600 600 86400 5"]));
}

#[test]
fn other_record_types_get_an_empty_answer() {
    for record_type in [RecordType::AAAA, RecordType::HTTPS, RecordType::Unknown(65_280)] {
        assert_negative(&query_udp(&query(NAME, record_type), &v4(1)), ResponseCode::NoError);
    }
}

#[test]
fn subdomains_get_nxdomain() {
    for name in ["a.mcp.example.com.", "*.mcp.example.com."] {
        assert_negative(&query_udp(&query(name, RecordType::A), &v4(1)), ResponseCode::NXDomain);
    }
}

#[test]
fn fails_without_a_ready_node() {
    for record_type in [RecordType::A, RecordType::AAAA, RecordType::SOA] {
        assert_error(&query_udp(&query(NAME, record_type), &[]), ResponseCode::ServFail);
    }
}

#[test]
fn refuses_other_zones_transfers_and_updates() {
    let mut update = query(NAME, RecordType::SOA);
    let mut chaos = query(NAME, RecordType::A);
    update.metadata.op_code = OpCode::Update;
    chaos.queries[0].query_class = DNSClass::CH;
    let outside = [".", "example.com.", "xmcp.example.com."].map(|name| query(name, RecordType::A));
    let transfers = [RecordType::AXFR, RecordType::IXFR].map(|record_type| query(NAME, record_type));
    for query in outside.into_iter().chain(transfers).chain([update, chaos]) {
        assert_error(&query_udp(&query, &v4(1)), ResponseCode::Refused);
    }
}

#[test]
fn rejects_unsupported_and_malformed_queries() {
    let mut notify = query(NAME, RecordType::SOA);
    let mut two = query(NAME, RecordType::A);
    notify.metadata.op_code = OpCode::Notify;
    two.add_query(two.queries[0].clone());
    assert_error(&query_udp(&notify, &v4(1)), ResponseCode::NotImp);
    assert_error(&query_udp(&two, &v4(1)), ResponseCode::FormErr);
    assert_error(&query_udp(&Message::query(), &v4(1)), ResponseCode::FormErr);
    assert_error(&query_udp(&with_edns(query(NAME, RecordType::A), 512, 1), &v4(1)), ResponseCode::BADVERS);
}

#[test]
fn ignores_responses_and_fragments() {
    let respond = |message: &[u8]| zone().respond(message, Transport::Udp, &v4(1));
    assert_eq!(respond(&query(NAME, RecordType::A).into_response().to_vec().expect("encodes")), None);
    let whole = query(NAME, RecordType::A).to_vec().expect("encodes");
    assert_eq!(respond(&whole[..11]), None);
    let response = Message::from_vec(&respond(&whole[..15]).expect("a response")).expect("decodes");
    assert_error(&response, ResponseCode::FormErr);
}

#[test]
fn uses_edns_only_if_the_query_does() {
    assert_eq!(query_udp(&query(NAME, RecordType::A), &v4(1)).edns, None);
    let response = query_udp(&with_edns(query(NAME, RecordType::A), 4_096, 0), &v4(1));
    assert_eq!(response.max_payload(), UDP_LEN_MAX);
}

#[test]
fn truncates_responses_too_large_for_udp() {
    let servers = |count| (0..count).map(|number| format!("{number:060}.example.com")).collect();
    let plain = query(NAME, RecordType::NS);
    let large = with_edns(plain.clone(), 4_096, 0);
    for (count, query, transport, fits) in [
        (10, &plain, Transport::Udp, false),
        (10, &large, Transport::Udp, true),
        (20, &large, Transport::Udp, false),
        (20, &plain, Transport::Tcp, true),
    ] {
        let response = exchange(&zone_with("mcp.example.com", servers(count)), query, transport, &v4(1));
        assert_eq!((response.truncation, response.answers.len()), (!fits, if fits { count } else { 0 }));
    }
}

#[test]
fn addresses_of_the_longest_name_are_not_truncated() {
    let name = [63, 63, 63, 61].map(|len| "a".repeat(len)).join(".");
    let zone = zone_with(&name, vec!["ns.test".to_owned()]);
    let query = with_edns(query(&format!("{}.", name.to_uppercase()), RecordType::AAAA), 512, 0);
    assert_eq!(exchange(&zone, &query, Transport::Udp, &v6(100)).answers.len(), ADDRESSES_MAX);
}

proptest! {
    #[test]
    fn damaged_queries_get_a_valid_response_or_none(changes in prop::collection::vec(any::<(usize, u8)>(), 1..6)) {
        let mut message = with_edns(query(NAME, RecordType::A), 1_232, 0).to_vec().expect("encodes");
        let len = message.len();
        for (index, byte) in changes {
            message[index % len] = byte;
        }
        if let Some(response) = zone().respond(&message, Transport::Udp, &v4(3)) {
            prop_assert!(response.len() <= 512 && Message::from_vec(&response).is_ok());
        }
    }
}
