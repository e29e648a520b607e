//! A route's settings for its command: where the server's state is stored, and when its processes run.

use super::raw::{ConfigErrors, ConfigTable, Located, StringOrTable};
use super::size::read_size;
use super::state::{self, StatePolicy};
use super::template::STATE_PLACEHOLDER;
use super::time::read_duration;
use super::upstream::{StateTools, ToolCall};
use super::{ChildCommand, ExcludedFiles};
use serde_json::Value;
use std::time::Duration;

/// Placeholder in the arguments of `load_state` for the result of the `save_state` tool.
pub const SAVED_PLACEHOLDER: &str = "{saved}";

pub(super) struct CommandSettings {
    state: Located<StatePolicy>,
    excluded: Option<Located<Vec<Located<String>>>>,
    save: Option<Located<ToolCall>>,
    load: Option<Located<ToolCall>>,
    cwd: Option<Located<String>>,
    env_file: Option<Located<String>>,
    spare: Option<Located<usize>>,
    sleep_after: Option<Located<Duration>>,
    memory_max: Option<Located<u64>>,
    disk_max: Option<Located<u64>>,
    rebalance: Option<Located<bool>>,
}

impl CommandSettings {
    pub(super) fn read(table: &mut ConfigTable<'_>, has_auth: bool, errors: &mut ConfigErrors) -> Self {
        Self {
            state: StatePolicy::read(table, has_auth, errors),
            excluded: table.take_strings("state_exclude", errors),
            save: tool_call(table, "save_state", errors),
            load: tool_call(table, "load_state", errors),
            cwd: table.take_string("cwd", errors),
            env_file: table.take_string("env_file", errors),
            spare: table.take_integer("spare", errors),
            sleep_after: read_duration("sleep_after", table.take_string("sleep_after", errors), errors),
            memory_max: read_size(table, "max_memory", errors),
            disk_max: read_size(table, "max_disk", errors),
            rebalance: table.take_boolean("rebalance", errors),
        }
    }

    /// Moves `cwd` and `env_file`, which also apply to a `headers_command`, into `command`.
    pub(super) fn move_paths_into(&mut self, command: &mut ChildCommand) {
        command.cwd = self.cwd.take().map(|setting| setting.value);
        command.env_file = self.env_file.take().map(|setting| setting.value);
    }

    /// Reports an error if any of these settings is present. For routes without a command.
    pub(super) fn reject_if_set(self, errors: &mut ConfigErrors) {
        let locations = [
            self.state.location.map(Some),
            self.excluded.map(|setting| setting.location),
            self.save.map(|setting| setting.location),
            self.load.map(|setting| setting.location),
            self.cwd.map(|setting| setting.location),
            self.env_file.map(|setting| setting.location),
            self.spare.map(|setting| setting.location),
            self.sleep_after.map(|setting| setting.location),
            self.memory_max.map(|setting| setting.location),
            self.disk_max.map(|setting| setting.location),
            self.rebalance.map(|setting| setting.location),
        ];
        if let Some(location) = locations.into_iter().flatten().next() {
            let keys = state::KEYS.join(", ")
                + ", state_exclude, cwd, env_file, save_state, load_state, max_memory, max_disk, \
                   rebalance, spare and sleep_after";
            errors.add(location, format!("{keys} are for a command"));
        }
    }

    pub(super) fn apply(self, command: ChildCommand, errors: &mut ConfigErrors) -> ChildCommand {
        let Self { state, excluded, save, load, spare, sleep_after, .. } = self;
        let keeps_state = state.value.scope.is_some();
        for setting in [&save, &load].into_iter().flatten().filter(|_| !keeps_state) {
            if has_placeholder(&setting.value, STATE_PLACEHOLDER) {
                errors.add(setting.location, format!("{STATE_PLACEHOLDER} is for a command with `state`"));
            }
        }

        if let Some(setting) = excluded.as_ref().filter(|_| !keeps_state) {
            errors.add(setting.location, "state_exclude is for a command with `state`");
        }
        let patterns =
            excluded.iter().flat_map(|setting| &setting.value).map(|pattern| pattern.value.as_str());

        let state_tools = match (save, load) {
            (Some(save), Some(load)) => Some(StateTools { save: save.value, load: load.value }),
            (None, None) => None,
            (Some(Located { location, .. }), None) | (None, Some(Located { location, .. })) => {
                errors.add(location, "a route needs both save_state and load_state, or neither");
                None
            }
        };

        ChildCommand {
            state: state.value,
            excluded_files: ExcludedFiles::new(patterns),
            state_tools,
            spare: spare.map_or(0, |setting| setting.value),
            sleep_after: sleep_after.map(|setting| setting.value),
            memory_max: self.memory_max.map(|setting| setting.value),
            disk_max: self.disk_max.map(|setting| setting.value),
            is_pinned: self.rebalance.is_some_and(|setting| !setting.value),
            ..command
        }
    }
}

