//! Finds what a server needs beyond the system's trees in order to run: its code, its interpreter and its browser.
//!
//! Code lies beside logins, as in `~/.cargo`. So a directory is allowed only if it is an installation, a project, or
//! the place of a named script.

use super::named_paths::{is_code, is_script};
use super::program::{interpreter, is_executable};
use super::{Launch, WorkingDir, in_node_home};
use percent_encoding::percent_decode_str;
use ringway_os::sys::{Access, AllowList, PROJECT_FILES};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use walkdir::WalkDir;

/// Where version managers and installers keep programs below the home.
const TOOLCHAINS: [&str; 24] = [
    ".asdf",
    ".bun/install/global",
    ".cache/node/corepack",
    ".cache/puppeteer",
    ".cache/selenium",
    ".local/lib",
    ".local/pipx",
    ".local/share/fnm",
    ".local/share/mise",
    ".local/share/pipx",
    ".local/share/pnpm",
    ".local/share/uv/python",
    ".local/share/uv/tools",
    ".nodenv",
    ".nvm",
    ".pyenv",
    ".python-version",
    ".rbenv",
    ".rustup",
    ".sdkman/candidates",
    ".tool-versions",
    ".volta",
    "node_modules",
    "package.json",
];

/// Variables with paths of code or of certificate authorities.
const VARIABLES: [&str; 30] = [
    "ASDF_DATA_DIR",
    "AWS_CA_BUNDLE",
    "CLASSPATH",
    "CLOUDSDK_CORE_CUSTOM_CA_CERTS_FILE",
    "CONDA_PREFIX",
    "COREPACK_HOME",
    "CURL_CA_BUNDLE",
    "DOTNET_ROOT",
    "GEM_HOME",
    "GIT_SSL_CAINFO",
    "GOROOT",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
    "HTTPLIB2_CA_CERTS",
    "JAVA_HOME",
    "LD_LIBRARY_PATH",
    "LD_PRELOAD",
    "MISE_DATA_DIR",
    "NODE_EXTRA_CA_CERTS",
    "NODE_PATH",
    "PERL5LIB",
    "PUPPETEER_CACHE_DIR",
    "PYENV_ROOT",
    "PYTHONPATH",
    "REQUESTS_CA_BUNDLE",
    "RUSTUP_HOME",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
    "UV_PYTHON_INSTALL_DIR",
    "VIRTUAL_ENV",
    "VOLTA_HOME",
];
const PLAYWRIGHT: &str = "PLAYWRIGHT_BROWSERS_PATH";

/// Directories in which unrelated programs keep their files.
const SHARED_DIRS: [&str; 9] =
    ["/dev/shm", "/home", "/media", "/mnt", "/run", "/srv", "/tmp", "/var/lib", "/var/tmp"];
const DOCUMENT_DIRS: [&str; 3] = ["Desktop", "Documents", "Downloads"];

/// Returns whether a server only reads the paths in this variable.
pub(super) fn is_runtime_variable(name: &str) -> bool {
    name == "PATH" || name == PLAYWRIGHT || VARIABLES.contains(&name)
}

impl Launch {
    /// Adds what the server needs to run. `installed_bin` is the directory of its installed programs.
    ///
    /// Returns the Python modules that the server may read, but can't find, because it can't list their directory.
    pub fn allow_runtime(&self, installed_bin: Option<&Path>, list: &mut AllowList) -> Vec<PathBuf> {
        let mut programs = Vec::from_iter(list.readable.iter().filter(|path| is_code(path)).cloned());
        programs.extend(installed_bin.map(|bin| bin.join("python")));
        programs.extend(self.find_program());

        let mut runtime = Runtime { list, unlisted_modules: Vec::new() };
        for path in TOOLCHAINS.iter().filter_map(|path| in_node_home(path.as_ref())) {
            runtime.allow(&path);
        }
        for path in VARIABLES.iter().flat_map(|name| self.paths_in_variable(name)) {
            runtime.allow_installation(&path);
        }
        for dir in self
            .paths_in_variable(PLAYWRIGHT)
            .into_iter()
            .chain(in_node_home(".cache/ms-playwright".as_ref()))
        {
            // The operator's own profiles may be among the browsers.
            for entry in
                entries(&dir).filter(|entry| !entry.file_name().to_string_lossy().starts_with("mcp-"))
            {
                runtime.allow(&entry.path());
            }
        }
        for dir in self.paths_in_variable("PATH") {
            runtime.allow_programs_in(&dir);
        }
        for program in programs {
            runtime.allow_server(&program);
        }
        runtime.unlisted_modules
    }

