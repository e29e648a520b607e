//! Declares every key of the configuration: its name, the shape of its value, and its description.
//!
//! The parser can read only declared keys. The JSON Schema, the manual's tables, the environment variables and the
//! hints for unknown keys come from the same rows. To add a key, add its row; the tests then fail until the parser
//! reads that shape.

mod auth;
mod node;
mod route;
mod schema;
#[cfg(test)]
mod tests;

pub(crate) use node::NODE;
pub(crate) use route::ROUTE;
pub use schema::json_schema;

use super::Config;
use ringway_text::join_list;

/// A longer list of keys does not fit on a line.
const LISTED_KEYS_MAX: usize = 6;

/// A number of bytes, or a size with a unit.
const SIZE: Shape = Shape::Either(&[Shape::Text, Shape::Number]);

pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) shape: Shape,
    description: &'static str,
    /// Describes the default to the reader. The parser does not use this text.
    default: Option<&'static str>,
    /// The page or section that explains the key, as a path from the repository's root.
    manual: Option<&'static str>,
    /// Displays the value, if changing it needs a restart.
    fixed: Option<fn(&Config) -> String>,
    /// Whether the variable may hold a token, and is therefore hidden from child processes.
    pub(crate) is_confidential: bool,
}

/// The values that a key takes.
#[derive(Clone, Copy)]
pub(crate) enum Shape {
    Text,
    /// An array of strings, or a single string.
    Texts,
    Words(&'static [&'static str]),
    /// Zero or more.
    Integer,
    Integers,
    Number,
    Boolean,
    /// The edition, with or without quotes.
    Edition,
    /// A table of strings, under any keys.
    TextTable,
    /// A table of whole numbers, under any keys.
    IntegerTable,
    AnyTable,
    Table(&'static [Key]),
    Tables(&'static [Key]),
    Either(&'static [Shape]),
}

impl Shape {
    /// Returns the keys of the nested table, if there is one.
    pub(crate) fn keys(self) -> &'static [Key] {
        let nested = self.alternatives().iter().find_map(|shape| {
            if let Self::Table(keys) | Self::Tables(keys) = shape { Some(*keys) } else { None }
        });
        nested.unwrap_or_default()
    }

    fn alternatives(&self) -> &[Self] {
        if let Self::Either(shapes) = self { shapes } else { std::slice::from_ref(self) }
    }
}

const fn key(name: &'static str, shape: Shape, description: &'static str) -> Key {
    Key { name, shape, description, default: None, manual: None, fixed: None, is_confidential: false }
}

impl Key {
    const fn default(self, text: &'static str) -> Self {
        Self { default: Some(text), ..self }
    }

    const fn see(self, link: &'static str) -> Self {
        Self { manual: Some(link), ..self }
    }

    const fn restart(self, display: fn(&Config) -> String) -> Self {
        Self { fixed: Some(display), ..self }
    }

    const fn confidential(self) -> Self {
        Self { is_confidential: true, ..self }
    }
}

pub(super) fn find(keys: &'static [Key], name: &str) -> Option<&'static Key> {
    keys.iter().find(|key| key.name == name)
}

/// Finds the key of an environment variable, given its name without the prefix, in any case.
pub(super) fn by_variable(name: &[u8]) -> Option<&'static Key> {
    NODE.iter().chain(node::VARIABLES).find(|key| name.eq_ignore_ascii_case(key.name.as_bytes()))
}

/// Returns whether `name` is a key of the file's top level.
pub(super) fn is_node_key(name: &str) -> bool {
    find(NODE, name).is_some()
}

/// Says what to do about a key that the parser has left in a table with these `keys`.
pub(super) fn hint_for_unknown(name: &str, keys: &'static [Key]) -> String {
    // Only a merged route leaves declared keys unread.
    if find(keys, name).is_some() {
        return "a merged route has no server of its own: move the key to a member's route".to_owned();
    }
    let is_top_level = keys.iter().any(|key| key.fixed.is_some());
    if is_top_level && find(ROUTE, name).is_some() {
        return "it is a setting of a route: move it below a [[route]]".to_owned();
    }
    match most_similar(name, keys) {
        Some(similar) => format!("did you mean {similar:?}?"),
        None if keys.len() <= LISTED_KEYS_MAX => {
            format!("known are {}", join_list(keys.iter().map(|key| key.name)))
        }
        None => "docs/configuration.md and `ringway schema` list the keys".to_owned(),
    }
}

/// Finds a key that differs in at most a third of the letters, as rustc does, or that only has further words.
fn most_similar(name: &str, keys: &[Key]) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    let distances = keys.iter().map(|key| (strsim::osa_distance(&name, key.name), key.name));
    let similar = distances.filter(|(distance, key)| {
        *distance <= (name.len() / 3).max(1) || format!("_{key}_").contains(&format!("_{name}_"))
    });
    similar.min().map(|(_, key)| key)
}

/// A setting's key and its displayed value.
pub type FixedSetting = (&'static str, String);

impl Config {
    /// Returns the settings that only a restart can change.
    pub fn fixed_settings(&self) -> Vec<FixedSetting> {
        NODE.iter().filter_map(|key| Some((key.name, key.fixed?(self)))).collect()
    }
}
