//! Writes TOML values on one line of printable text. The toml crate escapes only ASCII control characters.

use ringway_text::is_unprintable;
use toml::Value;

pub(super) fn toml_line(key: &str, value: Option<impl Into<Value>>) -> String {
    value.map(|value| format!("{key} = {}\n", format_value(&value.into()))).unwrap_or_default()
}

pub(super) fn format_value(value: &Value) -> String {
    match value {
        Value::String(text) => quote(text),
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(format_value)).join(", ")),
        Value::Table(table) => {
            let entries =
                table.iter().map(|(key, value)| format!("{} = {}", format_key(key), format_value(value)));
            format!("{{ {} }}", Vec::from_iter(entries).join(", "))
        }
        Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_) => value.to_string(),
    }
}

pub(super) fn format_key(key: &str) -> String {
    let is_bare = !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    if is_bare { key.to_owned() } else { quote(key) }
}

fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' | '\n' | '\r' | '\t' => quoted.extend(c.escape_default()),
            '\u{10000}'.. if is_unprintable(c) => quoted += &format!("\\U{:08X}", u32::from(c)),
            _ if is_unprintable(c) => quoted += &format!("\\u{:04X}", u32::from(c)),
            _ => quoted.push(c),
        }
    }
    quoted + "\""
}
