//! Reads and changes the versions and dates in a configuration's text. The rest of the file needs neither its secrets nor validity.

use super::{Manager, Package, Spec};
use crate::ChildCommand;
use std::ops::Range;
use std::path::Path;
use std::time::SystemTime;
use toml::de::{DeTable, DeValue};

/// One package of a route's command.
#[derive(derive_more::Debug)]
#[debug("WrittenPackage")]
pub struct WrittenPackage {
    pub route: String,
    pub package: Package,
    pub spec: Spec,
    /// Whether a lookup would run only the user's own `npm` or `uv`, with only the user's own settings.
    pub is_ordinary: bool,
    /// Where the text has the spec. `None` if a reference supplies it.
    pub place: Option<Range<usize>>,
    /// `None` if the operator has limited the dates in another form than Ringway's.
    date_place: Option<DatePlace>,
}

#[derive(Clone)]
enum DatePlace {
    /// The option that Ringway has written.
    Written(Range<usize>),
    /// Where the launcher's first option begins.
    Vacant(usize),
}

pub struct Pin {
    pub version: String,
    /// Dependencies that were published later are not installed.
    pub date: Option<SystemTime>,
}

impl Manager {
    fn date_flag(self) -> &'static str {
        match self {
            Self::Npm => "--before",
            Self::Uv => "--exclude-newer",
        }
    }

    fn date_option(self, date: SystemTime) -> String {
        format!("{}={}", self.date_flag(), humantime::format_rfc3339_seconds(date))
    }
}

impl WrittenPackage {
    pub fn takes_date(&self) -> bool {
        self.date_place.is_some()
    }

    pub fn lacks_date(&self) -> bool {
        matches!(self.date_place, Some(DatePlace::Vacant(_)))
    }

    /// Returns the package with `date` in place of the one that Ringway has written.
    pub fn as_of(&self, date: Option<SystemTime>) -> Package {
        let mut package = self.package.clone();
        if self.takes_date() {
            package.options.retain(|option| !is_own_date(option));
            package.options.extend(date.map(|date| package.manager.date_option(date)));
        }
        package
    }
}

fn is_own_date(word: &str) -> bool {
    word.split_once('=').is_some_and(|(flag, date)| {
        [Manager::Npm, Manager::Uv].map(Manager::date_flag).contains(&flag)
            && humantime::parse_rfc3339(date).is_ok()
    })
}

/// Returns the words of an [account's server](crate::AccountScope::server) that an update leaves the same.
pub(crate) fn without_dates(server: &str) -> Option<Vec<String>> {
    let mut words: Vec<String> = serde_json::from_str(server).ok()?;
    words.retain(|word| !is_own_date(word));
    Some(words)
}

/// Returns the packages in the order of the text. Relative paths start at `base`.
pub fn written_packages(text: &str, base: &Path) -> Result<Vec<WrittenPackage>, toml::de::Error> {
    let file = DeTable::parse(text)?;
    let routes = file.get_ref().get("route").and_then(|routes| routes.get_ref().as_array());
    let routes = routes.into_iter().flatten().filter_map(|route| packages_of(route.get_ref(), text, base));
    Ok(routes.flatten().collect())
}

fn packages_of(route: &DeValue<'_>, text: &str, base: &Path) -> Option<Vec<WrittenPackage>> {
    let string = |value: &toml::Spanned<DeValue<'_>>| value.get_ref().as_str().map(str::to_owned);
    let (program, arguments) = route.get("command")?.get_ref().as_array()?.split_first()?;
    let env = route.get("env").and_then(|env| env.get_ref().as_table()).into_iter().flatten();
    let command = ChildCommand {
        program: string(program)?,
        arguments: arguments.iter().map(string).collect::<Option<_>>()?,
        env: env.filter_map(|(name, value)| Some((name.get_ref().to_string(), string(value)?))).collect(),
        env_file: route.get("env_file").and_then(string),
        cwd: route.get("cwd").and_then(string),
        base: base.to_owned(),
        ..ChildCommand::default()
    };
    let package = command.find_package().ok()??;
    let is_ordinary = !command.program.contains(['/', '$'])
        && !command.operator_variables().contains_key("PATH")
        && package.variables.is_empty()
        && package.project_settings().is_none()
        && package.options.iter().all(|option| !option.contains('/'));

    let has_limit = package.options.iter().any(|option| option.starts_with(package.manager.date_flag()))
        || package
            .variables
            .keys()
            .any(|name| name == "UV_EXCLUDE_NEWER" || name.eq_ignore_ascii_case("npm_config_before"));
    let first_option = if command.program.ends_with("uv") { 2 } else { 0 };
    let date_place =
        match command.arguments[..package.arguments_start].iter().position(|word| is_own_date(word)) {
            Some(index) => Some(DatePlace::Written(arguments[index].span())),
            None if has_limit || command.program.ends_with('}') => None,
            None => Some(DatePlace::Vacant(arguments[first_option].span().start)),
        };

    let written = package.specs.iter().map(|spec| {
        let span = arguments[spec.argument].span();
        let start = text[span.clone()].rfind(&spec.text).map(|offset| span.start + offset);
        WrittenPackage {
            route: route.get("path").and_then(string).unwrap_or_default(),
            package: package.clone(),
            spec: spec.clone(),
            is_ordinary,
            date_place: date_place.clone(),
            place: start.map(|start| start..start + spec.text.len()),
        }
    });
    Some(written.collect())
}

/// Gives packages of `text` exact versions and dates, and keeps every other byte.
pub fn rewrite_versions(text: &str, pins: &[(&WrittenPackage, Pin)]) -> String {
    let mut edits = Vec::new();
    for (written, Pin { version, date }) in pins {
        edits.extend(written.place.clone().zip(written.package.pinned(&written.spec, version)));
        let option = date.map(|date| written.package.manager.date_option(date)).map(toml::Value::from);
        edits.extend(written.date_place.clone().zip(option).map(|(place, option)| match place {
            DatePlace::Written(range) => (range, option.to_string()),
            DatePlace::Vacant(start) => (start..start, format!("{option}, ")),
        }));
    }
    edits.sort_by_key(|(range, _)| range.start);
    edits.dedup_by_key(|(range, _)| range.start); // the packages of one command share a date

    let mut text = text.to_owned();
    for (range, replacement) in edits.into_iter().rev() {
        text.replace_range(range, &replacement);
    }
    text
}
