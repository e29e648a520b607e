//! Recognizes the format of a client's file by its content, and parses it.

use super::SERVER_LISTS;
use super::error::ImportError;
use super::values::Dialect;
use jsonc_parser::ParseOptions;
use serde_json::Value;

/// Parses a client's file. Codex's servers, and a plugin's servers at the top level, are moved under `mcpServers`.
pub(super) fn parse(text: &str) -> Result<(Value, Dialect), ImportError> {
    // Editors end a comment at a lone CR, and the parsers do not.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let json_error = match parse_json(&text) {
        Ok(file) => return Ok((file, Dialect::Common)),
        Err(error) => error,
    };

    // The first line with the syntax of some format decides.
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
        let (key, rest) = line.split_at(line.find([':', '=']).unwrap_or(line.len()));
        let is_key = !key.trim().contains(' ') || key.contains('"');
        if line.starts_with(['{', '/']) || line == "[" || (key.ends_with('"') && rest.starts_with(':')) {
            return Err(json_error);
        } else if line.starts_with('<') {
            return Err(ImportError::Format("XML or HTML"));
        } else if line.starts_with('[') || (is_key && rest.starts_with('=')) {
            return Ok((parse_toml(&text)?, Dialect::Codex));
        } else if line == "---" || (is_key && (rest == ":" || rest.starts_with(": "))) {
            return Err(ImportError::Format("YAML"));
        }
    }
    Err(ImportError::Format("plain text or a shell command"))
}

fn parse_toml(text: &str) -> Result<Value, ImportError> {
    // The parser's own report would quote the line, which may hold a secret.
    let mut file: serde_json::Map<String, Value> = toml::from_str(text).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        let index = text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        ImportError::Toml { cause: error.message().to_owned(), line: index + 1 }
    })?;
    match file.remove("mcp_servers").filter(Value::is_object) {
        Some(servers) => _ = file.insert("mcpServers".to_owned(), servers),
        None if file.contains_key("route") => return Err(ImportError::Format("a configuration of Ringway")),
        None => return Err(ImportError::Format("TOML without [mcp_servers.NAME] tables")),
    }
    Ok(file.into())
}

fn parse_json(text: &str) -> Result<Value, ImportError> {
    // Disable the parser's extended string escapes, which would silently drop the backslashes of unescaped Windows
    // paths.
    let options = ParseOptions { allow_extended_string_escapes: false, ..ParseOptions::default() };
    let file: Value = jsonc_parser::parse_to_serde_value(text, &options).map_err(ImportError::Json)?;

    let is_server = |entry: &Value| {
        entry["command"].is_array()
            || ["command", "url", "httpUrl", "serverUrl"].iter().any(|key| entry[key].is_string())
    };
    // A client's settings have other commands too, such as Claude Code's status line.
    let is_server = |entry: &Value| is_server(entry) && entry["type"] != "command";
    let has_list = SERVER_LISTS
        .iter()
        .chain(&["/mcp", "/projects"])
        .any(|list| file.pointer(list).is_some_and(|list| !is_server(list)));
    match file.as_object() {
        Some(entries) if !has_list && entries.values().any(is_server) => {
            Ok(serde_json::json!({ "mcpServers": entries }))
        }
        _ => Ok(file),
    }
}
