//! A tool call as typed on the command line: the tool's name, and a JSON object or `KEY=VALUE` pairs.

use crate::runtime::CliError;
use ringway_client::Tool;
use ringway_text::join_list;
use serde_json::{Map, Value};
use std::collections::BTreeSet;

pub(crate) struct UnresolvedCall {
    pub(crate) name: String,
    object: Map<String, Value>,
    pairs: Vec<(String, String)>,
}

#[derive(Clone)]
pub(crate) struct ToolCall {
    pub(crate) tool: Tool,
    pub(crate) arguments: Value,
}

impl UnresolvedCall {
    /// Returns `None` if there are no words.
    pub(crate) fn parse(words: &[String]) -> Result<Option<Self>, CliError> {
        let Some((name, arguments)) = words.split_first() else { return Ok(None) };
        let mut call = Self { name: name.clone(), object: Map::new(), pairs: Vec::new() };
        for word in arguments {
            if word.trim_start().starts_with('{') {
                let object = serde_json::from_str::<Map<_, _>>(word).map_err(|error| {
                    CliError::usage(format!(
                        "the arguments of {name} are not JSON ({error}); put them in single quotes"
                    ))
                })?;
                call.object.extend(object);
            } else if let Some((key, value)) = word.split_once('=') {
                call.pairs.push((key.to_owned(), value.to_owned()));
            } else {
                return Err(CliError::usage(format!(
                    "{word:?} is not an argument for {name}: write KEY=VALUE or a JSON object"
                )));
            }
        }
        Ok(Some(call))
    }

    /// Finds the tool, and converts each value to the type that the tool's schema asks for.
    pub(crate) fn resolve(&self, tools: &[Tool]) -> Result<ToolCall, CliError> {
        let tool = tools
            .iter()
            .find(|tool| tool.name() == self.name)
            .ok_or_else(|| self.unknown_tool_error(tools))?;
        let mut arguments = self.object.clone();
        for (key, text) in &self.pairs {
            let json = serde_json::from_str(text)
                .ok()
                .filter(|_| !accepts_string(tool.schema(), &tool.schema()["properties"][key]));
            if json.as_ref().is_some_and(Value::is_f64) && !text.contains(['.', 'e', 'E']) {
                return Err(CliError::usage(format!(
                    "{key}: {text} does not fit a 64-bit integer, and would be rounded"
                )));
            }
            arguments.insert(key.clone(), json.unwrap_or_else(|| Value::from(text.as_str())));
        }
        Ok(ToolCall { tool: tool.clone(), arguments: arguments.into() })
    }

    pub(crate) fn unknown_tool_error<'a>(&self, tools: impl IntoIterator<Item = &'a Tool>) -> CliError {
        let names: BTreeSet<_> = tools.into_iter().map(Tool::name).collect();
        let names = if names.is_empty() { "none".to_owned() } else { join_list(names) };
        CliError::usage(format!("there is no tool {}; this caller's tools are: {names}", self.name))
    }
}

/// Returns whether `schema`, a part of `root`, allows a string.
fn accepts_string(root: &Value, schema: &Value) -> bool {
    let mut pending = vec![schema];
    let mut followed = BTreeSet::new();
    while let Some(schema) = pending.pop() {
        let items = |key: &str| schema[key].as_array().into_iter().flatten();
        if items("type").chain([&schema["type"]]).any(|kind| kind == "string")
            || items("enum").chain([&schema["const"]]).any(Value::is_string)
        {
            return true;
        }
        pending.extend(items("anyOf").chain(items("oneOf")).chain(items("allOf")));
        if let Some(pointer) = schema["$ref"].as_str().and_then(|uri| uri.strip_prefix('#'))
            && followed.insert(pointer)
        {
            pending.extend(root.pointer(pointer));
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn arguments_are_converted_to_schema_types() {
        let properties = json!({ "zip": { "type": "string" }, "tag": { "anyOf": [{ "type": "string" }] }, "n": { "type": "integer" } });
        let tool = Tool(json!({ "name": "t", "inputSchema": { "properties": properties } }));
        let words = ["t", "zip=123", "tag=true", "n=4", "query=a=b", r#"{"list":[1]}"#].map(str::to_owned);
        let call =
            UnresolvedCall::parse(&words).expect("valid").expect("a call").resolve(&[tool]).expect("listed");
        assert_eq!(
            call.arguments,
            json!({ "zip": "123", "tag": "true", "n": 4, "query": "a=b", "list": [1] })
        );
    }

    #[test]
    fn resolves_schema_refs_and_rejects_oversized_integers() {
        let properties = json!({ "r": { "$ref": "#/$defs/R" }, "e": { "enum": ["1"] }, "n": { "$ref": "#/properties/n" } });
        let schema = json!({ "properties": properties, "$defs": { "R": { "type": "string" } } });
        let tools = [Tool(json!({ "name": "t", "inputSchema": schema }))];
        let resolve = |last| {
            UnresolvedCall::parse(&["t", "r=4", "e=1", last].map(str::to_owned))
                .expect("valid")
                .expect("a call")
                .resolve(&tools)
        };
        assert_eq!(resolve("n=2").expect("listed").arguments, json!({ "r": "4", "e": "1", "n": 2 }));
        assert!(resolve("n=123456789012345678901234").is_err());
    }

    #[test]
    fn rejects_malformed_arguments() {
        for word in ["{a:1}", "text"] {
            assert!(UnresolvedCall::parse(&["t", word].map(str::to_owned)).is_err());
        }
    }
}
