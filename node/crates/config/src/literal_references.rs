//! Finds references without a value in `command`, `env` and `upstream`, and escapes them, so that the rest of the
//! configuration can still be checked, and its packages installed.

use super::private_folders::Setting;
use super::raw::{ConfigErrors, Located, Location};
use super::template::{self, ExpandError, Segment, ValueSource};
use super::upstream::ChildCommand;
use std::path::Path;

#[derive(Default)]
pub(super) struct LiteralReferences {
    problems: Vec<Located<String>>,
}

impl LiteralReferences {
    /// Reports the escaped references as errors, or returns warnings if a command only installs packages.
    pub(super) fn finish(mut self, requires_values: bool, errors: &mut ConfigErrors) -> Vec<String> {
        if requires_values {
            // An `upstream` that is no URL without its value has been reported already.
            self.problems.retain(|problem| errors.0.iter().all(|error| error.location != problem.location));
            for Located { value, location } in self.problems.drain(..) {
                errors
                    .add(location, format!("{value}; provide the value, or write $${{...}} for plain text"));
            }
        }
        let warning = |Located { value, location }: Located<String>| {
            let location = location.map(|location| format!("{location}: ")).unwrap_or_default();
            format!("{location}{value}, so a node needs the value at its start")
        };
        self.problems.into_iter().map(warning).collect()
    }

    pub(super) fn escape_command(&mut self, command: &mut ChildCommand, location: Option<Location>) {
        command.program = self.escape("command", &command.program, &command.base, location);
        let escape_argument = |word: &String| {
            // The launch reports the other references in such an argument.
            if command.names_folder(word, Setting::Argument) {
                word.clone()
            } else {
                self.escape("command", word, &command.base, location)
            }
        };
        command.arguments = command.arguments.iter().map(escape_argument).collect();
        for value in command.env.values_mut() {
            *value = self.escape("env", value, &command.base, location);
        }
    }

    /// Escapes the references that have no value in `text`, which belongs to the setting `key`.
    pub(super) fn escape(
        &mut self,
        key: &str,
        text: &str,
        base: &Path,
        location: Option<Location>,
    ) -> String {
        template::escape_references(text, base, |reference| {
            if matches!(reference, Segment::Reference(_, Some(default)) if default.contains("${")) {
                self.problems
                    .push(Located { value: format!("{key}: a default can't contain a reference"), location });
            }
            let Some(problem) = Self::find_problem(key, reference) else { return false };
            self.problems.push(Located { value: format!("{key}: {problem}"), location });
            true
        })
    }

    fn find_problem(key: &str, reference: &Segment) -> Option<String> {
        match reference {
            Segment::Reference(source, _) if source.is_per_request() && key != "env" => {
                Some(ExpandError::NeedsRequest { reference: source.to_string() }.to_string())
            }
            Segment::Reference(ValueSource::Env(name), None) if std::env::var_os(name).is_none() => {
                Some(ExpandError::VariableUnset(name.clone()).to_string())
            }
            Segment::Reference(ValueSource::File(path), None) if matches!(path.try_exists(), Ok(false)) => {
                Some(format!("the file {} does not exist", path.display()))
            }
            Segment::Reference(..) | Segment::Text(_) => None,
        }
    }
}
