//! Checks whether a route's program could be started, without starting it.

use super::home::HOME_PLACEHOLDER;
use super::launch::{Launch, WorkingDir};
use super::template::{STATE_PLACEHOLDER, ValueSource};
use super::upstream::ChildCommand;
use nix::unistd::{AccessFlags, access};
use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

/// What `execvp` searches if `PATH` is not set.
const DEFAULT_PATH: &str = "/bin:/usr/bin";
/// Linux reads this much of a script's first line.
const SHEBANG_LEN_MAX: u64 = 256;
/// The programs whose first argument is a script if it has one of these endings.
const INTERPRETERS: [(&str, &[&str]); 5] = [
    ("node", &[".js", ".mjs", ".cjs", ".ts"]),
    ("python", &[".py"]),
    ("ruby", &[".rb"]),
    ("sh", &[".sh"]),
    ("bash", &[".sh"]),
];

impl ChildCommand {
    /// Returns the program as it may be shown. A command line that was written as one string may hold secrets, and is
    /// shortened to its first word.
    pub fn display_program(&self) -> String {
        let is_path = self.program.starts_with(['/', '.', '~', '$']) && !self.program.contains(" -");
        if is_path { self.program.clone() } else { first_word(&self.program) }
    }

    /// Returns whether a start needs a caller's values, or a program from a saved state.
    pub fn depends_on_caller(&self) -> bool {
        self.program.contains(STATE_PLACEHOLDER) || !self.request_keys.is_empty()
    }

    /// Returns why the program can't be started. The text contains no arguments and no values of references.
    pub fn program_warning(&self) -> Option<String> {
        let launch = self.launch(None, &Default::default()).ok()?;
        let problem = find_problem(&self.candidates(&launch.program, &launch)?)?;

        let mut warning = format!("the program {:?} {problem}", first_word(&self.program));
        if problem == NOT_FOUND && !launch.program.contains('/') {
            warning += if launch.env.contains_key("PATH") { " in the route's PATH" } else { " in PATH" };
        }
        if problem == NOT_FOUND && launch.program.contains(char::is_whitespace) {
            warning +=
                r#"; no shell splits the command, so write one string per word: ["npx", "-y", "NAME"]"#;
        }
        Some(warning)
    }

    /// Like [`Self::program_warning`], and also looks for the files that the program needs first: the interpreter of
    /// `#!/usr/bin/env`, and an interpreter's script. `installed` is the program that replaces a package's launcher.
    pub fn missing_file(&self, installed: Option<&Path>) -> Option<String> {
        let launch = self.launch(None, &Default::default()).ok()?;
        if let Some(file) = installed {
            let problem = find_problem(&[file.to_owned()]).map(str::to_owned);
            let problem = problem.or_else(|| self.missing_interpreter(file, file.parent(), &launch))?;
            return Some(format!("the installed program {} {problem}", file.display()));
        }
        if self.package.is_some() {
            return None;
        }

        let files = self.candidates(&launch.program, &launch)?;
        let file = files.iter().find(|file| is_executable(file));
        let problem = file.and_then(|file| self.missing_interpreter(file, None, &launch));
        let warning = problem.map(|problem| format!("the program {:?} {problem}", first_word(&self.program)));
        self.program_warning().or(warning).or_else(|| self.missing_script(&launch))
    }

    /// Checks a script that begins with `#!/usr/bin/env NAME`. `first_dir` comes before `PATH`.
    fn missing_interpreter(
        &self,
        script: &Path,
        first_dir: Option<&Path>,
        launch: &Launch,
    ) -> Option<String> {
        let words = shebang(script)?;
        let [env, name] = &words[..] else { return None };
        if !env.ends_with("/env") || name.starts_with('-') {
            return None;
        }
        let mut files = self.candidates(name, launch)?;
        files.extend(first_dir.map(|dir| dir.join(name)));
        find_problem(&files).map(|problem| format!("is a script whose interpreter {name:?} {problem}"))
    }

