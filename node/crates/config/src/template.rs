//! Text with references: `${env:NAME}`, `${file:PATH}`, `${header:NAME}`, `${caller:name}`, `${claim:NAME}` and
//! `${account:token}`.

use super::paths::resolve_path;
use std::collections::BTreeMap;
use std::env::VarError;
use std::fmt;
use std::path::{Path, PathBuf};

/// Placeholder for the server's state folder.
pub const STATE_PLACEHOLDER: &str = "{state}";

/// A parsed template. Unrecognized `${...}` is left unchanged, because it may be meant for a shell.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Template(pub(super) Vec<Segment>);

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Segment {
    Text(String),
    /// A reference, with its default (after `:-`) if any.
    Reference(ValueSource, Option<String>),
}

/// Where the value of a reference comes from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ValueSource {
    Env(String),
    File(PathBuf),
    /// A request header's name, in lower case.
    Header(String),
    CallerName,
    Claim(String),
    /// Requests carry an [`AccountHolder`](super::AccountHolder) in place of the token.
    Account,
}

/// Error for a `${` that starts no valid reference. The message is shown after the setting's name.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("has a ${{ without its }}")]
    Unclosed,
    #[error(
        "has ${{...}} that is not ${{env:NAME}}, ${{file:PATH}}, ${{header:NAME}}, ${{account:token}}, ${{caller:name}} \
         or ${{claim:NAME}}"
    )]
    UnknownReference,
}

/// Error for a reference without a usable value. The message never contains a value.
#[derive(Debug, thiserror::Error)]
pub enum ExpandError {
    #[error("${{{reference}}} works only in env and headers{}", other_places(reference))]
    NeedsRequest { reference: String },
    #[error("the environment variable {0} is not set")]
    VariableUnset(String),
    #[error("the environment variable {0} is not UTF-8")]
    VariableNotUtf8(String),
    #[error("{0}: {1}")]
    FileUnreadable(PathBuf, std::io::Error),
    #[error("{0}: the file is empty")]
    FileEmpty(PathBuf),
    #[error("{0}: the file contains a NUL byte")]
    FileHasNul(PathBuf),
}

fn other_places(reference: &str) -> &'static str {
    if reference == ValueSource::CallerName.key() { ", and in a path" } else { "" }
}

impl Template {
    /// Parses a template. Relative paths start at `base`. A second `$` escapes a reference.
    pub(super) fn parse(text: &str, base: &Path) -> Self {
        let mut parts = Vec::new();
        let mut plain = String::new();
        let mut rest = text;
        while let Some((before, inside)) = rest.split_once("${") {
            plain.push_str(before);
            rest = inside;
            match inside
                .split_once('}')
                .and_then(|(inner, after)| Some((parse_reference(inner, base)?, after)))
            {
                None => plain.push_str("${"),
                Some(_) if before.ends_with('$') => plain.push('{'),
                Some((reference, after)) => {
                    parts.extend([Segment::Text(std::mem::take(&mut plain)), reference]);
                    rest = after;
                }
            }
        }
        parts.push(Segment::Text(plain + rest));
        Self(parts)
    }

    /// Parses text that no shell reads: every `${` must begin a reference.
    pub(super) fn parse_strictly(text: &str, base: &Path) -> Result<Self, SyntaxError> {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((before, inside)) = rest.split_once("${") {
            let (inner, after) = inside.split_once('}').ok_or(SyntaxError::Unclosed)?;
            let reference = match inner.split_once(':') {
                Some(("env", name)) => {
                    let (name, default) = split_default(name);
                    Segment::Reference(ValueSource::Env(name.to_owned()), default)
                }
                Some(("file", path)) => {
                    Segment::Reference(ValueSource::File(resolve_path(Some(base), path)), None)
                }
                _ => parse_reference(inner, base).ok_or(SyntaxError::UnknownReference)?,
            };
            parts.extend([Segment::Text(before.to_owned()), reference]);
            rest = after;
        }
        parts.push(Segment::Text(rest.to_owned()));
        Ok(Self(parts))
    }

    /// Returns text that [`parse`](Self::parse) reads as this template, if the notation can express it.
    pub(super) fn to_text(&self) -> Option<String> {
        let base = Path::new("");
        let mut out = String::new();
        for segment in &self.0 {
            match segment {
                Segment::Text(text) => {
                    for (index, c) in text.char_indices() {
                        let inner =
                            text[index..].strip_prefix("${").and_then(|inside| inside.split_once('}'));
                        out.extend(inner.and_then(|(inner, _)| parse_reference(inner, base)).map(|_| '$'));
                        out.push(c);
                    }
                }
                Segment::Reference(_, Some(default)) if default.contains("${") => return None,
                Segment::Reference(source, default) => {
                    let default = default.as_ref().map(|text| format!(":-{text}")).unwrap_or_default();
                    out += &format!("${{{source}{default}}}");
                }
            }
        }
        (Self::parse(&out, base) == *self).then_some(out)
    }

