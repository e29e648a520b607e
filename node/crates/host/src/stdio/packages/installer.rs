//! Finds a package's installation, or makes one by running its manager under a guardian.

use super::store::{self, FILES, IN_STATE_DIR, Installation, Receipt, Vacancy};
use super::{npm, uv};
use crate::stdio::guardian::{SpawnRequest, create_dir};
use crate::stdio::output::run_to_end;
use crate::stdio::secrets::Secrets;
use crate::timers::{INSTALL_LOCK_POLL, INSTALL_TIMEOUT};
use proto::wire::{CommandFailure, StartFailure};
use ringway_config::{ChildCommand, Launch, Manager, OwnCopy, Package, without_login};
use std::io;
use std::path::{Path, PathBuf};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

const OUTPUT_LEN_MAX: u64 = 16 << 20;
const QUOTED_LINES_MAX: usize = 4;

/// The texts contain no secrets.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("{0} was not found")]
    NoTool(String),
    #[error("{tool} failed: {output}")]
    Tool { tool: String, output: String },
    #[error("it did not finish within {} minutes", INSTALL_TIMEOUT.as_secs() / 60)]
    TimedOut,
    #[error(
        "can't tell whether the name means your own program, because {0}, or write NAME@VERSION for the registry's package"
    )]
    Ambiguous(&'static str),
    #[error("the route has changed")]
    Cancelled,
    #[error(transparent)]
    Io(#[from] io::Error),
}

type Progress<'a> = &'a (dyn Fn(&str) + Sync);

pub(super) struct Installer<'a> {
    command: &'a ChildCommand,
    pub(super) package: &'a Package,
    dir: PathBuf,
    progress: Progress<'a>,
}

/// Returns what the launcher would run: the operator's own copy, an installation, or else a new one in `parent` or
/// `state_dir`.
pub async fn install(
    command: &ChildCommand,
    package: &Package,
    parent: Option<PathBuf>,
    installers: &Semaphore,
    progress: Progress<'_>,
) -> Result<Installation, InstallError> {
    let Places { state_dir, own, all } = Places::new(command, parent);
    let installer = Installer { command, package, dir: own.clone(), progress };
    // A node can't change `install_dir`, which may have been filled with a builder's settings.
    let image = command.private.install_dir().filter(|dir| *dir != own);
    let existing = installer
        .find(&all, move |place, package| {
            let latest = store::latest_in(place, package).filter(|_| Some(place) == image.as_deref());
            [store::dir_in(place, package)].into_iter().chain(latest).collect()
        })
        .await?;
    if existing.is_none() {
        // `ringway tools` may install into the directory of a node that has yet to be upgraded.
        let state_dir = state_dir.clone();
        installer.on_disk(move |_| ringway_config::preserve_earlier_traces(&state_dir)).await?;
        installer.create_caches().await;
    }
    let installed = match (installer.find_own_copy(existing.is_none()).await, existing) {
        (Ok(Some(copy)), _) => return Ok(Installation::of_own_copy(copy)),
        (Ok(None), Some(installation)) => {
            if installation.dir.starts_with(&own) {
                let _ = installer.reserve().await; // an installation works on a read-only disk too
            }
            return Ok(installation);
        }
        (Ok(None), None) => {
            installer.on_disk(move |_| create_dir(&state_dir)).await?;
            Installer { dir: installer.reserve().await?, ..installer }.find_or_install(installers).await
        }
        (Err(error), _) => Err(error),
    };
    let Err(error) = installed else { return installed };
    // An offline host must survive its upgrade.
    match installer.find(&all, |place, package| vec![place.join(store::key_in_0_6(package))]).await {
        Ok(Some(former)) if !former.receipt.has_whole_key => Ok(keep(former, &error)),
        Ok(_) | Err(_) => Err(error),
    }
}

/// Returns the package's installation with earlier inputs, or else the `error` of installing it with the present ones.
pub(super) async fn fall_back(
    command: &ChildCommand,
    package: &Package,
    error: InstallError,
) -> Result<Installation, InstallError> {
    let Places { own, all, .. } = Places::new(command, None);
    let installer = Installer { command, package, dir: own, progress: &|_| {} };
    let earlier = |place: &Path, package: &Package| {
        Vec::from_iter(store::latest_in(place, package).filter(|dir| *dir != store::dir_in(place, package)))
    };
    match installer.find(&all, earlier).await {
        Ok(Some(former)) => Ok(keep(former, &error)),
        Ok(None) | Err(_) => Err(error),
    }
}

fn keep(former: Installation, error: &InstallError) -> Installation {
    tracing::warn!(%error, "can't install with the route's present settings; keeping {former} until the next start");
    former
}

/// The directories that may have installations.
struct Places {
    state_dir: PathBuf,
    /// Gets the new installations.
    own: PathBuf,
    /// In the order of the search.
    all: Vec<PathBuf>,
}

