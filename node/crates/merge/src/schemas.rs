//! Finds output schemas that version 1 of the TypeScript SDK may fail to compile, which fails its whole list of tools.

use crate::patterns::is_pattern;
use crate::schema_refs::SchemaRefs;
use serde_json::Value;
use std::collections::HashSet;

const TYPES: [&str; 7] = ["array", "boolean", "integer", "null", "number", "object", "string"];

/// Checks every subschema that `root` uses. The SDK does not compile unused definitions.
pub(crate) fn compiles(root: &Value) -> bool {
    let refs = SchemaRefs::new(root);
    let mut pending = vec![root];
    let mut checked = HashSet::new();
    while let Some(schema) = pending.pop() {
        if schema.is_boolean() || !checked.insert(std::ptr::from_ref(schema)) {
            continue;
        }
        let Some(keywords) = schema.as_object() else { return false };
        for (keyword, value) in keywords {
            let used = match keyword.as_str() {
                "$ref" => refs.target_of(schema).map(|target| vec![target]),
                _ => subschemas(keyword, value),
            };
            let Some(used) = used.filter(|_| is_valid_keyword(keyword, value, schema)) else { return false };
            pending.extend(used);
        }
    }
    true
}

/// Returns the schemas that a keyword applies, or `None` if its value has the wrong type.
fn subschemas<'a>(keyword: &str, value: &'a Value) -> Option<Vec<&'a Value>> {
    Some(match keyword {
        "allOf" | "anyOf" | "oneOf" => value.as_array()?.iter().collect(),
        "items" => value.as_array().map_or_else(|| vec![value], |items| items.iter().collect()),
        "not"
        | "if"
        | "then"
        | "else"
        | "contains"
        | "propertyNames"
        | "additionalItems"
        | "additionalProperties" => vec![value],
        "properties" | "patternProperties" => value.as_object()?.values().collect(),
        "dependencies" => value.as_object()?.values().filter(|one| !one.is_array()).collect(),
        _ => Vec::new(),
    })
}

fn is_valid_keyword(keyword: &str, value: &Value, schema: &Value) -> bool {
    let types = || match schema.get("type") {
        Some(Value::Array(names)) => names.as_slice(),
        name => name.map(std::slice::from_ref).unwrap_or_default(),
    };

    match keyword {
        "type" => types().iter().all(|name| TYPES.iter().any(|known| name == known)),
        "nullable" => value.as_bool().is_some_and(|is_nullable| {
            !types().is_empty() && (is_nullable || types().iter().all(|name| name != "null"))
        }),
        "pattern" => value.as_str().is_some_and(is_pattern),
        "enum" => value.as_array().is_some_and(|values| !values.is_empty()),
        "required" => value.is_array(),
        "uniqueItems" => value.is_boolean(),
        "format" | "$id" | "$schema" => value.is_string(),
        "id" => false,
        "$async" => value == false,
        "minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum" | "multipleOf" => value.is_number(),
        "minLength" | "maxLength" | "minItems" | "maxItems" | "minProperties" | "maxProperties" => {
            value.is_number()
        }
        "patternProperties" => value.as_object().is_some_and(|map| map.keys().all(|key| is_pattern(key))),
        _ => true,
    }
}