    fn paths_in_variable(&self, name: &str) -> Vec<PathBuf> {
        let value = self.env.get(name).map(OsString::from).or_else(|| std::env::var_os(name));
        std::env::split_paths(&value.unwrap_or_default()).filter(|path| self.is_operators(path)).collect()
    }

    /// A user could have made a path in its state a link to any file.
    fn is_operators(&self, path: &Path) -> bool {
        path.is_absolute() && self.state_dir.as_ref().is_none_or(|dir| !path.starts_with(dir))
    }

    fn find_program(&self) -> Option<PathBuf> {
        let dirs = match &self.cwd {
            _ if !self.program.contains('/') => self.paths_in_variable("PATH"),
            WorkingDir::Path(cwd) => vec![cwd.clone()],
            WorkingDir::Inherited | WorkingDir::Home => vec![PathBuf::new()],
        };
        let found = dirs.iter().map(|dir| dir.join(&self.program)).find(|file| is_executable(file))?;
        std::path::absolute(found).ok().filter(|file| self.is_operators(file))
    }
}

struct Runtime<'a> {
    list: &'a mut AllowList,
    unlisted_modules: Vec<PathBuf>,
}

impl Runtime<'_> {
    /// Allows an existing path, unless that would open the home, one of its XDG directories, or a shared directory.
    fn allow(&mut self, path: &Path) {
        if let Ok(real) = path.canonicalize()
            && !self.list.permits(&real, Access::Read)
            && !self.is_too_wide(&real)
        {
            self.list.readable.insert(real);
        }
    }

    fn is_too_wide(&self, real: &Path) -> bool {
        is_shared_dir(real) || self.list.closed.iter().any(|dir| dir.starts_with(real))
    }

    /// Also allows a cache that a variable has moved, which is a closed tree of its own.
    fn allow_installation(&mut self, path: &Path) {
        let home = in_node_home("".as_ref()).and_then(|home| home.canonicalize().ok());
        if let Ok(real) = path.canonicalize()
            && self.list.is_closed(&real)
            && !is_shared_dir(&real)
            && home.is_none_or(|home| !home.starts_with(&real))
        {
            self.list.readable.insert(real);
        }
    }

    fn allow_programs_in(&mut self, dir: &Path) {
        self.allow_prefix(dir);
        let is_denied = dir.canonicalize().is_ok_and(|real| !self.list.permits(&real, Access::Read));
        if is_denied {
            self.allow(dir);
            for entry in entries(dir).filter(|entry| is_executable(&entry.path())) {
                self.allow_program(&entry.path());
            }
        }
    }

    /// Allows the installation around a directory of programs, such as a virtual environment.
    fn allow_prefix(&mut self, bin: &Path) {
        if bin.ends_with("bin") && bin.with_file_name("lib").is_dir() {
            self.allow(&bin.with_file_name("."));
            self.allow(&bin.with_file_name("lib"));
        }
        if let Some(modules) = bin.ancestors().filter(|dir| dir.ends_with("node_modules")).last() {
            self.allow(modules);
        }
    }

    /// A virtual environment's interpreter is a link, and needs the installations at both ends.
    fn allow_program(&mut self, file: &Path) {
        for path in [Some(file.to_owned()), file.canonicalize().ok()].into_iter().flatten() {
            self.allow_prefix(&path.with_file_name("."));
        }
        self.allow(file);
    }

    /// Allows a program or script that the route names, with its interpreter and its project.
    fn allow_server(&mut self, file: &Path) {
        self.allow_program(file);
        let interpreter = interpreter(file);
        if let Some(interpreter) = &interpreter {
            self.allow_program(interpreter);
        }

        let Ok(real) = file.canonicalize() else { return };
        let programs = [file, &real].into_iter().chain(interpreter.as_deref());
        for environment in BTreeSet::from_iter(programs.filter_map(|path| path.ancestors().nth(2))) {
            self.allow_editable_sources(environment);
        }
        let dir = real.with_file_name(".");
        let has_libraries = || entries(&dir).any(|entry| entry.path().extension() == Some("so".as_ref()));
        if self.list.is_closed(&real) && (is_script(&real) || has_libraries()) {
            self.allow_code_dir(&dir, &real);
        }
        for path in [file, &real] {
            let is_project = |dir: &&Path| PROJECT_FILES.iter().any(|name| dir.join(name).exists());
            if let Some(project) = path.ancestors().find(is_project) {
                self.allow_code_dir(project, &real);
            }
        }
        for dir in real.ancestors() {
            self.allow(&dir.join("node_modules"));
        }
    }

    /// Allows the projects from which a virtual environment imports the packages that were installed as editable.
    fn allow_editable_sources(&mut self, environment: &Path) {
        if !environment.join("pyvenv.cfg").exists() {
            return;
        }
        // lib/python*/site-packages/*.dist-info
        let packages = WalkDir::new(environment.join("lib")).min_depth(3).max_depth(3).into_iter().flatten();
        for package in packages.filter(|entry| entry.path().extension() == Some("dist-info".as_ref())) {
            let record = package.path().join("direct_url.json");
            // A server that can change the record, or a link on its path, could name any directory.
            let mut real_steps = record.ancestors().flat_map(Path::canonicalize);
            if !real_steps.any(|step| self.list.permits(&step, Access::Write))
                && let Some(source) = editable_source(&record)
                && !self.is_personal(&source)
                && !self.is_in_hidden_dir(&source)
            {
                self.allow(&source);
            }
        }
    }

    fn is_in_hidden_dir(&self, real: &Path) -> bool {
        let mut below_closed = self.list.closed.iter().filter_map(|dir| real.strip_prefix(dir).ok());
        below_closed.any(|path| path.ancestors().any(is_hidden))
    }

    /// Allows the directory or the project of `program`. In a personal directory, allows only code of the same kind.
    fn allow_code_dir(&mut self, dir: &Path, program: &Path) {
        let Ok(dir) = dir.canonicalize() else { return };
        if !self.is_personal(&dir) {
            return self.allow(&dir);
        }
        self.allow(&dir.join("package.json"));
        if program.parent() != Some(&dir) {
            return;
        }
        let is_python = program.extension() == Some("py".as_ref());
        for path in
            entries(&dir).map(|entry| entry.path()).filter(|path| !is_hidden(path) && !path.is_symlink())
        {
            if (is_script(&path) && path.extension() == program.extension())
                || path.join("__init__.py").exists()
            {
                self.allow(&path);
                self.unlisted_modules.extend(is_python.then_some(path));
            }
        }
    }

    fn is_personal(&self, real: &Path) -> bool {
        let is_top_level = real.parent().is_some_and(|parent| self.list.closed.contains(parent));
        let has_documents = DOCUMENT_DIRS.iter().any(|name| real.ends_with(name));
        self.is_too_wide(real) || (is_top_level && (is_hidden(real) || has_documents))
    }
}

