//! Converts the servers in an MCP client's file into a configuration. Runs nothing, and copies nothing from the
//! variables or files that the servers refer to.

mod browsers;
mod codex;
mod command;
mod entry;
mod error;
mod existing;
mod formats;
mod grants;
mod home;
mod known_servers;
mod node_settings;
mod own_files;
mod project;
mod restrictions;
mod secrets;
mod server;
#[cfg(test)]
mod tests;
mod toml_text;
mod values;
mod windows;

use crate::merge::MEMBERS_MAX;
pub use error::ImportError;
pub use node_settings::NodeSettings;
use proto::id::RouteId;
use restrictions::{check_enabled, unconverted_keys};
use ringway_text::{decode_text, escape_unprintable};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use values::{Converter, Dialect, Inputs};

const TITLE: &str =
    "# Written by `ringway import`. Any copied value may be a secret, also where no comment says so.\n";

const PRIVATE_HOME: &str = "a command's home folder starts empty, so your settings there no longer apply, such as a \
                            server's own restrictions or its logins: name such files in \
                            the route's `home_files`";

/// Where clients list their servers, as JSON pointers. opencode's list is `/mcp` itself.
const SERVER_LISTS: [&str; 4] = ["/mcpServers", "/servers", "/mcp/servers", "/context_servers"];

/// A configuration converted from a client's file.
#[derive(Debug)]
pub struct Imported {
    pub toml: String,
    /// `toml` without the settings of the node, to append to an existing configuration.
    pub routes_toml: String,
    /// Servers that were left out, and settings that need a review. `toml` has them as comments.
    pub warnings: Vec<String>,
    /// What changes for all commands. `toml` has these as comments too.
    pub notices: BTreeSet<&'static str>,
    servers: Vec<ServerRoute>,
    merged_path: Option<String>,
}

/// The route of one converted server.
#[derive(Debug)]
struct ServerRoute {
    path: String,
    toml: String,
    logs_users_in: bool,
}

/// Converts the content of the file at the absolute `path`. With `merged_path`, adds a route that merges the others.
///
/// # Errors
/// If the file is neither JSON nor TOML, or has no server that can be converted.
pub fn import(path: &Path, bytes: &[u8], merged_path: Option<&str>) -> Result<Imported, ImportError> {
    let (file, dialect) = formats::parse(&decode_text(bytes)?)?;
    let folder = path.parent().unwrap_or(path);
    // Claude Code keeps the settings of each project in the user's file.
    let projects = file["projects"].as_object().into_iter().flatten();
    let projects = projects.map(|(path, scope)| (Path::new(path), scope));
    let scopes: Vec<_> = [(folder, &file)].into_iter().chain(projects).collect();

    let mut warnings = Vec::new();
    let mut ids = BTreeSet::from_iter(merged_path.map(RouteId::from_path));
    let mut converted = Vec::new();
    let mut names = BTreeSet::new();
    let mut inputs = Inputs::default();
    let mut notices = BTreeSet::new();
    for (index, &(folder, scope)) in scopes.iter().enumerate() {
        // Claude Code's files name the project's own folder, which may be hidden.
        let workspace =
            if index > 0 || path.ends_with(".mcp.json") { folder } else { values::workspace_of(folder) };
        for (name, entry, dialect) in servers(scope, dialect) {
            let mut converter = Converter::new(folder, workspace, dialect, &mut inputs);
            converter.is_project = index > 0 || !is_user_file(path);
            match check_enabled(scope, name).and_then(|()| server::convert(name, entry, &mut converter)) {
                Ok(settings) => {
                    names.insert(name.to_ascii_lowercase());
                    let path = allocate_route_path(name, &mut ids);
                    let logs_users_in = converter.logs_users_in;
                    notices.append(&mut converter.notices);
                    warnings.extend(converter.warnings.iter().map(|warning| format!("{name:?}: {warning}")));
                    let notes: String = converter.into_notes().iter().map(|note| comment(note)).collect();
                    let toml = format!("\n{}{notes}[[route]]\npath = \"{path}\"\n{settings}", comment(name));
                    converted.push(ServerRoute { path, toml, logs_users_in });
                }
                Err(reason) => warnings.push(format!("left out {name:?}: {reason}")),
            }
        }
    }
    let mut routes: String = converted.iter().map(|route| route.toml.as_str()).collect();
    if let Some(merged_path) = merged_path.filter(|_| !converted.is_empty()) {
        routes += &merged_route(merged_path, &converted, &mut warnings)?;
    }
    if routes.is_empty() {
        return Err(if warnings.is_empty() {
            ImportError::NoServers
        } else {
            ImportError::AllSkipped { warnings }
        });
    }

    for &(folder, scope) in &scopes {
        for key in unconverted_keys(scope, &names) {
            let folder = folder.to_string_lossy();
            warnings.push(format!(
                "{key:?} (in {}) is not converted: if it restricts servers or tools, remove routes \
                 or add deny rules",
                escape_unprintable(&folder)
            ));
        }
    }

    let comments: String = warnings
        .iter()
        .map(String::as_str)
        .chain(notices.iter().copied())
        .map(|warning| comment(&format!("Warning: {warning}")))
        .collect();
    Ok(Imported {
        toml: format!("{TITLE}{}\n{comments}{routes}", NodeSettings::default().advice()),
        routes_toml: format!("\n{TITLE}{comments}{routes}"),
        warnings,
        notices,
        servers: converted,
        merged_path: merged_path.map(str::to_owned),
    })
}

