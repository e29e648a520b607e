//! Finds the paths that a route names in its arguments, variables and working directory.
//!
//! Naming a path grants nothing, because only the server knows whether it is to use the path or to avoid it. The paths show
//! where the server's code is, and which lines the operator may have to add.

use super::ChildCommand;
use super::node_home::node_home_dirs;
use super::runtime_paths::is_runtime_variable;
use super::template::{Segment, ValueSource};
use ringway_os::sys::real_path;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

/// The extensions of code, which a server only reads.
const CODE: [&str; 11] = ["cjs", "dll", "jar", "js", "mjs", "php", "pl", "py", "rb", "sh", "ts"];

/// A path that the operator has written, which need not exist.
pub(super) struct WrittenPath {
    pub(super) path: PathBuf,
    pub(super) real: PathBuf,
    /// The path with only its directory resolved. The interpreter of a virtual environment is a link.
    pub(super) link: PathBuf,
}

impl WrittenPath {
    pub(super) fn new(path: &Path) -> Option<Self> {
        let real = real_path(path)?;
        let link = path.file_name().and_then(|name| Some(real_path(path.parent()?)?.join(name)));
        Some(Self { path: path.to_owned(), link: link.unwrap_or_else(|| real.clone()), real })
    }
}

impl ChildCommand {
    /// Returns the paths that the operator has written. A caller's values name nothing.
    pub(super) fn written_paths(&self) -> Vec<WrittenPath> {
        let variables = self.operator_variables().into_iter().filter(|(name, _)| !is_runtime_variable(name));
        let arguments = self.own_arguments().flat_map(|text| self.template(text).expand(None));

        // A client's file in the home makes the home the working directory, which must not open all of it.
        let mut dirs = Vec::from_iter(self.fixed_working_dir().filter(|dir| !contains_node_home(dir)));
        dirs.extend(self.env.values().filter_map(|text| self.dir_of_callers(text)));
        let mut written = Vec::from_iter(dirs.iter().filter_map(|dir| WrittenPath::new(dir)));

        let cwd = if self.cwd.is_none() { std::env::current_dir().ok() } else { self.fixed_working_dir() };
        for text in arguments.chain(variables.map(|(_, value)| value)) {
            let relative = cwd.as_ref().and_then(|cwd| relative_path(&text, cwd));
            let paths = paths_in(&text).into_iter().map(PathBuf::from).chain(relative);
            written.extend(paths.filter_map(|path| WrittenPath::new(&path)));
        }
        // The root is as likely the path of a URL.
        written.retain(|path| path.real.parent().is_some());
        written
    }

    /// Returns `/data` for `/data/${header:x}`. `/data/${caller:name}` is a private folder instead.
    fn dir_of_callers(&self, text: &str) -> Option<PathBuf> {
        let mut start = String::new();
        for segment in self.template(text).expand_fixed().ok()?.0 {
            if matches!(segment, Segment::Reference(ValueSource::CallerName, _)) {
                return None;
            }
            let Segment::Text(text) = segment else {
                let dir = real_path(paths_in(start.rsplit_once('/')?.0).last()?.as_ref())?;
                return (!contains_node_home(&dir)).then_some(dir);
            };
            start += &text;
        }
        None
    }
}

/// Returns the absolute paths in a value, a list, a URL of a file, JSON or a script.
pub(super) fn paths_in(text: &str) -> Vec<&str> {
    let whole = without_option(text);
    if whole.starts_with('/') && Path::new(whole).exists() {
        return vec![whole];
    }

    let mut paths = Vec::new();
    for part in text.split(|c| "=:,;?\"'<>|&()\n".contains(c)).map(str::trim) {
        let is_one_path = part.starts_with('/') && !part.contains(" /") && !part.contains(" -");
        if is_one_path { paths.push(part) } else { paths.extend(part.split_whitespace()) }
    }
    // Two slashes begin a host name.
    paths.retain(|path| path.starts_with('/') && (!path.starts_with("//") || path.starts_with("///")));
    paths
}

fn relative_path(text: &str, cwd: &Path) -> Option<PathBuf> {
    let value = without_option(text);
    let path = cwd.join(value);
    let is_path = value.starts_with("./") || value.starts_with("../") || (!value.is_empty() && path.exists());
    (is_path && !contains_node_home(&path)).then_some(path)
}

pub(super) fn contains_node_home(dir: &Path) -> bool {
    real_path(dir).is_some_and(|dir| node_home_dirs().iter().any(|home| home.starts_with(&dir)))
}

fn without_option(text: &str) -> &str {
    match text.split_once('=') {
        Some((option, value)) if option.starts_with('-') => value,
        _ => text,
    }
}

/// Returns whether a file is a script or a program, which a server only reads.
pub(super) fn is_code(path: &Path) -> bool {
    // The mode proves nothing: some file systems call every file executable.
    let mut start = [0; 4];
    is_script(path)
        || (path.is_file()
            && File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
            && matches!(&start, b"\x7fELF" | [b'#', b'!', ..]))
}

pub(super) fn is_script(path: &Path) -> bool {
    !path.is_dir() && CODE.iter().any(|kind| path.extension() == Some(kind.as_ref()))
}
