//! Resolves a route's command for one launch of a child process.

use super::caller_values;
use super::confidential::is_ordinary_variable;
use super::env_file::{self, EnvFileError};
use super::home::HOME_PLACEHOLDER;
use super::package::registry;
use super::paths::expand_home;
use super::private_folders::{FolderName, PrivateFolder, Setting};
use super::project_dir::hidden_tree;
use super::template::{ExpandError, STATE_PLACEHOLDER, Template, ValueSource};
use super::upstream::ChildCommand;
use ringway_http::headers::Headers;
use ringway_os::sys::{self, LocalPorts, Sandbox};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// A command with its references expanded. Holds secrets, and must not be logged.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Launch {
    pub program: String,
    pub arguments: Vec<String>,
    /// Added to the inherited variables.
    pub env: BTreeMap<String, String>,
    /// Variables of the node that are not inherited.
    pub withheld: BTreeSet<String>,
    pub cwd: WorkingDir,
    pub sandbox: Option<Sandbox>,
    /// The caller's folders, which the warden creates and adds to the sandbox.
    pub private_folders: Vec<PrivateFolder>,
    /// `state_dir`, if the child gets directories of its own there.
    pub state_dir: Option<PathBuf>,
    pub memory_max: Option<u64>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum WorkingDir {
    /// The node's own.
    #[default]
    Inherited,
    /// The server's home, which may get its path only when the server starts.
    Home,
    Path(PathBuf),
}

/// A command's settings can't be expanded. The text never contains the value of a reference.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    #[error("command: {0}")]
    Command(ExpandError),
    #[error("env: {name}: {cause}")]
    Env { name: String, cause: ExpandError },
    #[error("env_file {path:?}: {cause}")]
    EnvFile { path: String, cause: EnvFileError },
    #[error("cwd {path:?}: {cause}")]
    Cwd { path: String, cause: CwdError },
}

#[derive(Debug, thiserror::Error)]
pub enum CwdError {
    #[error(transparent)]
    Expand(#[from] ExpandError),
    #[error("{STATE_PLACEHOLDER} is for a command with `state`")]
    NoState,
    #[error("{HOME_PLACEHOLDER} must be the whole value")]
    MisplacedHome,
    #[error("no such directory")]
    NotFound,
}

impl ChildCommand {
    /// Returns whether the route declares that a client loses nothing with the server's process.
    pub fn keeps_nothing_in_memory(&self) -> bool {
        self.is_stateless || self.sleep_after.is_some()
    }

    /// Returns whether processes start in advance, which then have neither a caller's state nor its home.
    pub fn uses_spares(&self) -> bool {
        self.spare > 0 && !self.state.outlives_sessions() && !self.state.saves_homes
    }

    /// Returns the request's values that the command refers to.
    pub fn caller_env(&self, headers: &Headers) -> BTreeMap<String, String> {
        caller_values::read(self.request_keys.iter().cloned(), headers)
    }

    /// Expands all references, rereading files so that each child gets the current token.
    pub fn launch(
        &self,
        folder: Option<&str>,
        caller_env: &BTreeMap<String, String>,
    ) -> Result<Launch, LaunchError> {
        let folder_name = FolderName::of_caller(caller_env);
        let mut env = self.file_variables()?;
        env.extend(self.passed_variables());
        env.retain(|name, _| !self.env.contains_key(name));
        let mut withheld = self.withheld_variables();
        withheld.extend(self.installer_variables());
        for (name, text) in &self.env {
            let template = match &folder_name {
                Some(folder_name) => self.template_with_folder(text, Setting::Variable, folder_name),
                None => self.template(text),
            };
            let value = template.expand_for(folder, caller_env);
            match value.map_err(|cause| LaunchError::Env { name: name.clone(), cause })? {
                Some(value) => _ = env.insert(name.clone(), value),
                // Withhold the variable, so that a caller without a token does not inherit the node's token.
                None => _ = withheld.insert(name.clone()),
            }
        }

        let cwd = match self.cwd.as_deref() {
            None => WorkingDir::Inherited,
            Some(HOME_PLACEHOLDER) => WorkingDir::Home,
            Some(text) => self
                .working_dir_of_caller(text, folder, folder_name.as_ref())
                .map_err(|cause| LaunchError::Cwd { path: text.into(), cause })?,
        };
        let has_directories = self.is_sandboxed
            || self.home.mode.is_separate()
            || self.disk_max.is_some()
            || cwd == WorkingDir::Home;
        let private_folders = folder_name.iter().flat_map(|name| self.private_folders(name)).collect();
        let folder_name = folder_name.unwrap_or_else(FolderName::nobody);
        let argument = |text: &String| {
            self.template_with_folder(text, Setting::Argument, &folder_name)
                .expand(folder)
                .map_err(LaunchError::Command)
        };
        Ok(Launch {
            program: self.template(&self.program).expand(folder).map_err(LaunchError::Command)?,
            arguments: self.arguments.iter().map(argument).collect::<Result<_, _>>()?,
            private_folders,
            env,
            withheld,
            cwd,
            state_dir: has_directories.then(|| self.private.state_dir()),
            memory_max: self.memory_max,
            sandbox: self.is_sandboxed.then(|| self.server_sandbox()),
        })
    }

