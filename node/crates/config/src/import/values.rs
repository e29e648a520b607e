//! Translates the clients' notations for variables into Ringway's references, and keeps all other text literal.

use super::error::SkipReason;
use super::secrets::looks_secret;
use crate::template::{Segment, Template, ValueSource};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// A client's notation for variables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    /// `${NAME}` and its variants.
    Common,
    /// `{env:NAME}` and `{file:PATH}`.
    Opencode,
    /// All values are literal, and keys of their own name variables.
    Codex,
}

/// The variables that stand for VS Code's inputs, in all servers of a file.
#[derive(Default)]
pub(super) struct Inputs {
    by_id: BTreeMap<String, String>,
    used: BTreeSet<String>,
}

impl Inputs {
    /// Returns an input's variable, and assigns an unused one to a new input.
    fn variable_for_input(&mut self, id: &str) -> String {
        if let Some(name) = self.by_id.get(id) {
            return name.clone();
        }
        let stem = id.to_ascii_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let numbered = (2u64..).map(|number| format!("MCP_INPUT_{stem}_{number}"));
        let mut names = [format!("MCP_INPUT_{stem}")].into_iter().chain(numbered);
        let name = names.find(|name| self.used.insert(name.clone())).expect("some name is unused");
        self.by_id.insert(id.to_owned(), name.clone());
        name
    }
}

/// Converts the values of one server, and collects notes for the reader.
pub(super) struct Converter<'a> {
    /// The folder of the client's file.
    folder: &'a str,
    /// The project's folder, in which the client starts commands.
    pub(super) workspace: &'a str,
    pub(super) dialect: Dialect,
    inputs: &'a mut Inputs,
    /// Variables whose references stay text.
    literal: BTreeSet<String>,
    /// Variables that the node must have.
    required: BTreeSet<String>,
    notes: BTreeSet<String>,
    /// Problems that may keep the server from working.
    pub(super) warnings: BTreeSet<String>,
    /// Whether the entry belongs to a project, and not to the user.
    pub(super) is_project: bool,
    /// Whether the entry's program is one of Windows.
    pub(super) is_from_windows: bool,
    /// Warnings that are given once for all servers.
    pub(super) notices: BTreeSet<&'static str>,
    pub(super) logs_users_in: bool,
}

impl<'a> Converter<'a> {
    pub(super) fn new(
        folder: &'a Path,
        workspace: &'a Path,
        dialect: Dialect,
        inputs: &'a mut Inputs,
    ) -> Self {
        let text = |path: &'a Path| path.to_str().unwrap_or(".");
        Self {
            folder: text(folder),
            workspace: text(workspace),
            dialect,
            inputs,
            literal: BTreeSet::new(),
            required: BTreeSet::new(),
            notes: BTreeSet::new(),
            warnings: BTreeSet::new(),
            is_project: false,
            is_from_windows: false,
            notices: BTreeSet::new(),
            logs_users_in: false,
        }
    }

    pub(super) fn note(&mut self, note: impl Into<String>) {
        self.notes.insert(note.into());
    }

    pub(super) fn keep_references_literal(&mut self, variables: impl Iterator<Item = String>) {
        self.literal.extend(variables);
    }

    pub(super) fn into_notes(self) -> Vec<String> {
        let required =
            self.required.into_iter().map(|name| format!("Needs the environment variable {name}."));
        required.chain(self.notes).collect()
    }

    /// Returns a value as a template, and as text in Ringway's notation. `name` is the value's variable, header or
    /// flag, and may be empty. If the value looks like a secret, a note calls it `label`.
    pub(super) fn convert(
        &mut self,
        label: &str,
        name: &str,
        value: &str,
    ) -> Result<(Template, String), SkipReason> {
        let (template, text) = self.convert_and_append(String::new(), value)?;
        if looks_secret(name, &template.fill("")) {
            self.note(format!(
                "{label} was copied. If it holds a secret, use ${{env:NAME}} or ${{file:PATH}}."
            ));
        }
        Ok((template, text))
    }

    /// Converts the value of a variable or a header.
    pub(super) fn convert_named(
        &mut self,
        name: &str,
        value: &str,
    ) -> Result<(Template, String), SkipReason> {
        self.convert(&format!("The value of {name}"), name, value)
    }