/// Reads the real path of an editable package's project from its `direct_url.json` (PEP 610).
fn editable_source(record: &Path) -> Option<PathBuf> {
    let origin: serde_json::Value = serde_json::from_slice(&fs::read(record).ok()?).ok()?;
    let url = origin["url"].as_str().filter(|_| origin["dir_info"]["editable"] == true)?;
    let path = percent_decode_str(url.strip_prefix("file://")?).decode_utf8().ok()?;
    Path::new(&*path).canonicalize().ok()
}

fn is_shared_dir(real: &Path) -> bool {
    SHARED_DIRS.iter().any(|dir| Path::new(dir).starts_with(real))
}

fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

fn entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_an_editable_source_but_nothing_personal() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let home = dir.path().canonicalize()?;
        let tool = home.join(".local/share/uv/tools/notes");
        let record = tool.join("lib/python3.12/site-packages/notes-1.dist-info/direct_url.json");
        for file in [&record, &tool.join("pyvenv.cfg"), &tool.join("bin/notes")] {
            fs::create_dir_all(file.with_file_name(""))?;
            fs::write(file, "")?;
        }
        let link = home.join("notes");
        std::os::unix::fs::symlink(tool.join("bin/notes"), &link)?;

        for (source, is_editable, is_writable, is_allowed) in [
            ("code/my notes", true, false, true),
            ("code/my notes", false, false, false),
            ("code/my notes", true, true, false),
            ("", true, false, false),
            ("Documents", true, false, false),
            (".ssh", true, false, false),
            (".config/notes", true, false, false),
        ] {
            let source = home.join(source);
            fs::create_dir_all(&source)?;
            let url = format!("file://{}", source.display()).replace(' ', "%20");
            let origin = serde_json::json!({ "url": url, "dir_info": { "editable": is_editable } });
            fs::write(&record, origin.to_string())?;

            let writable = BTreeSet::from_iter(is_writable.then(|| tool.clone()));
            let mut list = AllowList { closed: [home.clone()].into(), writable, ..AllowList::default() };
            Runtime { list: &mut list, unlisted_modules: Vec::new() }.allow_server(&link);
            assert_eq!(list.permits(&source, Access::Read), is_allowed, "{origin}");
            assert!(!list.permits(&source, Access::Write));
        }
        Ok(())
    }
}
