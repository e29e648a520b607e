//! Reads raw settings from a TOML file and the environment, with their locations. Collects all errors instead of
//! stopping at the first.

use super::keys::{self, Key, Shape};
use super::variables::{Variables, variable_name};
use ringway_text::{escape_unprintable, join_list};
use serde_json::{Number, Value as Json};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::str::FromStr;
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

/// The remedy for a setting of the node that TOML has put into a route.
pub(crate) const MOVE_ABOVE_ROUTES: &str = "move it above the first [[route]]";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum Location {
    #[display("line {_0}")]
    Line(usize),
    /// The environment variable for this key.
    #[display("{}", variable_name(_0))]
    Variable(&'static str),
}

impl Location {
    pub fn line(self) -> Option<usize> {
        match self {
            Self::Line(line) => Some(line),
            Self::Variable(_) => None,
        }
    }
}

/// A configuration error and its location. Errors in flags have no location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    pub location: Option<Location>,
    pub message: String,
}

/// All errors of a configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigErrors(pub Vec<ConfigError>);

impl ConfigErrors {
    pub fn add(&mut self, location: Option<Location>, message: impl fmt::Display) {
        self.0.push(ConfigError { location, message: message.to_string() });
    }
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            let message = escape_unprintable(&error.message);
            match error.location {
                Some(location) => write!(f, "{location}: {message}")?,
                None => f.write_str(&message)?,
            }
        }
        Ok(())
    }
}

impl Error for ConfigErrors {}

/// A value and its location. Values of flags have no location.
#[derive(Clone, Debug)]
pub(crate) struct Located<T> {
    pub(crate) value: T,
    pub(crate) location: Option<Location>,
}

/// A string, or the single entry of an inline table.
#[derive(Clone, Debug)]
pub(crate) enum StringOrPair {
    Word(String),
    Pair(String, String),
    Flag(String, bool),
}

pub(crate) enum StringOrTable<'a> {
    Word(String),
    Table(ConfigTable<'a>),
}

#[derive(Clone)]
enum ValueOrigin {
    /// The file, with the offsets of its line ends.
    File(Rc<[usize]>),
    Variable(&'static str),
}

impl ValueOrigin {
    fn location(&self, span: &Range<usize>) -> Option<Location> {
        Some(match self {
            Self::File(ends) => Location::Line(ends.partition_point(|end| *end < span.start) + 1),
            Self::Variable(key) => Location::Variable(key),
        })
    }
}

/// Parses an environment variable: as text, as strings separated by commas or spaces, or as TOML.
fn parse_variable(shape: Shape, text: &str) -> DeValue<'_> {
    let string = |text| DeValue::String(Cow::Borrowed(text));
    if matches!(shape, Shape::Text | Shape::Words(_)) {
        return string(text);
    }
    if !matches!(shape, Shape::Texts) {
        return DeValue::parse(text).map_or_else(|_| string(text), Spanned::into_inner);
    }

    let mut list = DeArray::new();
    for item in text.split(|c: char| c == ',' || c.is_whitespace()).filter(|item| !item.is_empty()) {
        list.push(Spanned::new(0..0, string(item)));
    }
    DeValue::Array(list)
}

/// A TOML table whose keys are removed as they are read; those left over are unknown.
pub(crate) struct ConfigTable<'a> {
    source: ValueOrigin,
    entries: DeTable<'a>,
    /// Environment variables, which override the entries.
    variables: Option<&'a Variables>,
    /// The table's name in messages.
    name: &'static str,
    /// The only keys that can be read.
    keys: &'static [Key],
}

impl<'a> ConfigTable<'a> {
    fn new(source: ValueOrigin, entries: DeTable<'a>, name: &'static str, keys: &'static [Key]) -> Self {
        Self { source, entries, variables: None, name, keys }
    }

    fn shape_of(&self, key: &str) -> Shape {
        keys::find(self.keys, key).unwrap_or_else(|| panic!("{key} needs a row in the module keys")).shape
    }

    /// Parses the whole file. Syntax errors are recorded, and the rest is still read.
    pub(crate) fn parse(
        text: &'a str,
        keys: &'static [Key],
        variables: &'a Variables,
        errors: &mut ConfigErrors,
    ) -> Self {
        let (table, syntax_errors) = DeTable::parse_recoverable(text);
        let source = ValueOrigin::File(memchr::memchr_iter(b'\n', text.as_bytes()).collect());
        for error in syntax_errors {
            let location = error.span().and_then(|span| source.location(&span));
            errors.add(location, error.message());
        }
        Self {
            variables: Some(variables),
            ..Self::new(source, table.into_inner(), "the configuration", keys)
        }
    }