/// Returns whether a file holds a user's settings for all projects.
fn is_user_file(path: &Path) -> bool {
    let known = [
        "claude_desktop_config.json",
        ".claude.json",
        "windsurf/mcp_config.json",
        "User/mcp.json",
        "User/settings.json",
        "zed/settings.json",
        ".config/opencode/opencode.json",
        "cline_mcp_settings.json",
    ];
    let folder = path.parent().unwrap_or(path);
    let workspace = values::workspace_of(folder);
    known.iter().any(|end| path.ends_with(end))
        || (workspace != folder
            && !path.ends_with(".mcp.json")
            && std::env::home_dir().is_some_and(|home| home == workspace))
}

/// Writes a route at `path` that merges `routes`.
fn merged_route(
    path: &str,
    routes: &[ServerRoute],
    warnings: &mut Vec<String>,
) -> Result<String, ImportError> {
    let mut members = String::new();
    for ServerRoute { path: member, logs_users_in, .. } in routes {
        if *logs_users_in {
            warnings.push(format!("{member} is not merged, because its server logs users in"));
        } else {
            members += &format!("  {{ route = \"{member}\" }},\n");
        }
    }
    if !(1..=MEMBERS_MAX).contains(&members.lines().count()) {
        return Err(ImportError::MemberCount);
    }

    // Validate the paths with placeholder upstreams, since loading the real servers would read their references.
    let header = |path: &str| format!("\n[[route]]\npath = {}\n", toml::Value::from(path));
    let paths = routes.iter().map(|route| route.path.as_str()).chain([path]);
    let outline: String = paths.map(|path| header(path) + "upstream = 'http://localhost'").collect();
    crate::load(Some((Path::new(""), &outline)), Default::default())
        .map_err(|errors| ImportError::MergedPath { errors })?;
    Ok(format!("{}merge = [\n{members}]\n", header(path)))
}

/// Returns each server's name, entry and dialect.
fn servers(scope: &Value, dialect: Dialect) -> impl Iterator<Item = (&String, &Value, Dialect)> {
    let entries =
        |pointer: &'static str| scope.pointer(pointer).and_then(Value::as_object).into_iter().flatten();
    let opencode = entries("/mcp").filter(|(name, entry)| *name != "servers" && entry.is_object());
    let others = SERVER_LISTS.into_iter().flat_map(entries).map(move |(name, entry)| (name, entry, dialect));
    others.chain(opencode.map(|(name, entry)| (name, entry, Dialect::Opencode)))
}

/// Derives an unused path from a server's name, and marks it as used.
fn allocate_route_path(name: &str, used: &mut BTreeSet<RouteId>) -> String {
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
