//! Converts the declared keys to a JSON Schema.

use super::{Key, NODE, Shape};
use crate::EDITION;
use serde_json::{Map, Value, json};

/// Returns the schema of the configuration file, in draft 7, which editors support best.
pub fn json_schema() -> Value {
    let mut schema = table_schema(NODE);
    schema["$schema"] = "http://json-schema.org/draft-07/schema#".into();
    schema["title"] = concat!("Configuration of Ringway ", env!("CARGO_PKG_VERSION")).into();
    schema
}

fn table_schema(keys: &[Key]) -> Value {
    let mut properties = Map::new();
    for key in keys {
        let mut schema = value_schema(&key.shape);
        schema["description"] = describe(key).into();
        properties.insert(key.name.to_owned(), schema);
    }
    json!({ "type": "object", "properties": properties, "additionalProperties": false })
}

fn describe(key: &Key) -> String {
    let mut text = key.description.to_owned();
    if let Some(default) = key.default {
        text += &format!(" Default: {default}.");
    }
    if let Some(link) = key.manual {
        text += &format!(" See {link}.");
    }
    if key.fixed.is_some() {
        text += " A change needs a restart.";
    }
    text
}

fn value_schema(shape: &Shape) -> Value {
    match shape {
        Shape::Text => json!({ "type": "string" }),
        Shape::Texts => json!({ "type": ["array", "string"], "items": { "type": "string" } }),
        Shape::Words(words) => json!({ "type": "string", "enum": words }),
        Shape::Integer => json!({ "type": "integer", "minimum": 0 }),
        Shape::Integers => json!({ "type": "array", "items": value_schema(&Shape::Integer) }),
        Shape::Number => json!({ "type": "number", "minimum": 0 }),
        Shape::Boolean => json!({ "type": "boolean" }),
        Shape::Edition => json!({ "enum": [EDITION, EDITION.parse::<Value>().ok()] }),
        Shape::TextTable => json!({ "type": "object", "additionalProperties": { "type": "string" } }),
        Shape::IntegerTable => {
            json!({ "type": "object", "additionalProperties": value_schema(&Shape::Integer) })
        }
        Shape::AnyTable => json!({ "type": "object" }),
        Shape::Table(keys) => table_schema(keys),
        Shape::Tables(keys) => json!({ "type": "array", "items": table_schema(keys) }),
        Shape::Either(shapes) => json!({ "anyOf": Value::from_iter(shapes.iter().map(value_schema)) }),
    }
}