/// Reads `"tool"` or `{ tool = "tool", arguments = { ... } }`.
fn tool_call(
    table: &mut ConfigTable<'_>,
    key: &'static str,
    errors: &mut ConfigErrors,
) -> Option<Located<ToolCall>> {
    let Located { value, location } = table.take_string_or_table(key, key, errors)?;
    let call = match value {
        StringOrTable::Word(tool) => ToolCall { tool, arguments: serde_json::Map::new() },
        StringOrTable::Table(mut table) => {
            let tool = table.take_string("tool", errors);
            let arguments = table.toml_to_json("arguments", errors);
            table.finish(errors);
            let Some(tool) = tool else {
                errors.add(location, format!("{key}: expected {{ tool = \"...\", arguments = {{ ... }} }}"));
                return None;
            };
            ToolCall {
                tool: tool.value,
                arguments: arguments.map(|setting| setting.value).unwrap_or_default(),
            }
        }
    };
    Some(Located { value: call, location })
}

fn has_placeholder(call: &ToolCall, placeholder: &str) -> bool {
    call.arguments.values().any(|value| value.to_string().contains(placeholder))
}

impl StateTools {
    /// Returns whether loading the state needs the text that the save tool returned.
    pub fn needs_saved_text(&self) -> bool {
        has_placeholder(&self.load, SAVED_PLACEHOLDER)
    }
}

impl ToolCall {
    /// Returns the arguments with each placeholder replaced by its value.
    pub fn expand_arguments(&self, values_by_name: &[(&str, &str)]) -> Value {
        let mut arguments = Value::Object(self.arguments.clone());
        substitute(&mut arguments, values_by_name);
        arguments
    }
}

fn substitute(value: &mut Value, values_by_name: &[(&str, &str)]) {
    match value {
        // Try an exact match first, because a substituted value may itself contain a placeholder.
        Value::String(text) => match values_by_name.iter().find(|(placeholder, _)| text == placeholder) {
            Some((_, replacement)) => *text = (*replacement).to_owned(),
            None => {
                for (placeholder, replacement) in values_by_name {
                    *text = text.replace(placeholder, replacement);
                }
            }
        },
        Value::Array(values) => {
            for value in values {
                substitute(value, values_by_name);
            }
        }
        Value::Object(values) => {
            for value in values.values_mut() {
                substitute(value, values_by_name);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::super::Variables;
    use super::*;
    use serde_json::json;

    fn read(text: &str) -> Result<Option<StateTools>, ConfigErrors> {
        let mut errors = ConfigErrors::default();
        let variables = Variables::default();
        let mut table = ConfigTable::parse(text, crate::keys::ROUTE, &variables, &mut errors);
        let settings = CommandSettings::read(&mut table, false, &mut errors);
        table.finish(&mut errors);
        let command = super::super::route_upstreams::child_command(vec!["x".to_owned()]).expect("a program");
        let state_tools = settings.apply(command, &mut errors).state_tools;
        if errors.0.is_empty() { Ok(state_tools) } else { Err(errors) }
    }

    #[test]
    fn tool_arguments_expand_placeholders() {
        let text = "state = true\nsave_state = \"save\"\n\
                    load_state = { tool = \"load\", arguments = { f = \"{state}/a\", n = [0x10, 1.5, true], t = { s = \"{saved}\" } } }";
        let state_tools = read(text).expect("it is right").expect("both tools");
        assert!(state_tools.needs_saved_text());
        assert_eq!((&*state_tools.save.tool, state_tools.save.expand_arguments(&[])), ("save", json!({})));
        let arguments =
            state_tools.load.expand_arguments(&[(STATE_PLACEHOLDER, "/d"), (SAVED_PLACEHOLDER, "{state}")]);
        assert_eq!(arguments, json!({ "f": "/d/a", "n": [16, 1.5, true], "t": { "s": "{state}" } }));
    }

    #[test]
    fn invalid_settings_are_reported() {
        for (text, expected) in [
            ("save_state = \"save\"", "both save_state and load_state"),
            ("save_state = { arguments = {} }\nload_state = \"l\"", "expected { tool"),
            ("save_state = 7", "expected a string or a table"),
            ("save_state = { tool = \"s\", arguments = 7 }\nload_state = \"l\"", "expected a table"),
            ("save_state = { tool = \"s\", argument = {} }\nload_state = \"l\"", "unknown key"),
            (
                "save_state = { tool = \"s\", arguments = { f = \"{state}/a\" } }\nload_state = \"l\"",
                "{state} is for a command with `state`",
            ),
        ] {
            let message = read(text).expect_err(text).to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
