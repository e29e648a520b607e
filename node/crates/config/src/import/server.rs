//! Converts one server's entry into the settings of a route.

use super::command::Command;
use super::entry::Entry;
use super::error::SkipReason;
use super::toml_text::{format_value, toml_line};
use super::values::{Converter, Dialect};
use super::{browsers, codex, grants, home, known_servers, project, windows};
use crate::UpstreamUrl;
use crate::server_settings::is_reserved_header;
use crate::template::{Segment, Template};
use hyper::header::{HeaderName, HeaderValue};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Returns the route's settings as lines of TOML, or the reason to leave the server out.
pub(super) fn convert(
    name: &str,
    entry: &Value,
    converter: &mut Converter<'_>,
) -> Result<String, SkipReason> {
    let mut entry = Entry(entry.as_object().ok_or(SkipReason::EntryNotObject)?.clone());
    entry.0.retain(|_, value| !value.is_null());
    // Zed's older form is `command: { path, args, env }`.
    if let Some(Value::Object(fields)) = entry.0.get("command").cloned() {
        entry.0.remove("command");
        for (key, value) in fields.into_iter().filter(|(_, value)| !value.is_null()) {
            entry.0.entry(if key == "path" { "command" } else { key.as_str() }).or_insert(value);
        }
    }
    if entry.0.remove("disabled").is_some_and(|value| value != false)
        || ["enabled", "isActive"].iter().any(|key| entry.0.remove(*key).is_some_and(|value| value != true))
    {
        return Err(SkipReason::Disabled);
    }
    if entry.0.remove("sandboxEnabled").is_some_and(|value| value != false) {
        return Err(SkipReason::Sandboxed);
    }

    let is_codex = converter.dialect == Dialect::Codex;
    let timeouts = if is_codex { codex::normalize(&mut entry, converter)? } else { String::new() };
    let kind = entry.string(&["type", "transport", "transportType"])?;
    let kind = kind.map(|kind| kind.to_ascii_lowercase().replace(['-', '_'], ""));
    let has_url = ["httpUrl", "url", "serverUrl"].iter().any(|key| entry.0.contains_key(*key));
    let settings = match kind.as_deref() {
        None if !has_url => command(&mut entry, converter)?,
        Some("stdio" | "local") => command(&mut entry, converter)?,
        None | Some("remote") => upstream(name, &mut entry, is_codex.then_some(false), converter)?,
        Some("http" | "streamablehttp") => upstream(name, &mut entry, Some(false), converter)?,
        Some("sse") => upstream(name, &mut entry, Some(true), converter)?,
        Some(other) => return Err(SkipReason::Transport(other.to_owned())),
    };
    let rules = tool_rules(&mut entry)?;
    if entry.0.remove("oauth").is_some_and(|oauth| oauth != false && oauth["enabled"] != false) {
        converter.logs_users_in = true;
        converter.note("This server logs users in: keep the oauth settings in the client.");
    }
    if !entry.0.is_empty() {
        let keys: Vec<_> = entry.0.keys().map(String::as_str).collect();
        converter.note(format!("Not converted: {}.", keys.join(", ")));
    }
    Ok(settings + &timeouts + &rules)
}

/// Takes the program and its arguments.
fn command_words(entry: &mut Entry, converter: &mut Converter<'_>) -> Result<Vec<String>, SkipReason> {
    let mut words =
        entry.list(&["command"])?.filter(|words| !words.is_empty()).ok_or(SkipReason::NoCommand)?;
    words.extend(entry.list(&["args"])?.unwrap_or_default());
    // Cursor accepts a whole command line.
    if let [line] = &words[..]
        && line.split_once(char::is_whitespace).is_some_and(|(program, _)| !program.contains(['/', '$']))
        && !line.contains(['"', '\'', '\\'])
    {
        converter.note("The command was split at its spaces.");
        words = line.split_whitespace().map(str::to_owned).collect();
    }

    if words.first().is_none_or(String::is_empty) {
        return Err(SkipReason::NoCommand);
    }
    let words = windows::command(&words, converter)?;
    if words.iter().any(|word| word.split('@').next() == Some("mcp-remote")) {
        converter.note("mcp-remote only relays: its URL could be this route's upstream.");
    }
    Ok(words)
}

fn command(entry: &mut Entry, converter: &mut Converter<'_>) -> Result<String, SkipReason> {
    let mut command = read_command(entry, converter)?;
    let state = known_servers::give_state(&mut command, &mut converter.warnings);
    if command.cwd.is_none() {
        choose_cwd(&mut command, state.is_some(), converter)?;
    }
    let home = home::give_home(&mut command, &mut converter.warnings);

    if command.cwd.is_some() {
        converter.warnings.insert("all callers share its cwd, which must exist on every host".to_owned());
    }
    if command.runs_elsewhere() {
        let program = command.program_name();
        converter.warnings.insert(format!(
            "Ringway can't keep callers apart behind {program}: they share all volumes and remote files"
        ));
    }

    converter.notices.extend((!home.is_empty()).then_some(super::PRIVATE_HOME));
    let grants = grants::write(&command, &home, &mut converter.warnings);
    Ok(command.into_toml() + &home + &grants + &state.unwrap_or_default())
}