    /// Converts a path, which may be relative to the workspace.
    pub(super) fn convert_path(&mut self, path: &str) -> Result<String, SkipReason> {
        let is_absolute = path.starts_with(['/', '~', '$'])
            || self.dialect == Dialect::Opencode && path.starts_with("{env:");
        let start = if is_absolute { String::new() } else { format!("{}/", self.workspace) };
        Ok(self.convert_and_append(start, path.strip_prefix("./").unwrap_or(path))?.1)
    }

    /// Converts `value` and appends it to the literal `text`.
    fn convert_and_append(
        &mut self,
        mut text: String,
        value: &str,
    ) -> Result<(Template, String), SkipReason> {
        // Only Gemini CLI expands `$NAME`, so convert it only where it is clearly a variable.
        let value = match value.split_once('$') {
            _ if self.dialect == Dialect::Codex => value.to_owned(),
            Some((start @ ("" | "Bearer "), name)) if is_name(name) && !name.contains(char::is_lowercase) => {
                format!("{start}${{{name}}}")
            }
            _ => value.to_owned(),
        };
        let open = if self.dialect == Dialect::Opencode { "{" } else { "${" };
        let mut segments = Vec::new();
        let mut rest = value.as_str();
        while let Some((before, inside)) = rest.split_once(open)
            && let Some((inner, after)) = inside.split_once('}')
        {
            text.push_str(before);
            rest = after;
            match self.variable(inner) {
                Some(Segment::Text(known)) => text.push_str(&known),
                Some(reference) => segments.extend([Segment::Text(std::mem::take(&mut text)), reference]),
                None => {
                    text.push_str(open);
                    rest = inside;
                }
            }
        }

        segments.push(Segment::Text(text + rest));
        for segment in &segments {
            match segment {
                Segment::Reference(ValueSource::Env(name), None) => _ = self.required.insert(name.clone()),
                Segment::Text(text) if looks_like_variable(text) => {
                    self.note("A value with $ was kept as text. To insert a variable, write ${env:NAME}.");
                }
                Segment::Text(_) | Segment::Reference(..) => {}
            }
        }

        let template = Template(segments);
        let text = template.to_text().ok_or(SkipReason::NestedVariables)?;
        Ok((template, text))
    }

    /// Translates the inside of `${...}`. Returns `None` if it is no variable.
    fn variable(&mut self, inner: &str) -> Option<Segment> {
        let env = |name: &str| {
            let (name, default) = crate::template::split_default(name);
            is_name(name).then(|| Segment::Reference(ValueSource::Env(name.to_owned()), default))
        };
        match (inner, inner.split_once(':')) {
            _ if self.dialect == Dialect::Codex => None,
            (_, Some(("env", name))) => env(name),
            (_, Some(("file", path))) if self.dialect == Dialect::Opencode => {
                let in_home = crate::paths::expand_home(path.as_ref());
                let path = in_home.unwrap_or_else(|| Path::new(self.folder).join(path));
                Some(Segment::Reference(ValueSource::File(path), None))
            }
            _ if self.dialect == Dialect::Opencode || self.literal.contains(inner) => None,
            (_, Some(("input", id))) => {
                let name = self.inputs.variable_for_input(id);
                self.note(format!("{name} stands for the input {id:?}."));
                env(&name)
            }
            (name @ ("CLAUDE_PLUGIN_ROOT" | "CLAUDE_PROJECT_DIR"), _)
            | (_, Some((name @ ("CLAUDE_PLUGIN_ROOT" | "CLAUDE_PROJECT_DIR"), _))) => {
                self.note(format!("{name} was replaced by {}.", self.workspace));
                Some(Segment::Text(self.workspace.to_owned()))
            }
            ("userHome", _) => env("HOME"),
            ("workspaceFolder" | "workspaceRoot", _) => Some(Segment::Text(self.workspace.to_owned())),
            ("workspaceFolderBasename", _) => {
                Some(Segment::Text(self.workspace.rsplit('/').next()?.to_owned()))
            }
            ("pathSeparator" | "/", _) => Some(Segment::Text("/".to_owned())),
            _ => env(inner),
        }
    }
}

/// Returns the project's folder for a file in `folder`: the parent of `.vscode`, `.claude-plugin` and the like.
pub(super) fn workspace_of(folder: &Path) -> &Path {
    let is_hidden = folder.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    folder.parent().filter(|_| is_hidden).unwrap_or(folder)
}

pub(super) fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| !c.is_ascii_digit())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

fn looks_like_variable(text: &str) -> bool {
    text.split('$').skip(1).any(|after| after.starts_with(|c: char| c == '{' || c.is_ascii_uppercase()))
}
