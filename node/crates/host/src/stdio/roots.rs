//! Withholds a client's roots from a server (`roots = "none"`).
//!
//! Roots are paths on the client's machine, but servers apply them to the node in place of their own arguments. The
//! server is not offered the capability. A server that asks anyway gets an empty list.

use ringway_http::budget::BUDGET;
use ringway_mcp::{Message, Method, RawObject};

/// The objects of a client's message that can have `roots`, and its replacement. `*` stands for every key.
const PLACES: [(&[&str], Option<&str>); 4] = [
    (&["params", "capabilities"], None),
    (&["params", "_meta", "io.modelcontextprotocol/clientCapabilities"], None),
    (&["params", "inputResponses", "*"], Some("[]")),
    (&["result"], Some("[]")),
];

/// Returns the message without roots, or `None` if the server must not get the message.
pub(super) fn withhold(message: Message) -> Option<Message> {
    if message.method() == Method::RootsChanged {
        return None;
    }
    // Only an escape can spell the word in another way.
    if [&b"roots"[..], b"\\u00"].iter().all(|text| memchr::memmem::find(&message, text).is_none()) {
        return Some(message);
    }

    let original = RawObject::parse(str::from_utf8(&message).ok()?)?;
    let mut edited = None;
    for (path, replacement) in PLACES {
        edited = replace_roots(edited.as_ref().unwrap_or(&original), path, replacement).or(edited);
    }
    let Some(edited) = edited else { return Some(message.clone()) };
    Message::parse(BUDGET.count_copy(edited.to_string().into())).ok()
}

/// Returns `None` if there are no roots at `path`.
fn replace_roots<'a>(
    object: &RawObject<'a>,
    path: &[&str],
    replacement: Option<&str>,
) -> Option<RawObject<'a>> {
    let Some((step, rest)) = path.split_first() else {
        return object.raw("roots").map(|_| match replacement {
            Some(json) => object.clone().with("roots", json),
            None => object.clone().without(|key| key == "roots"),
        });
    };

    let mut edited = None;
    for key in object.keys().filter(|key| *step == "*" || key == step) {
        let Some(json) = object.raw(key).filter(|json| json.starts_with('{')) else { continue };
        let replaced = match RawObject::parse(json) {
            Some(inner) => replace_roots(&inner, rest, replacement),
            None => Some(RawObject::default()), // a key is not valid Unicode, which a server may tolerate
        };
        if let Some(inner) = replaced {
            edited = Some(edited.unwrap_or_else(|| object.clone()).with(key, inner));
        }
    }
    edited
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(fields: &str) -> Message {
        Message::parse(format!(r#"{{"id":1,"jsonrpc":"2.0",{fields}}}"#).into()).expect("JSON-RPC")
    }

    #[test]
    fn removes_roots_in_all_revisions() {
        for (fields, expected) in [
            (
                r#""params":{"capabilities":{"roots":{},"sampling":{}}}"#,
                r#""params":{"capabilities":{"sampling":{}}}"#,
            ),
            (r#""result":{"r\u006fots":[{"uri":"file:///a"}]}"#, r#""result":{"roots":[]}"#),
            (r#""result":{"\ud800":1,"roots":[{"uri":"file:///a"}]}"#, r#""result":{}"#),
            (
                r#""params":{"_meta":{"io.modelcontextprotocol/clientCapabilities":{"roots":{}}},"inputResponses":{"a":{"roots":[1]},"b":{"c":1.0}}}"#,
                r#""params":{"_meta":{"io.modelcontextprotocol/clientCapabilities":{}},"inputResponses":{"a":{"roots":[]},"b":{"c":1.0}}}"#,
            ),
        ] {
            assert_eq!(withhold(message(fields)), Some(message(expected)));
        }
        assert_eq!(withhold(Message::signal(Method::RootsChanged)), None);
    }

    #[test]
    fn keeps_users_own_data() {
        for fields in [r#""params": {"arguments":{"roots":[2]}}"#, r#""result": {"content":{"roots":"a"}}"#] {
            assert_eq!(withhold(message(fields)), Some(message(fields)));
        }
    }
}