    /// Returns the text, with the default or else `unknown` in place of each reference.
    pub(super) fn fill(&self, unknown: &str) -> String {
        let parts = self.0.iter().map(|segment| match segment {
            Segment::Text(text) | Segment::Reference(_, Some(text)) => text.as_str(),
            Segment::Reference(_, None) => unknown,
        });
        parts.collect()
    }

    pub(super) fn sources(&self) -> impl Iterator<Item = &ValueSource> {
        self.0.iter().filter_map(|part| match part {
            Segment::Reference(source, _) => Some(source),
            Segment::Text(_) => None,
        })
    }

    /// Replaces each `${caller:name}` with `name`.
    pub(super) fn with_caller_name(mut self, name: &str) -> Self {
        for segment in &mut self.0 {
            if matches!(segment, Segment::Reference(ValueSource::CallerName, _)) {
                *segment = Segment::Text(name.to_owned());
            }
        }
        self
    }

    /// Expands a template that must not refer to a request. Errors contain no values.
    pub(super) fn expand(&self, folder: Option<&str>) -> Result<String, ExpandError> {
        match self.sources().find(|source| source.is_per_request()) {
            Some(source) => Err(ExpandError::NeedsRequest { reference: source.to_string() }),
            None => Ok(self.expand_for(folder, &BTreeMap::new())?.unwrap_or_default()),
        }
    }

    /// Expands the references to variables and files, and keeps those to a request.
    pub(super) fn expand_fixed(&self) -> Result<Self, ExpandError> {
        let segments = self.0.iter().map(|segment| match segment {
            Segment::Reference(source, _) if source.is_per_request() => Ok(segment.clone()),
            Segment::Reference(..) | Segment::Text(_) => {
                Self(vec![segment.clone()]).expand(None).map(Segment::Text)
            }
        });
        segments.collect::<Result<_, _>>().map(Self)
    }

    /// Expands the template. Returns `None` if a value without a default is missing. Inserted values are not expanded
    /// again.
    pub(super) fn expand_for(
        &self,
        folder: Option<&str>,
        request_values: &BTreeMap<String, String>,
    ) -> Result<Option<String>, ExpandError> {
        let plain = |text: &String| text.replace(STATE_PLACEHOLDER, folder.unwrap_or(STATE_PLACEHOLDER));
        let values = self.0.iter().map(|part| match part {
            Segment::Text(text) => Ok(Some(plain(text))),
            Segment::Reference(source, None) => source.read(request_values),
            Segment::Reference(source, Some(default)) if source.is_absent() => Ok(Some(plain(default))),
            Segment::Reference(source, Some(default)) => {
                Ok(source.read(request_values)?.or_else(|| Some(plain(default))))
            }
        });
        Ok(values.collect::<Result<Vec<_>, _>>()?.into_iter().collect())
    }
}

/// Omits the text, which may hold secrets.
impl fmt::Debug for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.sources()).finish()
    }
}

/// Formats the inside of `${...}`.
impl fmt::Display for ValueSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Env(name) => write!(f, "env:{name}"),
            Self::File(path) => write!(f, "file:{}", path.display()),
            Self::Header(name) => write!(f, "header:{name}"),
            Self::CallerName => f.write_str("caller:name"),
            Self::Account => f.write_str(super::ACCOUNT_KEY),
            Self::Claim(name) => write!(f, "claim:{name}"),
        }
    }
}

impl ValueSource {
    /// Returns the key of this source among a request's values. Nodes exchange these keys.
    pub(super) fn key(&self) -> String {
        if let Self::Header(name) = self { name.clone() } else { self.to_string() }
    }

    pub(super) fn is_identity(&self) -> bool {
        matches!(self, Self::CallerName | Self::Claim(_) | Self::Account)
    }

    pub(super) fn is_per_request(&self) -> bool {
        !matches!(self, Self::Env(_) | Self::File(_))
    }

    fn is_absent(&self) -> bool {
        match self {
            Self::Env(name) => std::env::var_os(name).is_none_or(|value| value.is_empty()),
            Self::File(path) => matches!(path.try_exists(), Ok(false)),
            Self::Header(_) | Self::CallerName | Self::Claim(_) | Self::Account => false,
        }
    }

    fn read(&self, request_values: &BTreeMap<String, String>) -> Result<Option<String>, ExpandError> {
        match self {
            Self::Env(name) => std::env::var(name).map(Some).map_err(|error| match error {
                VarError::NotPresent => ExpandError::VariableUnset(name.clone()),
                VarError::NotUnicode(_) => ExpandError::VariableNotUtf8(name.clone()),
            }),
            Self::File(path) => read_file(path).map(Some),
            Self::Header(_) | Self::CallerName | Self::Claim(_) | Self::Account => {
                Ok(request_values.get(&self.key()).cloned())
            }
        }
    }
}