impl Places {
    fn new(command: &ChildCommand, parent: Option<PathBuf>) -> Self {
        let trial = command.private.trial_stores();
        let state_dir = trial.as_ref().map_or_else(|| command.private.state_dir(), |trial| trial.own.clone());
        let own = parent.unwrap_or_else(|| state_dir.join(IN_STATE_DIR));
        let configured = trial.and_then(|trial| Some(trial.configured?.join(IN_STATE_DIR)));
        let all =
            [command.private.install_dir(), configured, Some(own.clone())].into_iter().flatten().collect();
        Self { state_dir, own, all }
    }
}

/// Runs `work` when it is its turn. The wait does not count against the timeout.
async fn in_turn<T>(
    installers: &Semaphore,
    work: impl Future<Output = Result<T, InstallError>>,
) -> Result<T, InstallError> {
    let _permit = installers.acquire().await;
    timeout(INSTALL_TIMEOUT, work).await.unwrap_or(Err(InstallError::TimedOut))
}

impl Installer<'_> {
    pub(super) fn files(&self) -> PathBuf {
        self.dir.join(FILES)
    }

    /// Returns whether the installation is made for an image or another host.
    pub(super) fn is_in_install_dir(&self) -> bool {
        self.command.private.install_dir().is_some_and(|dir| self.dir.starts_with(dir))
    }

    /// Returns the first usable installation among the directories that `select` chooses in each place.
    async fn find(
        &self,
        places: &[PathBuf],
        select: impl Fn(&Path, &Package) -> Vec<PathBuf> + Send + 'static,
    ) -> Result<Option<Installation>, InstallError> {
        let (places, package) = (places.to_vec(), self.package.clone());
        let list =
            move |_: &Path| Ok(Vec::from_iter(places.iter().flat_map(|place| select(place, &package))));
        for dir in self.on_disk(list).await? {
            let there = Installer { dir, ..*self };
            if let Some(installation) = there.on_disk(Installation::open).await?
                && there.fits_runtime(&installation.receipt).await?
            {
                return Ok(Some(installation));
            }
        }
        Ok(None)
    }

    /// Returns the package's directory in this installer's, which is a place for installations.
    async fn reserve(&self) -> io::Result<PathBuf> {
        let package = self.package.clone();
        self.on_disk(move |place| store::reserve(place, &package)).await
    }

    async fn find_own_copy(&self, may_ask_registry: bool) -> Result<Option<OwnCopy>, InstallError> {
        let must_know = may_ask_registry && self.package.may_be_own_program();
        if must_know && self.package.lacks_project_dir() {
            return Err(InstallError::Ambiguous("the route's cwd is missing; create it and reload"));
        }
        let Some((program, arguments)) = self.package.own_copy_question(may_ask_registry) else {
            return Ok(None);
        };
        let state_dir = self.command.private.state_dir();
        self.on_disk(move |_| create_dir(&state_dir)).await?;
        let project = self.package.project_dir.as_deref().unwrap_or("/".as_ref());
        let launch = self.command.installer_launch(&program, arguments, project);
        let request = SpawnRequest { launch, ..SpawnRequest::default() };
        let mut stderr = Stderr::new(self.command);
        let output =
            run_to_end(&request, OUTPUT_LEN_MAX, INSTALL_TIMEOUT, |line| drop(stderr.add(&line))).await;
        let tool = self.package.manager.to_string();
        let answer = match output {
            Ok(answer) => String::from_utf8_lossy(&answer).into_owned(),
            // An installation could succeed a moment later, and would then be of the copy's namesake.
            Err(failure @ CommandFailure::Process(StartFailure::Exited(OwnCopy::UNKNOWN)))
                if may_ask_registry =>
            {
                return Err(stderr.explain(tool, failure));
            }
            Err(CommandFailure::Process(StartFailure::Exited(OwnCopy::OLD_NPM))) if must_know => {
                return Err(InstallError::Ambiguous("npm is older than version 9; update npm"));
            }
            Err(CommandFailure::Process(StartFailure::Exited(_) | StartFailure::NotFound)) => {
                return Ok(None);
            }
            Err(failure) => return Err(stderr.explain(tool, failure)),
        };
        let package = self.package.clone();
        Ok(self.on_disk(move |_| Ok(package.own_copy(&answer))).await?)
    }

    async fn find_or_install(&self, installers: &Semaphore) -> Result<Installation, InstallError> {
        let began = Instant::now();
        loop {
            let is_stale = match self.on_disk(Installation::open).await? {
                Some(installation) if self.fits_runtime(&installation.receipt).await? => {
                    return Ok(installation);
                }
                found => found.is_some(),
            };
            // Another process that installs has its own timeout, but one that uses a stale installation has none.
            if is_stale && began.elapsed() > INSTALL_TIMEOUT {
                return Err(InstallError::TimedOut);
            }
            let Some(vacancy) = self.on_disk(move |dir| Vacancy::take(dir, is_stale)).await? else {
                sleep(INSTALL_LOCK_POLL).await;
                continue;
            };
            let receipt = in_turn(installers, self.run_manager(&vacancy.former)).await?;
            self.on_disk(move |_| vacancy.commit(&Receipt { has_whole_key: true, ..receipt })).await?;
        }
    }

    /// A sandbox allows no new entries beside the node's own files. The tool reports a cache that it can't use.
    async fn create_caches(&self) {
        for cache in self.command.chosen_caches() {
            let _ = self.on_disk(move |_| std::fs::create_dir_all(cache)).await;
        }
    }

    async fn run_manager(&self, former: &Receipt) -> Result<Receipt, InstallError> {
        (self.progress)(&format!("installing with {}", self.package.manager));
        let arguments = [self.package.options.clone(), vec!["--".to_owned()], self.specs(former)].concat();
        match self.package.manager {
            Manager::Npm => npm::install(self, arguments).await,
            Manager::Uv => uv::install(self, arguments).await,
        }
    }

    /// A rebuild for another interpreter keeps the `former` versions.
    fn specs(&self, former: &Receipt) -> Vec<String> {
        let specs = self.package.specs.iter().map(|spec| {
            let name = self.package.split(spec).map(|(name, _)| name);
            let known = former
                .packages
                .iter()
                .find(|(known, _)| former.packages.len() == 1 || Some(&**known) == name);
            known
                .and_then(|(_, version)| self.package.pinned(spec, version))
                .unwrap_or_else(|| spec.text.clone())
        });
        specs.collect()
    }

    async fn fits_runtime(&self, receipt: &Receipt) -> Result<bool, InstallError> {
        let present = match self.package.manager {
            _ if receipt.runtime.is_none() => None,
            Manager::Npm => Some(npm::runtime(self).await?),
            Manager::Uv => uv::runtime(&self.files().join(&receipt.bin)),
        };
        Ok(present == receipt.runtime)
    }

    /// Runs blocking `work` on the installation's directory.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let dir = self.dir.clone();
        let done = tokio::task::spawn_blocking(move || work(&dir)).await?;
        done.map_err(|error| io::Error::new(error.kind(), format!("{error} (in {})", self.dir.display())))
    }

    pub(super) fn launch(&self, program: &Path, fixed: &[&str], arguments: Vec<String>) -> Launch {
        let arguments = fixed.iter().map(|word| (*word).to_owned()).chain(arguments).collect();
        self.command.installer_launch(program, arguments, &self.files())
    }

    /// Returns a tool's stdout, and reports its stderr as progress.
    pub(super) async fn run(&self, launch: Launch) -> Result<Vec<u8>, InstallError> {
        let tool = launch.program.rsplit('/').next().unwrap_or_default().to_owned();
        let mut stderr = Stderr::new(self.command);
        let request = SpawnRequest { launch, folder: Some(self.files()), ..SpawnRequest::default() };
        let report = |line: String| (self.progress)(&stderr.add(&line));
        let output = run_to_end(&request, OUTPUT_LEN_MAX, INSTALL_TIMEOUT, report).await;
        output.map_err(|failure| stderr.explain(tool, failure))
    }
}

