//! Compares [`Headers`] with hyper's `HeaderMap`, on random operations.

use super::*;
use hyper::header::{ACCEPT, CONTENT_TYPE, HOST};
use proptest::prelude::*;

fn header_pair(name: &str, value: &[u8]) -> (HeaderName, HeaderValue) {
    let value = value.trim_ascii(); // header values have no surrounding white space
    (name.parse().expect("a plain name"), HeaderValue::from_bytes(value).expect("visible bytes"))
}

fn value() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![Just(b'\t'), 0x20..0x7fu8, 0x80..=0xffu8], 0..20)
}

fn headers() -> impl Strategy<Value = Headers> {
    proptest::collection::vec(("[a-z][a-z0-9-]{0,8}", value()), 0..12)
        .prop_map(|headers| headers.iter().map(|(name, value)| header_pair(name, value)).collect())
}

/// Picks from only a few names, so that they repeat.
fn colliding_name() -> impl Strategy<Value = HeaderName> {
    proptest::sample::select(vec![
        HOST,
        ACCEPT,
        CONTENT_TYPE,
        super::SESSION_ID,
        HeaderName::from_static("x-one"),
        HeaderName::from_static("x-two"),
    ])
}

fn values_of<'a>(values: impl Iterator<Item = &'a HeaderValue>) -> Vec<&'a [u8]> {
    values.map(HeaderValue::as_bytes).collect()
}

#[derive(Clone, Debug)]
enum Operation {
    Insert(HeaderName, HeaderValue),
    Append(HeaderName, HeaderValue),
    AddMissing(HeaderName, HeaderValue),
    Set(HeaderName, HeaderValue),
    Remove(HeaderName),
    RemoveByText(HeaderName),
    Retain(HeaderName),
}

fn step() -> impl Strategy<Value = Operation> {
    let header = || (colliding_name(), "[a-z]{0,4}".prop_map(|text| text.parse().expect("plain text")));
    prop_oneof![
        header().prop_map(|(name, value)| Operation::Insert(name, value)),
        header().prop_map(|(name, value)| Operation::Append(name, value)),
        header().prop_map(|(name, value)| Operation::AddMissing(name, value)),
        header().prop_map(|(name, value)| Operation::Set(name, value)),
        colliding_name().prop_map(Operation::Remove),
        colliding_name().prop_map(Operation::RemoveByText),
        colliding_name().prop_map(Operation::Retain),
    ]
}

/// Applies an operation to the map and the list, and returns both results.
fn apply_to_both(step: Operation, map: &mut HeaderMap, list: &mut Headers) -> [Option<HeaderValue>; 2] {
    match step {
        Operation::Insert(name, value) => [map.insert(&name, value.clone()), list.insert(name, value)],
        Operation::Append(name, value) => {
            map.append(&name, value.clone());
            list.append(name, value);
            [None, None]
        }
        Operation::AddMissing(name, value) => {
            map.entry(&name).or_insert(value.clone());
            list.insert_if_absent(name, value);
            [None, None]
        }
        Operation::Set(name, value) => {
            let set =
                |place: Option<&mut HeaderValue>| place.map(|place| std::mem::replace(place, value.clone()));
            [set(map.get_mut(&name)), set(list.get_mut(&name))]
        }
        Operation::Remove(name) => [map.remove(&name), list.remove(&name)],
        Operation::RemoveByText(name) => {
            let text = name.as_str().to_ascii_uppercase();
            [map.remove(text.as_str()), list.remove(text.as_str())]
        }
        Operation::Retain(name) => {
            map.remove(&name);
            list.retain(|one| *one != name);
            [None, None]
        }
    }
}