/// Returns what a configuration must say to mean exactly `text`.
pub fn as_plain_text(text: &str) -> String {
    escape_references(text, Path::new(""), |_| true)
}

/// Escapes the references in `text` that `select` chooses, so that [`Template::parse`] reads them as plain text.
pub(super) fn escape_references(text: &str, base: &Path, mut select: impl FnMut(&Segment) -> bool) -> String {
    let mut escaped = String::new();
    let mut rest = text;
    while let Some((before, inside)) = rest.split_once("${") {
        escaped.push_str(before);
        rest = inside;
        let reference = inside.split_once('}').filter(|_| !before.ends_with('$'));
        match reference.and_then(|(inner, after)| Some((parse_reference(inner, base)?, inner, after))) {
            None => escaped.push_str("${"),
            Some((reference, ..)) if select(&reference) => escaped.push_str("$${"),
            Some((_, inner, after)) => {
                escaped += &format!("${{{inner}}}");
                rest = after;
            }
        }
    }
    escaped + rest
}

/// Reads a file, trimming the line ends that editors and secret stores add. A blank file is an error: it usually
/// results from a failed token renewal.
fn read_file(path: &Path) -> Result<String, ExpandError> {
    let text =
        ringway_text::read_text(path).map_err(|error| ExpandError::FileUnreadable(path.into(), error))?;
    match text.trim() {
        "" => Err(ExpandError::FileEmpty(path.into())),
        content if content.contains('\0') => Err(ExpandError::FileHasNul(path.into())),
        content => Ok(content.to_owned()),
    }
}

/// Parses the inside of `${...}`. Returns `None` for anything else, including shell expansions such as `${file:-a}` and
/// `${env:0:3}`.
fn parse_reference(inner: &str, base: &Path) -> Option<Segment> {
    let (inner, default) = split_default(inner);
    let (kind, name) = inner.split_once(':')?;
    let is_offset = name.split(':').next()?.bytes().all(|byte| byte.is_ascii_digit());
    if is_offset || name.starts_with(['=', '?', '+', ' ', '(', '$']) {
        return None;
    }
    let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
    let source = match kind {
        "env" if is_name => ValueSource::Env(name.to_owned()),
        "header" if is_name => ValueSource::Header(name.to_ascii_lowercase()),
        "caller" if name == "name" => ValueSource::CallerName,
        "account" if name == "token" => ValueSource::Account,
        "claim" => ValueSource::Claim(name.to_owned()),
        "file" => ValueSource::File(resolve_path(Some(base), name)),
        _ => return None,
    };
    Some(Segment::Reference(source, default))
}

pub(super) fn split_default(inner: &str) -> (&str, Option<String>) {
    inner.split_once(":-").map_or((inner, None), |(inner, default)| (inner, Some(default.to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(text: &str) -> Result<Option<String>, ExpandError> {
        let headers = [("x-token".to_owned(), "{state}${env:PATH}".to_owned())].into();
        Template::parse(text, Path::new("/absent")).expand_for(Some("/folder"), &headers)
    }

    #[test]
    fn shell_variable_syntax_is_not_expanded() {
        let texts = "${HOME}|$${A}|${A:-${B}}|${|${env:A|${env}|${env:}|${env:-a}|${file:=a}|${file:?a}|${file:+a}|\
                     ${file:2}|${header:0:3}|${file: -4}|${file:$n}|${file%.txt}";
        for text in texts.split('|') {
            assert_eq!(expand(text).expect(text).as_deref(), Some(text));
        }
    }

    #[test]
    fn file_may_be_in_the_home() {
        let file = ValueSource::File(std::env::home_dir().expect("a home").join("key"));
        let (text, base) = ("${file:~/key}", Path::new("/absent"));
        for template in [Template::parse(text, base), Template::parse_strictly(text, base).expect(text)] {
            assert_eq!(Vec::from_iter(template.sources()), [&file]);
        }
    }

    #[test]
    fn references_are_expanded_once() {
        let path = std::env::var("PATH").expect("tests have a PATH");
        for (text, expected) in [
            ("${A:-${env:PATH}}", Some(&*format!("${{A:-{path}}}"))),
            ("$${env:PATH}", Some("${env:PATH}")),
            ("${env:RINGWAY_UNSET:-a}${file:key:-b}${header:other:-c}", Some("abc")),
            ("{state} ${header:X-Token}", Some("/folder {state}${env:PATH}")),
            ("Bearer ${header:other}", None),
        ] {
            assert_eq!(expand(text).expect(text).as_deref(), expected);
        }
        assert!(
            expand("${header:other}${file:key}").expect_err("no file").to_string().contains("/absent/key")
        );
    }
}