/// The lines of a tool's stderr that explain its failure.
struct Stderr {
    secrets: Secrets,
    quoted: Vec<String>,
}

impl Stderr {
    fn new(command: &ChildCommand) -> Self {
        let launch = command.launch(None, &Default::default()).unwrap_or_default();
        Self { secrets: Secrets::new(command, &launch), quoted: Vec::new() }
    }

    /// Returns the line as it may be logged.
    fn add(&mut self, line: &str) -> String {
        let line = self.secrets.mask_referenced(&without_login(line.trim()));
        // Both tools name the cause first, after any progress.
        let is_cause =
            |first: &String| ["npm error", "npm ERR!", "error", "×"].iter().any(|it| first.starts_with(it));
        if !self.quoted.first().is_some_and(is_cause) {
            self.quoted.clear();
        }
        if self.quoted.len() < QUOTED_LINES_MAX {
            self.quoted.push(self.secrets.mask_all(&line));
        }
        line
    }

    fn explain(self, tool: String, failure: CommandFailure) -> InstallError {
        match failure {
            CommandFailure::Process(StartFailure::NotFound) => InstallError::NoTool(tool),
            CommandFailure::Process(StartFailure::Exited(_)) if !self.quoted.is_empty() => {
                InstallError::Tool { tool, output: self.quoted.join(" ").replace("npm error ", "") }
            }
            CommandFailure::TimedOut => InstallError::TimedOut,
            CommandFailure::Process(_) | CommandFailure::OutputTooLong | CommandFailure::InvalidOutput => {
                InstallError::Tool { tool, output: format!("it {failure}") }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn hung_installation_does_not_time_out_the_next_one() {
    let installers = Semaphore::new(1);
    let slow = async {
        sleep(INSTALL_TIMEOUT / 2).await;
        Ok(())
    };
    let outcomes =
        tokio::join!(in_turn::<()>(&installers, std::future::pending()), in_turn(&installers, slow));
    assert!(matches!(outcomes, (Err(InstallError::TimedOut), Ok(()))));
}