/// Starts the command in its project's folder only if the command depends on that.
fn choose_cwd(
    command: &mut Command,
    has_state: bool,
    converter: &mut Converter<'_>,
) -> Result<(), SkipReason> {
    let is_needed = if has_state && browsers::is_browser(command) {
        // In the project's folder, all callers would share their screenshots.
        let folder = converter.convert_path("")?;
        command.replace_values(|value| project::is_relative_path(value).then(|| format!("{folder}{value}")));
        converter.is_project && project::runs_project_code(command)
    } else if converter.is_project {
        let folder = Path::new(converter.workspace);
        project::is_needed(command, folder) || (!has_state && project::has_package(command, folder))
    } else {
        command.words.iter().any(|word| word.starts_with("./") || word.starts_with("../"))
    };

    if is_needed {
        command.cwd = Some(converter.convert_path("")?);
    } else if converter.is_project && !has_state {
        converter.note("If this server works on the project that it is started in, set cwd.");
    }
    Ok(())
}

fn read_command(entry: &mut Entry, converter: &mut Converter<'_>) -> Result<Command, SkipReason> {
    let words = command_words(entry, converter)?;
    let variables = windows::variables(entry.pairs(&["env", "environment"])?, converter)?;
    let is_codex = converter.dialect == Dialect::Codex;
    let passed_env = if is_codex { codex::forwarded_variables(entry, &variables)? } else { Vec::new() };
    let mut env = BTreeMap::new();
    for (name, value) in &variables {
        env.insert(name.clone(), converter.convert_named(name, value)?.1);
    }

    let mut read_path = |key, path: String| {
        let path = windows::value(key, &path, converter)?;
        converter.convert_path(&path)
    };
    let cwd = entry.string(&["cwd"])?.map(|cwd| read_path("cwd", cwd)).transpose()?;
    let env_file = entry.string(&["envFile"])?.filter(|path| !path.is_empty());
    let env_file = env_file.map(|path| read_path("envFile", path)).transpose()?;

    // Keep references to the entry's own `env` as text: a shell or mcp-remote expands them, and the node lacks these
    // variables.
    converter.keep_references_literal(
        variables.into_iter().filter(|(_, value)| !value.contains('$')).map(|(name, _)| name),
    );
    let mut converted = Vec::new();
    let mut flag = "";
    for (index, word) in words.iter().enumerate() {
        let is_flag = word.starts_with('-');
        let name = if is_flag { "" } else { flag };
        converted.push(converter.convert(&format!("Argument {index}"), name, word)?.1);
        flag = if is_flag && !word.contains('=') { word.as_str() } else { "" };
    }
    Ok(Command { words: converted, env, passed_env, env_file, cwd, copies: BTreeSet::new() })
}

/// `is_sse` is `None` if the entry does not name its transport.
fn upstream(
    name: &str,
    entry: &mut Entry,
    is_sse: Option<bool>,
    converter: &mut Converter<'_>,
) -> Result<String, SkipReason> {
    let is_sse = is_sse.or(entry.0.contains_key("httpUrl").then_some(false));
    let url = entry.string(&["httpUrl", "url", "serverUrl"])?.ok_or(SkipReason::NoUrl)?;
    let url = match url.trim().strip_prefix("unix://") {
        Some(socket) => format!("unix:{}", socket.replacen('#', ":", 1)),
        None => url.trim().to_owned(),
    };
    let url = add_root_path(&url, converter);
    let (template, url) = converter.convert("The URL", "", &url)?;
    check_url(&template)?;
    let looks_like_sse =
        url.split('?').next().is_some_and(|path| path.trim_end_matches('/').ends_with("/sse"));
    if is_sse.is_none() && looks_like_sse {
        converter.note("The transport is a guess, because the URL ends in /sse.");
    }

    let mut headers = convert_headers(entry.pairs(&["headers"])?, converter)?;
    if converter.dialect == Dialect::Codex {
        converter.dialect = Dialect::Common;
        for (name, value) in convert_headers(codex::credential_headers(entry)?, converter)? {
            headers.retain(|other, _| !other.eq_ignore_ascii_case(&name));
            headers.insert(name, value);
        }
        converter.dialect = Dialect::Codex;
    }

    let helper = headers_helper(entry, name, &url, converter)?;
    Ok(toml_line("upstream", Some(url))
        + &toml_line("transport", is_sse.unwrap_or(looks_like_sse).then_some("sse"))
        + &toml_line("headers", Some(headers).filter(|headers| !headers.is_empty()))
        + &helper)
}

