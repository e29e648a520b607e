//! Reads and changes the versions in a configuration's text. The rest of the file needs neither its secrets nor validity.

use super::{Package, Spec};
use crate::ChildCommand;
use std::ops::Range;
use std::path::Path;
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

    let written = package.specs.iter().map(|spec| {
        let span = arguments[spec.argument].span();
        let start = text[span.clone()].rfind(&spec.text).map(|offset| span.start + offset);
        WrittenPackage {
            route: route.get("path").and_then(string).unwrap_or_default(),
            package: package.clone(),
            spec: spec.clone(),
            is_ordinary,
            place: start.map(|start| start..start + spec.text.len()),
        }
    });
    Some(written.collect())
}

/// Gives packages of `text` exact versions, and keeps every other byte. The packages must be in the order of the text.
pub fn rewrite_versions(text: &str, versions: &[(&WrittenPackage, String)]) -> String {
    let mut text = text.to_owned();
    for (written, version) in versions.iter().rev() {
        if let Some((place, spec)) = written.place.clone().zip(written.package.pinned(&written.spec, version))
        {
            text.replace_range(place, &spec);
        }
    }
    text
}
