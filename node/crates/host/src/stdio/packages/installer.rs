//! Finds a package's installation, or makes one by running its manager under a guardian.

use super::store::{self, FILES, IN_STATE_DIR, Installation, Receipt, Vacancy};
use super::{npm, uv};
use crate::stdio::guardian::SpawnRequest;
use crate::stdio::output::run_to_end;
use crate::stdio::secrets::Secrets;
use crate::timers::{INSTALL_LOCK_POLL, INSTALL_TIMEOUT};
use proto::wire::{CommandFailure, StartFailure};
use ringway_config::{ChildCommand, Launch, Manager, Package, without_login};
use std::io;
use std::path::{Path, PathBuf};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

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

/// Returns the installation in `install_dir` if there is one. Otherwise uses `parent`, or else `state_dir`.
pub async fn install(
    command: &ChildCommand,
    package: &Package,
    parent: Option<PathBuf>,
    installers: &Semaphore,
    progress: Progress<'_>,
) -> Result<Installation, InstallError> {
    let within =
        |parent: PathBuf| Installer { command, package, dir: parent.join(store::key(package)), progress };
    if let Some(prepared) = command.private.install_dir().map(within)
        && let Some(installation) = prepared.on_disk(Installation::open).await?
        && prepared.fits_runtime(&installation.receipt).await?
    {
        return Ok(installation);
    }
    let installer = within(parent.unwrap_or_else(|| command.private.state_dir().join(IN_STATE_DIR)));
    timeout(INSTALL_TIMEOUT, installer.find_or_install(installers))
        .await
        .unwrap_or(Err(InstallError::TimedOut))
}

impl Installer<'_> {
    pub(super) fn files(&self) -> PathBuf {
        self.dir.join(FILES)
    }

    async fn find_or_install(&self, installers: &Semaphore) -> Result<Installation, InstallError> {
        loop {
            let is_stale = match self.on_disk(Installation::open).await? {
                Some(installation) if self.fits_runtime(&installation.receipt).await? => {
                    return Ok(installation);
                }
                found => found.is_some(),
            };
            let state_dir = self.command.private.state_dir();
            let take = move |dir: &Path| {
                crate::stdio::guardian::create_dir(&state_dir).and_then(|()| Vacancy::take(dir, is_stale))
            };
            let Some(vacancy) = self.on_disk(take).await? else {
                sleep(INSTALL_LOCK_POLL).await;
                continue;
            };

            // A sandbox allows no new entries beside the node's own files.
            for cache in self.command.chosen_caches() {
                let _ = self.on_disk(move |_| std::fs::create_dir_all(cache)).await;
            }
            let _permit = installers.acquire().await;
            (self.progress)(&format!("installing with {}", self.package.manager));
            let arguments =
                [self.package.options.clone(), vec!["--".to_owned()], self.specs(&vacancy.former)].concat();
            let receipt = match self.package.manager {
                Manager::Npm => npm::install(self, arguments).await?,
                Manager::Uv => uv::install(self, arguments).await?,
            };
            self.on_disk(move |_| vacancy.commit(&receipt)).await?;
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
        let secrets =
            Secrets::new(self.command, &self.command.launch(None, &Default::default()).unwrap_or_default());
        let mut quoted: Vec<String> = Vec::new();
        let report = |line: String| {
            let line = secrets.mask_referenced(&without_login(line.trim()));
            (self.progress)(&line);
            // Both tools name the cause first, after any progress.
            if !quoted.first().is_some_and(|first| {
                ["npm error", "npm ERR!", "error", "×"].iter().any(|it| first.starts_with(it))
            }) {
                quoted.clear();
            }
            quoted.extend(Some(secrets.mask_all(&line)).filter(|_| quoted.len() < QUOTED_LINES_MAX));
        };
        let request = SpawnRequest { launch, folder: Some(self.files()), ..SpawnRequest::default() };
        run_to_end(&request, OUTPUT_LEN_MAX, INSTALL_TIMEOUT, report).await.map_err(|failure| match failure {
            CommandFailure::Process(StartFailure::NotFound) => InstallError::NoTool(tool),
            CommandFailure::Process(StartFailure::Exited(_)) if !quoted.is_empty() => {
                InstallError::Tool { tool, output: quoted.join(" ").replace("npm error ", "") }
            }
            CommandFailure::TimedOut => InstallError::TimedOut,
            CommandFailure::Process(_) | CommandFailure::OutputTooLong | CommandFailure::InvalidOutput => {
                InstallError::Tool { tool, output: format!("it {failure}") }
            }
        })
    }
}