    /// Returns the launch of a tool that installs the route's package into `dir`. The tool has the operator's home and
    /// credentials, and a sandbox on every system that has a usable one.
    pub fn installer_launch(&self, program: &Path, arguments: Vec<String>, dir: &Path) -> Launch {
        let can_confine = sys::current().check_sandbox().is_ok_and(|support| support.allows_moves);
        let mut withheld = self.withheld_variables();
        registry::credential_variables().for_each(|name| _ = withheld.remove(&name));
        Launch {
            program: program.display().to_string(),
            arguments,
            env: self.operator_variables(),
            withheld,
            cwd: WorkingDir::Path(dir.to_owned()),
            state_dir: Some(self.private.state_dir()),
            memory_max: None,
            private_folders: Vec::new(),
            // A registry may be on this machine, behind a route.
            sandbox: (can_confine || self.is_sandboxed)
                .then(|| Sandbox { ports: LocalPorts::default(), ..self.node_sandbox() }),
        }
    }

    fn node_sandbox(&self) -> Sandbox {
        let private = self.private.snapshot();
        Sandbox {
            state_dir: hidden_tree(private.state_dir.unwrap_or_default()),
            files: private.files,
            ports: LocalPorts {
                unguarded: &private.unguarded_ports - &self.allowed_paths.ports,
                listed: self.allowed_paths.ports.clone(),
                user: None,
            },
            read_only: private.install_dir.iter().flat_map(|dir| dir.canonicalize()).collect(),
            ..Sandbox::default()
        }
    }

    pub(super) fn server_sandbox(&self) -> Sandbox {
        let mut sandbox = self.node_sandbox();
        self.add_allow_list(&mut sandbox);
        // The warden adds the caller's own folders.
        sandbox.folder_parents = self.private.folder_parents();
        sandbox
    }

    /// Returns the route's variables that depend on neither a caller nor a state.
    pub(super) fn operator_variables(&self) -> BTreeMap<String, String> {
        let written = self.env.iter().filter(|(_, text)| !text.contains(STATE_PLACEHOLDER));
        let mut variables = self.file_variables().unwrap_or_default();
        variables.extend(self.passed_variables());
        variables.extend(
            written.filter_map(|(name, text)| Some((name.clone(), self.template(text).expand(None).ok()?))),
        );
        variables
    }

    /// Returns the route's `cwd`, unless each server has its own.
    pub(super) fn fixed_working_dir(&self) -> Option<PathBuf> {
        let text = self.cwd.as_ref().filter(|text| !text.contains(STATE_PLACEHOLDER))?;
        self.working_dir(text, None).ok()?.canonicalize().ok()
    }

    /// Returns the variables that are on no list of this command, or that only other routes refer to.
    pub(super) fn withheld_variables(&self) -> BTreeSet<String> {
        let own = self.sources();
        let mut withheld = self.private.snapshot().variables;
        withheld.retain(|name| !own.contains(&ValueSource::Env(name.clone())));
        withheld.extend(self.unlisted_variables());
        withheld
    }