    /// Reads a setting that exists only as an environment variable.
    pub(crate) fn variable(&self, key: &'static str) -> Option<Located<String>> {
        let value = self.variables?.get(key)?.to_owned();
        Some(Located { value, location: Some(Location::Variable(key)) })
    }

    pub(crate) fn take_string(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<String>> {
        self.take(key, "a string", errors, |value| value.as_str().map(str::to_owned))
    }

    pub(crate) fn take_integer(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<usize>> {
        self.take(key, "a whole number, zero or more", errors, as_whole_number)
    }

    pub(crate) fn take_ports(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<BTreeSet<u16>>> {
        self.take(key, "an array of port numbers", errors, |value| {
            let ports = value.as_array()?.iter();
            ports.map(|port| u16::try_from(as_whole_number(port.get_ref())?).ok()).collect()
        })
    }

    /// Reads a table of whole numbers. Any other value is `None`.
    pub(crate) fn take_integer_table(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<BTreeMap<String, Option<usize>>>> {
        self.take(key, "a table", errors, |value| {
            let entries = value.as_table()?.iter();
            Some(
                entries
                    .map(|(key, value)| (key.get_ref().to_string(), as_whole_number(value.get_ref())))
                    .collect(),
            )
        })
    }

    /// Reads a number of bytes, or a size with a unit.
    pub(crate) fn take_size(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<usize>> {
        let Located { value, location } = self.take_number_or_string(key, errors)?;
        let size = crate::size::parse_bytes(&value).and_then(|size| size.try_into().ok());
        if size.is_none() {
            errors.add(location, format!("{key} {value:?} is not a size, such as 65536 or \"64MiB\""));
        }
        Some(Located { value: size?, location })
    }

    pub(crate) fn take_boolean(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<bool>> {
        self.take(key, "true or false", errors, toml::de::DeValue::as_bool)
    }

    /// Reads a string, or a boolean as `"true"` or `"false"`.
    pub(crate) fn take_bool_or_string(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<String>> {
        self.take(key, "true, false or a string", errors, |value| {
            value.as_bool().map(|flag| flag.to_string()).or_else(|| value.as_str().map(str::to_owned))
        })
    }

    /// Reads a string, or a number as it is written.
    pub(crate) fn take_number_or_string(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<String>> {
        self.take(key, "a string", errors, |value| {
            let integer = value.as_integer().map(|integer| integer.as_str());
            integer.or(value.as_float().map(|float| float.as_str())).or(value.as_str()).map(str::to_owned)
        })
    }

    /// Reads one of the words in `choices`, and returns its value.
    pub(crate) fn take_choice<T: Copy>(
        &mut self,
        key: &'static str,
        choices: &[(&str, T)],
        errors: &mut ConfigErrors,
    ) -> Option<Located<T>> {
        let words = join_list(choices.iter().map(|(word, _)| format!("{word:?}")));
        let read = |value: &DeValue<'_>| value.as_str().map(str::to_owned);
        let Located { value, location } = self.take(key, &format!("one of {words}"), errors, read)?;
        let choice = choices.iter().find(|(word, _)| *word == value);
        if choice.is_none() {
            errors.add(location, format!("{key} {value:?} is not one of {words}"));
        }
        choice.map(|&(_, value)| Located { value, location })
    }

    pub(crate) fn take_number(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<f64>> {
        self.take(key, "a number", errors, |value| {
            let whole = value.as_integer().and_then(|integer| f64::from_str(integer.as_str()).ok());
            whole.or_else(|| value.as_float().and_then(|float| f64::from_str(float.as_str()).ok()))
        })
    }

    /// Reads an array of strings, or a single string.
    pub(crate) fn take_strings(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<Vec<Located<String>>>> {
        let (value, source) = self.remove(key)?;
        let location = source.location(&value.span());
        if let Some(text) = value.get_ref().as_str() {
            return Some(Located { value: vec![Located { value: text.to_owned(), location }], location });
        }
        let parsed = value.get_ref().as_array().and_then(|items| {
            let strings = items.iter().map(|item| {
                let location = source.location(&item.span());
                item.get_ref().as_str().map(|value| Located { value: value.to_owned(), location })
            });
            strings.collect()
        });
        let expected = "an array of strings";
        parsed
            .map(|value| Located { value, location })
            .or_else(|| report_wrong_type(key, expected, &value, location, errors))
    }

    pub(crate) fn take_string_or_pair(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<StringOrPair>> {
        self.take(key, "a string or { kind = \"name\" }", errors, |value| {
            if let Some(word) = value.as_str() {
                return Some(StringOrPair::Word(word.to_owned()));
            }
            let table = value.as_table()?;
            let (kind, value) = table.iter().next().filter(|_| table.len() == 1)?;
            let kind = kind.get_ref().to_string();
            let value = value.get_ref();
            match value.as_bool() {
                Some(flag) => Some(StringOrPair::Flag(kind, flag)),
                None => Some(StringOrPair::Pair(kind, value.as_str()?.to_owned())),
            }
        })
    }

    /// Reads a table of strings: `{ key = "value", ... }`.
    pub(crate) fn take_pairs(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<BTreeMap<String, String>>> {
        let strings = self.take_string_table(key, errors)?;
        let value = strings.value.into_iter().map(|(key, setting)| (key, setting.value)).collect();
        Some(Located { value, location: strings.location })
    }

    /// Reads a table of strings, each with its location.
    pub(crate) fn take_string_table(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<BTreeMap<String, Located<String>>>> {
        let (value, source) = self.remove(key)?;
        let location = source.location(&value.span());
        let parsed = value.get_ref().as_table().and_then(|table| {
            let strings = table.iter().map(|(key, value)| {
                let location = source.location(&value.span());
                Some((
                    key.get_ref().to_string(),
                    Located { value: value.get_ref().as_str()?.to_owned(), location },
                ))
            });
            strings.collect()
        });
        let expected = "a table of strings";
        let mut entries = value.get_ref().as_table().into_iter().flat_map(|table| table.iter());
        if let Some((name, _)) = entries.find(|(_, entry)| entry.get_ref().as_str().is_none()) {
            errors.add(
                location,
                format!("{key}: expected {expected}; put the value of {} in quotes", name.get_ref()),
            );
            return None;
        }
        parsed
            .map(|value| Located { value, location })
            .or_else(|| report_wrong_type(key, expected, &value, location, errors))
    }

    /// Reads a table of arbitrary values as JSON.
    pub(crate) fn toml_to_json(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<serde_json::Map<String, Json>>> {
        self.take(key, "a table", errors, |value| match toml_to_json(value)? {
            Json::Object(table) => Some(table),
            Json::Null | Json::Bool(_) | Json::Number(_) | Json::String(_) | Json::Array(_) => None,
        })
    }

    pub(crate) fn take_table(
        &mut self,
        key: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<Self>> {
        let (value, source) = self.remove(key)?;
        let location = source.location(&value.span());
        let Some(entries) = value.get_ref().as_table() else {
            return report_wrong_type(key, "a table", &value, location, errors);
        };
        Some(Located { value: Self::new(source, entries.clone(), key, self.shape_of(key).keys()), location })
    }

    /// Reads a string or a nested table.
    pub(crate) fn take_string_or_table(
        &mut self,
        key: &'static str,
        name: &'static str,
        errors: &mut ConfigErrors,
    ) -> Option<Located<StringOrTable<'a>>> {
        let (value, source) = self.remove(key)?;
        let location = source.location(&value.span());
        if let Some(word) = value.get_ref().as_str() {
            return Some(Located { value: StringOrTable::Word(word.to_owned()), location });
        }
        let found = value.get_ref().type_str();
        let DeValue::Table(entries) = value.into_inner() else {
            errors.add(location, format!("{key}: expected a string or a table, found {found}"));
            return None;
        };
        Some(Located {
            value: StringOrTable::Table(Self::new(source, entries, name, self.shape_of(key).keys())),
            location,
        })
    }

    /// Ignores the file's value of a key. Returns that value if it is a string.
    pub(crate) fn discard(&mut self, key: &str) -> Option<String> {
        Some(self.entries.remove(key)?.get_ref().as_str()?.to_owned())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.entries.contains_key(key)
    }

    /// Reads the tables of `[[key]]`, each with its location.
    pub(crate) fn take_tables(
        &mut self,
        key: &'static str,
        name: &'static str,
        errors: &mut ConfigErrors,
    ) -> Vec<Located<ConfigTable<'a>>> {
        let Some((value, source)) = self.remove(key) else { return Vec::new() };
        let location = source.location(&value.span());
        let found = value.get_ref().type_str();
        let DeValue::Array(items) = value.into_inner() else {
            errors.add(location, format!("write [[{key}]], not {found}"));
            return Vec::new();
        };
        let mut tables = Vec::new();
        for item in items {
            let location = source.location(&item.span());
            let found = item.get_ref().type_str();
            if let DeValue::Table(entries) = item.into_inner() {
                tables.push(Located {
                    value: Self::new(source.clone(), entries, name, self.shape_of(key).keys()),
                    location,
                });
            } else {
                errors.add(location, format!("{key}: expected a table, found {found}"));
            }
        }
        tables
    }

    /// Removes and reports the remaining keys that `is_node_key` selects.
    pub(crate) fn reject_node_keys(&mut self, is_node_key: fn(&str) -> bool, errors: &mut ConfigErrors) {
        let misplaced: Vec<_> =
            self.entries.keys().filter(|key| is_node_key(key.get_ref())).cloned().collect();
        for key in misplaced {
            self.entries.remove(&key);
            let message = format!("{:?} is a setting of the node: {MOVE_ABOVE_ROUTES}", key.get_ref());
            errors.add(self.source.location(&key.span()), message);
        }
    }

    /// Reports the remaining keys as unknown.
    pub(crate) fn finish(self, errors: &mut ConfigErrors) {
        for key in self.entries.keys() {
            let location = self.source.location(&key.span());
            let hint = keys::hint_for_unknown(key.get_ref(), self.keys);
            errors.add(location, format!("unknown key {:?} in {}; {hint}", key.get_ref(), self.name));
        }
    }

    fn take<T>(
        &mut self,
        key: &'static str,
        expected: &str,
        errors: &mut ConfigErrors,
        read: impl Fn(&DeValue<'a>) -> Option<T>,
    ) -> Option<Located<T>> {
        let (value, source) = self.remove(key)?;
        let location = source.location(&value.span());
        read(value.get_ref())
            .map(|value| Located { value, location })
            .or_else(|| report_wrong_type(key, expected, &value, location, errors))
    }

    /// Removes a key and returns its value. The key's environment variable overrides the file.
    fn remove(&mut self, key: &'static str) -> Option<(Spanned<DeValue<'a>>, ValueOrigin)> {
        let shape = self.shape_of(key);
        let written = self.entries.remove_entry(key).map(|(_, value)| (value, self.source.clone()));
        match self.variables.and_then(|variables| variables.get(key)) {
            Some(text) => Some((Spanned::new(0..0, parse_variable(shape, text)), ValueOrigin::Variable(key))),
            None => written,
        }
    }
}

/// Converts a TOML value to JSON. Returns `None` for numbers that JSON can't represent.
fn toml_to_json(value: &DeValue<'_>) -> Option<Json> {
    Some(match value {
        DeValue::String(text) => text.as_ref().into(),
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix()).ok()?.into(),
        DeValue::Float(number) => Json::Number(Number::from_f64(number.as_str().parse().ok()?)?),
        DeValue::Boolean(value) => (*value).into(),
        DeValue::Datetime(time) => time.to_string().into(),
        DeValue::Array(values) => {
            values.iter().map(|value| toml_to_json(value.get_ref())).collect::<Option<_>>()?
        }
        DeValue::Table(table) => {
            let entries = table
                .iter()
                .map(|(key, value)| Some((key.get_ref().to_string(), toml_to_json(value.get_ref())?)));
            Json::Object(entries.collect::<Option<_>>()?)
        }
    })
}

/// Reads and parses the file that a setting names. The error is only for display.
pub(crate) fn parse_file<T, E: Into<Box<dyn Error>>>(
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, E>,
) -> Result<T, Box<dyn Error>> {
    parse(&std::fs::read(path)?).map_err(Into::into)
}

fn as_whole_number(value: &DeValue<'_>) -> Option<usize> {
    usize::from_str(value.as_integer()?.as_str()).ok()
}

fn report_wrong_type<T>(
    key: &str,
    expected: &str,
    value: &Spanned<DeValue<'_>>,
    location: Option<Location>,
    errors: &mut ConfigErrors,
) -> Option<T> {
    errors.add(location, format!("{key}: expected {expected}, found {}", value.get_ref().type_str()));
    None
}