    /// Checks a command such as `node server.js`.
    fn missing_script(&self, launch: &Launch) -> Option<String> {
        let name = Path::new(&launch.program).file_name()?.to_str()?;
        let name = name.trim_end_matches(|last: char| last.is_ascii_digit() || last == '.');
        let (_, extensions) = INTERPRETERS.iter().find(|(interpreter, _)| *interpreter == name)?;
        // An argument that differs from its text has references, whose values may be secret or depend on the caller.
        let script = launch.arguments.first().filter(|script| self.arguments.first() == Some(script))?;
        let is_script = !script.starts_with('-') && extensions.iter().any(|end| script.ends_with(end));
        let file = working_dir(launch).join(script);
        let is_fixed = !file.to_string_lossy().contains('{');
        let is_absent = is_script && is_fixed && matches!(file.try_exists(), Ok(false));
        is_absent.then(|| format!("the script {} {NOT_FOUND}", first_word(script)))
    }

    /// Returns the files that a start of `program` would try, or `None` if these depend on the request or on the state
    /// folder.
    fn candidates(&self, program: &str, launch: &Launch) -> Option<Vec<PathBuf>> {
        let cwd = working_dir(launch);
        let mut files = Vec::new();
        if program.contains('/') {
            files.push(cwd.join(program));
        } else {
            let template = self.template(self.env.get("PATH").map_or("", String::as_str));
            if template.sources().any(ValueSource::is_per_request) {
                return None;
            }
            let path = launch.env.get("PATH").map(OsString::from).or_else(|| std::env::var_os("PATH"));
            let path = path.unwrap_or_else(|| DEFAULT_PATH.into());
            files.extend(std::env::split_paths(&path).map(|dir| cwd.join(dir).join(program)));
        }
        let is_in_state = files.iter().any(|file| file.to_string_lossy().contains(STATE_PLACEHOLDER));
        (!is_in_state).then_some(files)
    }
}

const NOT_FOUND: &str = "was not found";

fn working_dir(launch: &Launch) -> &Path {
    match &launch.cwd {
        WorkingDir::Inherited => Path::new(""),
        WorkingDir::Home => Path::new(HOME_PLACEHOLDER), // a new home has no programs
        WorkingDir::Path(path) => path,
    }
}

/// Returns why none of the `files` can be executed.
fn find_problem(files: &[PathBuf]) -> Option<&'static str> {
    let mut problem = NOT_FOUND;
    for file in files.iter().filter(|file| !matches!(file.try_exists(), Ok(false))) {
        problem = if !is_executable(file) {
            "is not an executable file"
        } else if interpreter(file).is_some_and(|interpreter| !is_executable(&interpreter)) {
            "is a script whose interpreter (#!) was not found"
        } else {
            return None;
        };
    }
    Some(problem)
}

pub(super) fn is_executable(file: &Path) -> bool {
    file.is_file() && access(file, AccessFlags::X_OK).is_ok()
}

/// Returns the absolute path in a script's `#!` line.
pub(super) fn interpreter(file: &Path) -> Option<PathBuf> {
    shebang(file)?.into_iter().next().filter(|path| path.starts_with('/')).map(PathBuf::from)
}

/// Returns the words of a script's `#!` line. As for the kernel, a carriage return belongs to the last word.
fn shebang(file: &Path) -> Option<Vec<String>> {
    let mut start = Vec::new();
    File::open(file).ok()?.take(SHEBANG_LEN_MAX).read_to_end(&mut start).ok()?;
    let line = start.strip_prefix(b"#!")?.split(|byte| *byte == b'\n').next()?;
    let words = str::from_utf8(line).ok()?.split([' ', '\t']).filter(|word| !word.is_empty());
    Some(words.map(str::to_owned).collect())
}

/// Shortens text with white space to its first word, without the value if that word assigns a variable.
fn first_word(text: &str) -> String {
    match text.trim_start().split_once(char::is_whitespace) {
        Some((word, _)) => format!("{} ...", word.split_inclusive('=').next().unwrap_or_default()),
        None => text.to_owned(),
    }
}