proptest! {
    #[test]
    fn list_behaves_like_header_map(
        steps in proptest::collection::vec(step(), 0..24),
    ) {
        let mut map = HeaderMap::new();
        let mut list = Headers::new();
        for step in steps {
            let [expected, given] = apply_to_both(step, &mut map, &mut list);
            prop_assert_eq!(given, expected);
            prop_assert_eq!(list.len(), map.len());
            prop_assert_eq!(&HeaderMap::from(list.clone()), &map);
            prop_assert_eq!(&HeaderMap::from(Headers::from(map.clone())), &map);
            for name in [HOST, ACCEPT, super::SESSION_ID, HeaderName::from_static("x-one")] {
                prop_assert_eq!(list.get(&name), map.get(&name));
                prop_assert_eq!(list.get(name.as_str()), map.get(name.as_str()));
                prop_assert_eq!(list.contains_key(&name), map.contains_key(&name));
                prop_assert_eq!(values_of(list.get_all(&name)), values_of(map.get_all(&name).iter()));
                let [last, expected] = [list.get_all(&name).next_back(), map.get_all(&name).iter().next_back()];
                prop_assert_eq!(last, expected);
            }
        }
    }

    #[test]
    fn headers_keep_their_order(headers in proptest::collection::vec(("[a-c]", value()), 0..12)) {
        let headers: Vec<_> = headers.iter().map(|(name, value)| header_pair(name, value)).collect();
        let list: Headers = headers.iter().cloned().collect();
        let listed: Vec<_> = list.iter().map(|(name, value)| (name.clone(), value.clone())).collect();
        prop_assert_eq!(listed, headers);
    }

    #[test]
    fn overlay_equals_modified_copy(
        before in proptest::collection::vec((colliding_name(), value()), 0..12),
        changes in proptest::collection::vec((colliding_name(), proptest::option::of(value())), 0..8),
    ) {
        let before: Headers = before.iter().map(|(name, value)| header_pair(name.as_str(), value)).collect();
        let mut changed = HeaderOverlay::new(&before);
        let mut expected = before.clone();
        for (name, value) in changes {
            match value.map(|value| header_pair(name.as_str(), &value).1) {
                Some(value) => {
                    changed.insert(name.clone(), value.clone());
                    expected.insert(name.clone(), value);
                }
                None => {
                    changed.remove(name.clone());
                    expected.remove(&name);
                }
            }
            prop_assert_eq!(&changed.to_headers(), &expected);
            prop_assert_eq!(changed.get(&name), expected.get(&name));
            prop_assert_eq!(values_of(changed.get_all(HOST)), values_of(expected.get_all(HOST)));
            prop_assert_eq!(changed.get(HOST), expected.get(HOST));
        }
    }

    #[test]
    fn name_parsing_matches_hyper(
        name in prop_oneof![
            proptest::sample::select(known::tests::NAMES.to_vec()).prop_map(|name| name.as_bytes().to_vec()),
            "[a-zA-Z0-9-]{1,24}".prop_map(String::into_bytes),
            proptest::collection::vec(any::<u8>(), 0..24),
        ],
        upper in any::<u32>(),
    ) {
        let cased = name.iter().enumerate().map(|(at, byte)| match upper >> (at % 32) & 1 {
            1 => byte.to_ascii_uppercase(),
            _ => *byte,
        });
        let cased: Vec<_> = cased.collect();
        prop_assert_eq!(super::parse_name(&cased).ok(), HeaderName::from_bytes(&cased).ok());
    }

    #[test]
    fn detach_copies_values_unchanged(headers in headers()) {
        let mut copy = headers.clone();
        detach(&mut copy);
        prop_assert_eq!(&copy, &headers);
        for (one, other) in copy.values().zip(headers.values()) {
            prop_assert!(one.is_empty() || one.as_bytes().as_ptr() != other.as_bytes().as_ptr());
            prop_assert_eq!(&detached_copy(other), other);
        }
    }

    #[test]
    fn written_headers_round_trip(headers in headers()) {
        let mut head = b"HTTP/1.1 200 OK\r\n".to_vec();
        write(headers.iter(), &mut head);
        let mut room = [httparse::EMPTY_HEADER; 16];
        let mut parsed = httparse::Response::new(&mut room);
        prop_assert_eq!(parsed.parse(&head), Ok(httparse::Status::Complete(head.len())));
        let read: Vec<_> = parsed.headers.iter().map(|header| (header.name, header.value)).collect();
        let written: Vec<_> = headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
        prop_assert_eq!(read, written);
    }
}

#[test]
fn overflowing_header_map_does_not_panic() {
    let mut many = Headers::new();
    for number in 0..40_000 {
        let name = format!("x-{number}").parse().expect("a name");
        many.append(name, HeaderValue::from(number));
    }
    assert_eq!(many.len(), 40_000);
    assert!(HeaderMap::from(many).len() < 40_000);
}

#[test]
fn mcp_header_names_keep_spec_case() {
    let headers: Headers = ["content-type", "mcp-session-id", "mcp-protocol-version"]
        .map(|name| header_pair(name, b"x"))
        .into_iter()
        .collect();
    let mut head = Vec::new();
    write(headers.iter(), &mut head);
    assert_eq!(head, b"content-type: x\r\nMcp-Session-Id: x\r\nMCP-Protocol-Version: x\r\n\r\n");
}
