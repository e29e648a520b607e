//! Converts the `mcpServers` file of an MCP client into a configuration. Runs nothing, and reads neither the variables
//! nor the files that the servers refer to.

mod restrictions;
mod secrets;
mod server;
#[cfg(test)]
mod tests;
mod toml_text;
mod values;

use crate::merge::MEMBERS_MAX;
use jsonc_parser::ParseOptions;
use proto::id::RouteId;
use restrictions::{check_enabled, unconverted_keys};
use ringway_runtime::{decode_text, escape_unprintable};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use values::{Converter, Inputs};

const PREAMBLE: &str = "# Written by `ringway import`. All clients of a route share its server's files and tokens:\n\
                        # set `auth` before other people can reach this node.\n\
                        # Any copied value may be a secret, also where no comment says so.\n";

/// Where clients list their servers, as JSON pointers. opencode's list is `/mcp` itself.
const SERVER_LISTS: [&str; 4] = ["/mcpServers", "/servers", "/mcp/servers", "/context_servers"];

/// A configuration converted from a client's file.
#[derive(Debug)]
pub struct Imported {
    pub toml: String,
    /// Servers that were left out, and restrictions that were not converted. `toml` has them as comments.
    pub warnings: Vec<String>,
}

/// Converts the content of the file at the absolute `path`. With `merged_path`, adds a route that merges the others.
///
/// # Errors
/// If the file is not JSON, or has no server that can be converted.
pub fn import(path: &Path, bytes: &[u8], merged_path: Option<&str>) -> Result<Imported, String> {
    // Extended escapes would silently drop the backslashes of unescaped paths.
    let options = ParseOptions { allow_extended_string_escapes: false, ..ParseOptions::default() };
    let file: Value = jsonc_parser::parse_to_serde_value(decode_text(bytes)?, &options)
        .map_err(|error| format!("invalid JSON: {error}"))?;
    let folder = path.parent().unwrap_or(path);
    // Claude Code keeps the settings of each project in the user's file.
    let projects = file["projects"].as_object().into_iter().flatten();
    let projects = projects.map(|(path, scope)| (Path::new(path), scope));
    let scopes: Vec<_> = [(folder, &file)].into_iter().chain(projects).collect();

    let mut routes = String::new();
    let mut warnings = Vec::new();
    let mut ids = BTreeSet::from_iter(merged_path.map(RouteId::from_path));
    let mut paths = Vec::new();
    let mut names = BTreeSet::new();
    let mut inputs = Inputs::default();
    for &(folder, scope) in &scopes {
        for (name, entry, is_opencode) in servers(scope) {
            let mut converter = Converter::new(folder, is_opencode, &mut inputs);
            match check_enabled(scope, name).and_then(|()| server::convert(entry, &mut converter)) {
                Ok(settings) => {
                    names.insert(name.to_ascii_lowercase());
                    let path = claim_path(name, &mut ids);
                    paths.push((path.clone(), converter.logs_users_in));
                    let notes: String = converter.into_notes().iter().map(|note| comment(note)).collect();
                    routes += &format!("\n{}{notes}[[route]]\npath = \"{path}\"\n{settings}", comment(name));
                }
                Err(reason) => warnings.push(format!("left out {name:?}: {reason}")),
            }
        }
    }
    if let Some(merged_path) = merged_path.filter(|_| !paths.is_empty()) {
        routes += &merged_route(merged_path, &paths, &mut warnings)?;
    }
    match (routes.is_empty(), warnings.is_empty()) {
        (true, true) => Err("found no servers under mcpServers, servers, mcp or context_servers".to_owned()),
        (true, false) => Err(format!("no server can be converted: {}", warnings.join("; "))),
        (false, _) => {
            for &(folder, scope) in &scopes {
                for key in unconverted_keys(scope, &names) {
                    warnings.push(format!(
                        "{key:?} (in {}) is not converted: if it restricts servers or tools, remove routes or add deny rules",
                        escape_unprintable(&folder.to_string_lossy())
                    ));
                }
            }
            let comments: String =
                warnings.iter().map(|warning| comment(&format!("Warning: {warning}"))).collect();
            Ok(Imported { toml: format!("{PREAMBLE}{comments}{routes}"), warnings })
        }
    }
}

/// Writes a route at `path` that merges `routes`: their paths, and whether their servers log users in.
fn merged_route(path: &str, routes: &[(String, bool)], warnings: &mut Vec<String>) -> Result<String, String> {
    let mut members = String::new();
    for (member, logs_users_in) in routes {
        if *logs_users_in {
            warnings.push(format!("{member} is not merged, because its server logs users in"));
        } else {
            members += &format!("  {{ route = \"{member}\" }},\n");
        }
    }
    if !(1..=MEMBERS_MAX).contains(&members.lines().count()) {
        return Err(format!("--merge needs 1 to {MEMBERS_MAX} servers that don't log users in"));
    }
    // Validate the paths without the servers, whose references must not be read.
    let header = |path: &str| format!("\n[[route]]\npath = {}\n", toml::Value::from(path));
    let paths = routes.iter().map(|(path, _)| path.as_str()).chain([path]);
    let outline: String = paths.map(|path| header(path) + "upstream = 'http://localhost'").collect();
    crate::load(Some((Path::new(""), &outline)), Default::default())
        .map_err(|errors| format!("--merge: {}", errors.0[0].message))?;
    Ok(format!("{}merge = [\n{members}]\n", header(path)))
}

/// Returns each server's name and entry, and whether the entry is in opencode's syntax.
fn servers(scope: &Value) -> impl Iterator<Item = (&String, &Value, bool)> {
    let entries =
        |pointer: &'static str| scope.pointer(pointer).and_then(Value::as_object).into_iter().flatten();
    let opencode = entries("/mcp").filter(|(name, entry)| *name != "servers" && entry.is_object());
    let others = SERVER_LISTS.into_iter().flat_map(entries).map(|(name, entry)| (name, entry, false));
    others.chain(opencode.map(|(name, entry)| (name, entry, true)))
}

/// Derives an unused path from a server's name, and marks it as used.
fn claim_path(name: &str, used: &mut BTreeSet<RouteId>) -> String {
    let words = name.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| !word.is_empty());
    let stem = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    let stem = if stem.is_empty() { "server" } else { &stem[..stem.len().min(64)] };
    let mut paths =
        [format!("/{stem}")].into_iter().chain((2u64..).map(|number| format!("/{stem}-{number}")));
    paths.find(|path| used.insert(RouteId::from_path(path))).expect("some id is unused")
}

fn comment(text: &str) -> String {
    format!("# {}\n", escape_unprintable(text))
}