    /// Returns the first reference in the server's arguments that may be a secret.
    pub(super) fn secret_in_arguments(&self) -> Option<String> {
        self.own_arguments().find_map(|text| {
            self.template(text).sources().find_map(|source| match source {
                ValueSource::Env(name) if !is_ordinary_variable(name) => Some(format!("${{env:{name}}}")),
                ValueSource::File(path) => Some(format!("${{file:{}}}", path.display())),
                ValueSource::Env(_)
                | ValueSource::Header(_)
                | ValueSource::CallerName
                | ValueSource::Account
                | ValueSource::Claim(_) => None,
            })
        })
    }

    /// Returns the arguments without those that only the package's installer gets.
    pub(super) fn own_arguments(&self) -> impl Iterator<Item = &String> {
        self.arguments.iter().skip(self.package.as_ref().map_or(0, |package| package.arguments_start))
    }

    /// Returns the lines that may repair a start which has failed with this error. May block on files.
    pub fn start_advice(&self, error: &str) -> Vec<String> {
        self.variable_advice(error).into_iter().chain(self.path_advice()).collect()
    }

    pub(super) fn sources(&self) -> Vec<ValueSource> {
        let texts = [&self.program].into_iter().chain(&self.arguments).chain(self.env.values());
        let texts = texts.chain(&self.cwd).chain(&self.env_file);
        let templates: Vec<_> = texts.map(|text| self.template(text)).collect();
        let env_file = self.env_file.as_ref().and_then(|text| self.expand_path(text, None).ok());
        let others =
            self.passed_env.iter().cloned().map(ValueSource::Env).chain(env_file.map(ValueSource::File));
        templates.iter().flat_map(Template::sources).cloned().chain(others).collect()
    }

    pub(super) fn template(&self, text: &str) -> Template {
        Template::parse(text, &self.base)
    }

    /// A server without a caller has no private folder, and works in its home instead.
    fn working_dir_of_caller(
        &self,
        text: &str,
        folder: Option<&str>,
        name: Option<&FolderName>,
    ) -> Result<WorkingDir, CwdError> {
        if !self.names_folder(text, Setting::Cwd) {
            return self.working_dir(text, folder).map(WorkingDir::Path);
        }
        let path = self
            .template_with_folder(text, Setting::Cwd, name.unwrap_or(&FolderName::nobody()))
            .expand(folder)?;
        Ok(if name.is_some() { WorkingDir::Path(self.resolve_path(&path)) } else { WorkingDir::Home })
    }

    fn working_dir(&self, text: &str, folder: Option<&str>) -> Result<PathBuf, CwdError> {
        if text.starts_with(HOME_PLACEHOLDER) {
            return Err(CwdError::MisplacedHome);
        }
        if text.starts_with(STATE_PLACEHOLDER) {
            let path = self.template(text).expand(folder)?;
            let path = self.state.scope.map(|_| path.into()); // the warden creates it
            return path.ok_or(CwdError::NoState);
        }
        let path = self.expand_path(text, folder)?;
        if path.is_dir() { Ok(path) } else { Err(CwdError::NotFound) }
    }

    /// Returns a variable as `env` or `env_file` has it, without expanding references.
    pub(super) fn written_variable(&self, name: &str) -> Option<String> {
        self.env.get(name).cloned().or_else(|| self.file_variables().ok()?.remove(name))
    }

    /// Returns the variables of `pass_env` that the node has.
    fn passed_variables(&self) -> impl Iterator<Item = (String, String)> {
        self.passed_env.iter().filter_map(|name| Some((name.clone(), std::env::var(name).ok()?)))
    }

    fn file_variables(&self) -> Result<BTreeMap<String, String>, LaunchError> {
        let Some(text) = &self.env_file else { return Ok(BTreeMap::new()) };
        let variables =
            self.expand_path(text, None).map_err(EnvFileError::from).and_then(|path| env_file::read(&path));
        variables.map_err(|cause| LaunchError::EnvFile { path: text.clone(), cause })
    }

    pub(super) fn expand_path(&self, text: &str, folder: Option<&str>) -> Result<PathBuf, ExpandError> {
        Ok(self.resolve_path(&self.template(text).expand(folder)?))
    }

    pub(super) fn resolve_path(&self, path: &str) -> PathBuf {
        expand_home(path.as_ref()).unwrap_or_else(|| self.base.join(path))
    }
}