fn convert_headers(
    pairs: Vec<(String, String)>,
    converter: &mut Converter<'_>,
) -> Result<toml::Table, SkipReason> {
    let mut headers = toml::Table::new();
    for (name, value) in pairs {
        let parsed: HeaderName = name.parse().map_err(|_| SkipReason::HeaderName(name.clone()))?;
        if is_reserved_header(&parsed) {
            converter.note(format!("Ringway itself sets the header {name}."));
            continue;
        }
        let (template, text) = converter.convert_named(&name, &value)?;
        if Template::parse_strictly(&text, Path::new("")) != Ok(template)
            || HeaderValue::from_bytes(text.as_bytes()).is_err()
        {
            return Err(SkipReason::HeaderValue(name));
        }
        headers.insert(name, text.into());
    }
    Ok(headers)
}

/// Converts a command that prints headers. The shell expands all variables, so that no value is read as code.
fn headers_helper(
    entry: &mut Entry,
    name: &str,
    url: &str,
    converter: &mut Converter<'_>,
) -> Result<String, SkipReason> {
    let is_codex = converter.dialect == Dialect::Codex;
    let key = if is_codex { "http_headers_helper" } else { "headersHelper" };
    let Some(script) = entry.string(&[key])?.filter(|script| !script.trim().is_empty()) else {
        return Ok(String::new());
    };
    converter
        .warnings
        .insert(format!("the node will run the command of {key} in a shell: review headers_command"));
    let literal = |text: &str| {
        Template(vec![Segment::Text(text.to_owned())]).to_text().ok_or(SkipReason::HeadersHelper)
    };

    let mut env = toml::Table::new();
    env.insert("CLAUDE_CODE_MCP_SERVER_NAME".to_owned(), literal(name)?.into());
    env.insert("CLAUDE_CODE_MCP_SERVER_URL".to_owned(), url.into());
    for variable in ["CLAUDE_PLUGIN_ROOT", "CLAUDE_PROJECT_DIR"] {
        if script.contains(variable) {
            env.insert(variable.to_owned(), converter.convert_path(&format!("${{{variable}}}"))?.into());
        }
    }

    let cwd =
        (converter.is_project || script.contains("./")).then(|| converter.convert_path("")).transpose()?;
    Ok(toml_line("headers_command", Some(vec!["sh", "-c", &literal(&script)?]))
        + &toml_line("env", (!is_codex).then_some(env))
        + &toml_line("cwd", cwd))
}

/// Gives a URL without a path the path `/`, which clients request. A node would request the route's path.
fn add_root_path(url: &str, converter: &mut Converter<'_>) -> String {
    let (base, query) = url.split_at(url.find('?').unwrap_or(url.len()));
    let (rest, root) = match base.strip_prefix("unix:") {
        Some(socket) => (socket, ":/"),
        None => (base.split_once("://").map_or(base, |(_, rest)| rest), "/"),
    };
    if rest.contains(root) {
        return url.to_owned();
    }

    let is_port =
        rest.rsplit_once('{').is_some_and(|(before, _)| before.trim_end_matches('$').ends_with(':'));
    let ends_in_variable = base.ends_with('}') || (base.starts_with('$') && !base.contains('{'));
    if ends_in_variable && !is_port {
        converter.note(
            "If the variable gives the URL no path, end it with /, or the server gets the route's path.",
        );
        return url.to_owned();
    }
    format!("{base}{root}{query}")
}

/// Validates a URL, with `1` in place of each unknown value.
fn check_url(url: &Template) -> Result<(), SkipReason> {
    if matches!(&url.0[..], [Segment::Text(start), Segment::Reference(_, None), ..] if start.is_empty()) {
        return Ok(()); // the scheme is unknown
    }
    UpstreamUrl::parse(&url.fill("1"))?;
    Ok(())
}

fn tool_rules(entry: &mut Entry) -> Result<String, SkipReason> {
    let mut denied = Vec::new();
    for key in ["excludeTools", "disabledTools", "disabled_tools", "blockedTools"] {
        denied.extend(entry.list(&[key])?.unwrap_or_default());
    }
    let allowed = entry.list(&["includeTools", "enabledTools", "tools"])?.unwrap_or_else(|| vec!["*".into()]);
    if let Some(key) = entry.0.keys().find(|key| is_tool_filter(key)) {
        return Err(SkipReason::ToolFilter(key.clone()));
    }
    if denied.is_empty() && allowed == ["*"] {
        return Ok(String::new());
    }
    let rule = |names: Vec<String>, rest: &str| {
        (!names.is_empty()).then(|| format!("{{ name = {}{rest} }}", format_value(&names.into())))
    };
    let rules: Vec<_> = [rule(denied, ", deny = true"), rule(allowed, "")].into_iter().flatten().collect();
    Ok(format!("tools = [{}]\n", rules.join(", ")))
}

fn is_tool_filter(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    let words = ["allowed", "block", "deni", "deny", "disable", "enable", "exclude", "filter", "include"];
    key == "tools" || (key.contains("tool") && words.iter().any(|word| key.contains(word)))
}
