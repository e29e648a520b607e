//! Derives a principal from a caller and its variables.
//!
//! Nodes share and store the keys that are made from it, so the hashed text must never change.

mod escaped;

use escaped::is_escaped;
use proto::id::Principal;
use std::collections::BTreeMap;

pub(crate) fn with_variables(caller: Principal, variables: &BTreeMap<String, String>) -> Principal {
    if variables.is_empty() {
        return caller;
    }
    let hash = blake3::hash(hashed_text(caller, variables).as_bytes());
    Principal(*hash.as_bytes().first_chunk().expect("32 bytes"))
}

fn hashed_text(caller: Principal, variables: &BTreeMap<String, String>) -> String {
    let entries: Vec<_> =
        variables.iter().map(|(name, value)| format!("{}: {}", quote(name), quote(value))).collect();
    format!("{caller} {{{}}}", entries.join(", "))
}

fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match character {
            '\0' => quoted.push_str(r"\0"),
            '\t' => quoted.push_str(r"\t"),
            '\n' => quoted.push_str(r"\n"),
            '\r' => quoted.push_str(r"\r"),
            '"' | '\\' => quoted.extend(['\\', character]),
            _ if is_escaped(character) => quoted.push_str(&format!(r"\u{{{:x}}}", u32::from(character))),
            _ => quoted.push(character),
        }
    }
    quoted.push('"');
    quoted
}

/// The expected values are those of 0.8.0.
#[cfg(test)]
mod tests {
    use super::*;

    const CALLER: Principal = Principal([1; 16]);

    fn variables(entries: &[(&str, &str)]) -> BTreeMap<String, String> {
        entries.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn text_keeps_its_form() {
        let variables =
            variables(&[("x-b", "\"it's\"\\\t\r\n\0\x7f"), ("caller:name", "Zoë 李 e\u{301}\u{a0}")]);
        assert_eq!(
            hashed_text(CALLER, &variables),
            r#"01010101010101010101010101010101 {"caller:name": "Zoë 李 e\u{301}\u{a0}", "x-b": "\"it's\"\\\t\r\n\0\u{7f}"}"#
        );
    }

    #[test]
    fn principals_keep_their_values() {
        let derive = |entries: &[(&str, &str)]| with_variables(CALLER, &variables(entries)).to_string();
        let all_characters = String::from_iter('\0'..=char::MAX);
        assert_eq!(with_variables(CALLER, &BTreeMap::new()), CALLER);
        assert_eq!(derive(&[("x-token", "a")]), "bfbf218f5bd56396a5f34d7e531cd9a0");
        assert_eq!(derive(&[("x-token", &all_characters)]), "1b847459236db283b3f7cb9f4ab5f070");
    }
}
