//! Encodes a query as serde encodes an enum's variant: `{"NAME":FIELDS}`, or `"NAME"` for a query without fields.

use proto::wire::codec::PAYLOAD_LEN_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Leaves room in a frame for the length of the text.
const LEN_MAX: usize = PAYLOAD_LEN_MAX - 16;
const NO_FIELDS: &[u8] = b"null";

pub(super) fn encode(name: &str, query: &impl Serialize) -> Option<Vec<u8>> {
    let fields = serde_json::to_vec(query).ok()?;
    if fields == NO_FIELDS {
        return Some(format!("\"{name}\"").into());
    }
    let json = [b"{\"", name.as_bytes(), b"\":", &fields, b"}"].concat();
    (json.len() <= LEN_MAX).then_some(json)
}

pub(super) fn decode<Q: DeserializeOwned>(name: &str, json: &[u8]) -> Option<Q> {
    serde_json::from_slice(find_fields(name, json)?).ok()
}

/// Every responder sees each query, so this compares the name without parsing the fields.
fn find_fields<'a>(name: &str, json: &'a [u8]) -> Option<&'a [u8]> {
    if let Some(rest) = json.strip_prefix(b"\"") {
        return (rest.strip_prefix(name.as_bytes())? == b"\"").then_some(NO_FIELDS);
    }
    json.strip_prefix(b"{\"")?.strip_prefix(name.as_bytes())?.strip_prefix(b"\":")?.strip_suffix(b"}")
}

#[test]
fn query_is_encoded_like_a_variant() {
    #[derive(Serialize)]
    enum Released {
        Load,
        Home(u8, u8),
    }
    let released = |query| serde_json::to_vec(&query).expect("plain data");

    assert_eq!(encode("Load", &()), Some(released(Released::Load)));
    assert_eq!(encode("Home", &(1, 2)), Some(released(Released::Home(1, 2))));
    assert_eq!(decode("Load", &released(Released::Load)), Some(()));
    assert_eq!(decode("Home", &released(Released::Home(1, 2))), Some((1, 2)));
    assert_eq!(decode::<()>("Lo", &released(Released::Load)), None);
    assert_eq!(decode::<(u8, u8)>("Ho", &released(Released::Home(1, 2))), None);
}
