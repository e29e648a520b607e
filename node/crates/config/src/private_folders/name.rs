//! Turns a caller's name into the name of a folder. Users' files are stored under these names, so they must not change.

use crate::template::ValueSource;
use ring::digest::{SHA256, digest};
use std::collections::BTreeMap;

/// Begins the two hexadecimal digits of a byte. Unlike `%`, it means nothing in a URL such as `sqlite:///PATH`.
const ESCAPE: char = '~';
/// File systems allow 255 bytes, and a tool may append a suffix.
const LEN_MAX: usize = 200;
/// What a longer name keeps before its digest: 32 characters of up to 4 bytes + 2 + 64 digits = 194 bytes at most.
const KEPT_CHARS: usize = 32;

/// One component of a path, which no shell, URL or list splits. Different callers' names give different values.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FolderName(String);

impl FolderName {
    /// Returns `None` if a request's values have no name, as for a probe.
    pub(crate) fn of_caller(values: &BTreeMap<String, String>) -> Option<Self> {
        values.get(&ValueSource::CallerName.key()).filter(|name| !name.is_empty()).map(|name| Self::new(name))
    }

    /// Completes the paths of a server without a caller. No caller's name gives this value, and the folder never exists.
    pub(crate) fn nobody() -> Self {
        Self(format!("{ESCAPE}nobody"))
    }

    /// Returns the name that a folder needs, unless it is encoded already or needs no encoding.
    pub(super) fn of_unencoded(folder: &str) -> Option<Self> {
        Some(Self::new(folder)).filter(|name| name.0 != folder && !folder.contains(ESCAPE))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    fn new(name: &str) -> Self {
        let mut text = String::new();
        for (index, c) in name.char_indices() {
            if c.is_alphanumeric() || "-_@+".contains(c) || (c == '.' && index > 0) {
                text.push(c);
            } else {
                text.extend(c.to_string().bytes().map(|byte| format!("{ESCAPE}{byte:02X}")));
            }
        }
        if text.len() <= LEN_MAX {
            return Self(text);
        }

        let mut short: String = text.chars().take(KEPT_CHARS).chain([ESCAPE; 2]).collect();
        short.extend(digest(&SHA256, name.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")));
        Self(short)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::path::{Component, Path};

    #[test]
    fn names_keep_their_folders() {
        for name in ["ann", "Ann_2", "ann.lee+work@example.com", "8f14e45f-ceea", "Zo\u{eb}", "\u{674e}"] {
            assert_eq!(FolderName::new(name).as_str(), name);
        }
        for (name, expected) in [
            (".", "~2E"),
            ("..", "~2E."),
            ("../bob", "~2E.~2Fbob"),
            ("auth0|1", "auth0~7C1"),
            ("a b:c,d", "a~20b~3Ac~2Cd"),
            ("'\"%2F", "~27~22~252F"),
            ("~nobody", "~7Enobody"),
            ("{state}$(x)", "~7Bstate~7D~24~28x~29"),
            ("\u{202e}", "~E2~80~AE"),
            (
                &"a".repeat(201),
                &format!(
                    "{}~~a92efd82109373e58f9a2056dee01e807e216ce6075f7051207c0a9f7d666e50",
                    "a".repeat(32)
                ),
            ),
        ] {
            assert_eq!(FolderName::new(name).as_str(), expected);
        }
        assert_eq!(FolderName::of_caller(&[("caller:name".to_owned(), String::new())].into()), None);
    }

    proptest! {
        #[test]
        fn each_name_has_one_component_of_its_own(
            start in "(\\PC{0,3}|\\PC{60,300})?",
            ends in ["[./~2EF]{1,4}", "[./~2EF]{1,4}"],
        ) {
            let [one, other] = ends.clone().map(|end| FolderName::new(&format!("{start}{end}")));
            prop_assert_eq!(one == other, ends[0] == ends[1]);
            prop_assert!(one.0.len() <= LEN_MAX);
            prop_assert!(Path::new(&one.0).components().eq([Component::Normal(one.0.as_ref())]));
        }
    }
}
