use super::*;
use crate::object::Object;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// Returns a string whose escapes cross the borders of blocks at every offset.
fn string() -> impl Strategy<Value = String> {
    let valid = [
        "x",
        "plain text, ",
        "é",
        "日本",
        "]}",
        "\u{7f}",
        "u",
        r"\\",
        r#"\""#,
        r"\n",
        r"\/\b\f\r\t",
        r"\u00e9",
        r"\uAFaf",
        r"\u0909",
        r"\ud83d\ude00",
    ];
    let part = select(valid.to_vec());
    prop_oneof![vec(part.clone(), 0..3), vec(part, 0..300)]
        .prop_map(|parts| format!("\"{}\"", parts.concat()))
}

fn space() -> impl Strategy<Value = &'static str> {
    select(&["", "", "", " ", "\r\n\t "][..])
}

fn object(value: impl Strategy<Value = String>) -> impl Strategy<Value = String> {
    let key = select(&[r#""a""#, r#""b""#, r#""\u0061""#, r#""""#, r#""\ud800""#][..]);
    let entry = (key, value, [space(), space(), space(), space()])
        .prop_map(|(key, value, [a, b, c, d])| format!("{a}{key}{b}:{c}{value}{d}"));
    (vec(entry, 0..4), space()).prop_map(|(entries, space)| format!("{{{}{space}}}", entries.join(",")))
}

fn document() -> impl Strategy<Value = String> {
    let literal = select(&["null", "true", "0", "-1.5e3", "1e999"][..]).prop_map(str::to_owned);
    let value = prop_oneof![literal, string()].prop_recursive(6, 16, 3, |value| {
        prop_oneof![
            3 => object(value.clone()),
            1 => vec(value, 0..3).prop_map(|elements| format!("[{}]", elements.join(","))),
        ]
    });
    (space(), object(value), space()).prop_map(|(before, object, after)| format!("{before}{object}{after}"))
}

/// Reads each kind of field that the crate's types have.
#[derive(Debug, Deserialize)]
#[expect(dead_code, reason = "compared through Debug")]
struct Fields<'a> {
    #[serde(borrow)]
    a: Option<Raw<'a>>,
    #[serde(borrow)]
    b: Option<Box<Object<Fields<'a>>>>,
}

fn assert_skims_like_serde<'a, T: Deserialize<'a> + std::fmt::Debug>(text: &'a str) {
    let skimmed = T::deserialize(&mut Skimmer::new(text)).ok();
    assert_eq!(format!("{skimmed:?}"), format!("{:?}", serde_json::from_str::<T>(text).ok()));
}

proptest! {
    #[test]
    fn skimmer_reads_what_serde_json_reads(text in document()) {
        assert_skims_like_serde::<Value>(&text);
        assert_skims_like_serde::<Object<Fields<'_>>>(&text);
        assert_skims_like_serde::<BTreeMap<String, Box<RawValue>>>(&text);
        assert_skims_like_serde::<BTreeMap<String, Option<String>>>(&text);
    }

    #[test]
    fn damaged_text_parses_as_with_serde_json(
        text in document(),
        damages in vec((any::<Index>(), select(&b"\"\\\0\n\x1f u/:@Gg`x0{]\xff"[..])), 0..3),
    ) {
        let mut bytes = text.into_bytes();
        for (index, byte) in damages {
            *index.get_mut(&mut bytes) = byte;
        }
        let Ok(text) = str::from_utf8(&bytes) else {
            prop_assert!(!is_json(&bytes));
            return Ok(());
        };

        let is_valid = serde_json::from_str::<IgnoredAny>(text).is_ok();
        prop_assert_eq!(is_json(&bytes), is_valid);
        if let Some(short) = long_strings::shorten(&bytes) {
            prop_assert_eq!(serde_json::from_slice::<IgnoredAny>(&short).is_ok(), is_valid);
        }
        let expected = serde_json::from_str::<Object<Fields<'_>>>(text).map_err(JsonError::Serde);
        prop_assert_eq!(format!("{:?}", Json::from(text).parse::<Object<Fields<'_>>>()), format!("{expected:?}"));
        let _ = Value::deserialize(&mut Skimmer::new(text)); // must not panic
    }
}

#[test]
fn every_byte_of_an_escape_is_checked_at_every_offset() {
    for offset in 0..=64 {
        for escape in ["?", r"\?", r"\u?000", r"\u0?00", r"\u00?0", r"\u000?"] {
            for byte in (0..128).map(char::from) {
                let escape = escape.replace('?', byte.encode_utf8(&mut [0]));
                let text = format!(r#"["{}{escape}{}"]"#, "0".repeat(128 + offset), "0".repeat(512));
                let is_valid = serde_json::from_str::<IgnoredAny>(&text).is_ok();
                assert_eq!(is_valid_with_long_strings(&text), is_valid, "{escape:?} after {offset}");
            }
        }
    }
}

#[test]
fn typical_text_results_leave_little_for_serde_json() {
    for piece in
        [r#"{\"id\":17,\"path\":\"C:\\\\a\"},"#, r"fn main() {\n\tok\n}\n", r"\u65e5\u672c. ", "QUJD"]
    {
        let text = format!(r#"{{"content":[{{"text":"{}"}}]}}"#, piece.repeat(15_000 / piece.len()));
        assert!(
            long_strings::shorten(text.as_bytes()).is_some_and(|short| short.len() < text.len() / 10),
            "{piece}"
        );
    }
}

#[test]
fn skimmer_does_not_validate_skipped_values() {
    let fields =
        Object::<Fields<'_>>::deserialize(&mut Skimmer::new(r#"{"c":[?],"a":{?}}"#)).expect("an object");
    assert_eq!(fields.0.a.map(Raw::get), Some("{?}"));
}

#[test]
fn deep_objects_fail_instead_of_overflowing_the_stack() {
    let text = format!("{}null{}", r#"{"b":"#.repeat(100_000), "}".repeat(100_000));
    assert!(Json::valid(text.as_bytes()).parse::<Object<Fields<'_>>>().is_err());
}
