//! Finds the paths with `${caller:name}` in a command's settings.

use super::FolderName;
use crate::ChildCommand;
use crate::named_paths::paths_in;
use crate::template::{STATE_PLACEHOLDER, Segment, ValueSource};
use ringway_os::sys::real_path;
use std::path::{Path, PathBuf};

/// Stand for the caller's name and for a request's other values while a text is searched.
const NAME: &str = "\0";
const OTHER_VALUE: &str = "\u{1}";

/// Where a text is written. An argument or a variable may contain absolute paths; each other setting is one path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setting {
    Argument,
    Variable,
    Cwd,
    Readable,
    Writable,
}

pub(super) struct FolderPath {
    /// A real path.
    pub(super) parent: PathBuf,
    /// The text after the folder, which is empty or begins with a slash.
    rest: String,
    pub(super) setting: Setting,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FolderError {
    #[error(
        "in a path, ${{caller:name}} must be the whole name of a folder, as in /data/${{caller:name}}/notes.db"
    )]
    PartOfName,
    #[error("the path before ${{caller:name}} must be the same directory for all callers")]
    VariableParent,
}

impl ChildCommand {
    pub(crate) fn names_folder(&self, text: &str, setting: Setting) -> bool {
        self.folder_paths_in(text, setting).next().is_some()
    }

    pub(super) fn folder_paths(&self) -> Result<Vec<FolderPath>, FolderError> {
        let mut texts = Vec::from_iter(self.arguments.iter().map(|text| (text, Setting::Argument)));
        texts.extend(self.env.values().map(|text| (text, Setting::Variable)));
        texts.extend(self.cwd.iter().map(|text| (text, Setting::Cwd)));
        texts.extend(self.allowed_paths.readable.iter().map(|text| (text, Setting::Readable)));
        texts.extend(self.allowed_paths.writable.iter().map(|text| (text, Setting::Writable)));
        texts.into_iter().flat_map(|(text, setting)| self.folder_paths_in(text, setting)).collect()
    }

    fn folder_paths_in(
        &self,
        text: &str,
        setting: Setting,
    ) -> impl Iterator<Item = Result<FolderPath, FolderError>> {
        let outline = self.outline(text).unwrap_or_default();
        let halves = match setting {
            Setting::Argument | Setting::Variable => {
                paths_in(&outline).into_iter().filter_map(split_embedded_path).collect()
            }
            Setting::Cwd | Setting::Readable | Setting::Writable => {
                Vec::from_iter(outline.split_once(NAME).filter(|_| !outline.starts_with('{')))
            }
        };
        Vec::from_iter(halves.into_iter().map(|halves| self.folder_path(halves, setting))).into_iter()
    }

    /// Returns the text with markers for a request's values, or `None` if the text can't name a folder.
    fn outline(&self, text: &str) -> Option<String> {
        let template = self.template(text);
        if !template.sources().any(|source| *source == ValueSource::CallerName) {
            return None;
        }
        let template = template.expand_fixed().ok()?; // the launch reports this error
        let parts = template.0.iter().map(|segment| match segment {
            Segment::Text(text) => text.as_str(),
            Segment::Reference(ValueSource::CallerName, _) => NAME,
            Segment::Reference(..) => OTHER_VALUE,
        });
        Some(parts.collect())
    }

    fn folder_path(&self, (start, rest): (&str, &str), setting: Setting) -> Result<FolderPath, FolderError> {
        if !start.ends_with('/') || !(rest.is_empty() || rest.starts_with('/')) {
            return Err(FolderError::PartOfName);
        }
        if start.contains(OTHER_VALUE) || start.contains(STATE_PLACEHOLDER) {
            return Err(FolderError::VariableParent);
        }
        let parent = real_path(&self.resolve_path(start)).ok_or(FolderError::VariableParent)?;
        Ok(FolderPath { parent, rest: rest.to_owned(), setting })
    }
}

impl FolderPath {
    /// Returns the directory that the path needs, relative to the folder. A last name with a dot is taken for a file.
    pub(super) fn directory(&self, name: &FolderName) -> PathBuf {
        let mut steps = Vec::from_iter(self.rest.split('/'));
        if self.setting != Setting::Cwd {
            steps.pop_if(|last| Path::new(last).extension().is_some());
        }
        let fixed = steps.into_iter().take_while(|step| !step.contains(OTHER_VALUE));
        fixed.filter(|step| !step.is_empty()).map(|step| step.replace(NAME, name.as_str())).collect()
    }
}

/// Returns the text before and after the name, unless the name is no part of the path.
fn split_embedded_path(path: &str) -> Option<(&str, &str)> {
    let (start, rest) = path.split_once(NAME)?;
    let (parent, last_step) = start.rsplit_once('/')?;
    // `/NAME` is as likely the path of a URL, and `/bin/greet NAME` is a command line.
    if parent.is_empty() || last_step.contains(char::is_whitespace) {
        return None;
    }
    Some((start, if rest.starts_with(char::is_whitespace) { "" } else { rest }))
}
