//! Finds out what a restart would meet, by loading the configuration and its files as a starting node does.

use super::problem::{Kind, Problems};
use crate::timers::{CERTIFICATE_NOTICE, PROBE_TIMEOUT};
use anyhow::{Context, anyhow};
use ringway_admin_api::Problem;
use ringway_auth::NODE_KEY_FILE_CHECKS;
use ringway_backup::Repository;
use ringway_config::{self as config, AuditTarget, Config, FixedSetting, Flags, OwnAddress};
use ringway_gateway::callers::blocks;
use ringway_gateway::timers::STATUS_INTERVAL;
use ringway_host::Host;
use ringway_lifecycle::reload::{self, ConfigSource};
use ringway_os::Condition;
use ringway_runtime::{MutexExt, awake};
use ringway_state::Store;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

const STATE_DIR: &str = "state_dir";

/// The setting or route that would fail, and why.
type Obstacle = (String, anyhow::Error);

pub struct RestartCheck {
    host: Arc<Host>,
    /// The path by which this process was started.
    program: Option<PathBuf>,
    file: Option<PathBuf>,
    flags: Flags,
    fixed: Vec<FixedSetting>,
    /// The ports that this node would release.
    own_ports: Vec<u16>,
    /// When the latest check has ended. Locked during a check, so that a hanging disk holds only one thread.
    checked_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
    found: Mutex<Problems>,
}

impl RestartCheck {
    pub fn new(config: &Config, source: &ConfigSource, peer_port: u16, host: Arc<Host>) -> Arc<Self> {
        Arc::new(Self {
            host,
            program: started_program(),
            file: source.file.as_ref().and_then(|file| file.paths().next()).map(Into::into),
            flags: source.flags.clone(),
            fixed: config.fixed_settings(),
            own_ports: addresses(config).map(|(_, address)| address.port()).chain([peer_port]).collect(),
            checked_at: Arc::default(),
            found: Mutex::default(),
        })
    }

    /// Returns the previous result if that is recent.
    pub(super) async fn run(self: &Arc<Self>) -> Problems {
        let checking = async {
            let (mut checked_at, this) = (self.checked_at.clone().lock_owned().await, self.clone());
            if checked_at.is_none_or(|time| time.elapsed() >= STATUS_INTERVAL) {
                let check = move || {
                    let found = this.find_problems();
                    *this.found.locked() = found;
                    *checked_at = Some(Instant::now());
                };
                let _ = tokio::task::spawn_blocking(check).await;
            }
        };
        let finished = awake::timeout_at(awake::Instant::now() + PROBE_TIMEOUT, checking).await;
        let mut problems = self.found.locked().clone();
        if finished.is_err() {
            let cause = "the configuration and its files were not read in time, so a restart may fail";
            problems.add(
                Kind::CheckUnfinished,
                cause,
                "check the disks and mounts of these files, and the machine's load",
            );
        }
        problems
    }

    fn find_problems(&self) -> Problems {
        let mut problems = Problems::default();
        let checked = self.load().map_err(blame(reload::SUBJECT)).and_then(|config| {
            check_certificate(&config, &mut problems);
            check_secrets(&config, &mut problems);
            check_inodes(&config, &mut problems);
            self.check_resources(&config).map(|()| config.fixed_settings())
        });
        match checked {
            Err((subject, error)) => {
                let remedy = "correct this before you restart the node";
                problems.add(Kind::RestartWouldFail, format!("{error:#}"), remedy).subject = Some(subject);
            }
            // A file that a reload refuses, such as an empty one, is no reason to restart.
            Ok(_) if has_condition(reload::SUBJECT) => {}
            Ok(wanted) => {
                for ((setting, in_use), (_, in_file)) in
                    self.fixed.iter().zip(&wanted).filter(|(old, new)| old != new)
                {
                    let cause = format!("the configuration has {in_file}, and the node still uses {in_use}");
                    let caution = if setting.starts_with("backup") {
                        "a new key needs a new url; if both are right, "
                    } else {
                        ""
                    };
                    problems
                        .add(
                            Kind::RestartNeeded,
                            cause,
                            format!("{caution}drain and restart the nodes one by one"),
                        )
                        .subject = Some((*setting).to_owned());
                }
            }
        }
        problems
    }

    fn load(&self) -> anyhow::Result<Config> {
        let path = self.file.as_deref();
        let source =
            || path.map_or_else(|| "the configuration".to_owned(), |path| path.display().to_string());
        let text = path.map(std::fs::read).transpose().with_context(source)?;
        // A new process has hidden nothing yet, and the check must not change what this one hides.
        let flags = Flags { private: Default::default(), ..self.flags.clone() };
        config::load_file(path.zip(text.as_deref()), flags, NODE_KEY_FILE_CHECKS)
            .map_err(anyhow::Error::msg)
            .with_context(source)
    }

    fn check_resources(&self, config: &Config) -> Result<(), Obstacle> {
        check_state_dir(config).map_err(blame(STATE_DIR))?;
        check_audit_file(config).map_err(blame("audit"))?;
        self.check_addresses(config).map_err(blame("address"))?;
        if let Some(settings) = &config.backup {
            Repository::new(settings).map_err(|error| blame("backup")(error.into()))?;
        }
        if !has_condition(STATE_DIR) {
            blocks::read_file(&blocks::file_of(config)).map_err(blame(STATE_DIR))?;
        }
        self.check_program().map_err(blame("program"))?;
        for route in &config.routes {
            let Some(command) = route.command() else { continue };
            let installed = self.host.children.packages.program_file(command);
            if let Some(problem) = command.missing_file(installed.as_deref()) {
                return Err((
                    route.path.clone(),
                    anyhow!("the command of {} would not start: {problem}", route.path),
                ));
            }
        }
        Ok(())
    }

    /// An upgrade replaces the file, which is fine. A supervisor can't start what has been removed.
    fn check_program(&self) -> anyhow::Result<()> {
        let Some(program) = &self.program else { return Ok(()) };
        nix::unistd::access(program, nix::unistd::AccessFlags::X_OK)
            .with_context(|| format!("the node's own program {}", program.display()))
    }

    fn check_addresses(&self, config: &Config) -> anyhow::Result<()> {
        for (setting, address) in addresses(config) {
            let port = if self.own_ports.contains(&address.port()) { 0 } else { address.port() };
            let (tried, name) = (SocketAddr::new(address.ip(), port), || format!("{setting} {address}"));
            // A host may have no spare port, which this node would not need.
            let judge = |bound: io::Result<()>| match bound {
                Err(error) if port != address.port() && error.kind() == io::ErrorKind::AddrInUse => Ok(()),
                other => other,
            };
            if setting != "peer" {
                judge(TcpListener::bind(tried).map(drop)).with_context(name)?;
            }
            if matches!(setting, "peer" | "dns_listen") {
                judge(UdpSocket::bind(tried).map(drop)).with_context(name)?;
            }
        }
        Ok(())
    }
}

/// Unlike `current_exe`, keeps a symbolic link, which an upgrade may point elsewhere.
fn started_program() -> Option<PathBuf> {
    let name = PathBuf::from(std::env::args_os().next()?);
    let candidates = if name.components().count() > 1 {
        vec![name]
    } else {
        std::env::split_paths(&std::env::var_os("PATH")?).map(|dir| dir.join(&name)).collect()
    };
    std::path::absolute(candidates.into_iter().find(|path| path.is_file())?).ok()
}

/// Makes one problem of a restart that would fail, and of a problem with the same cause.
pub(super) fn join_with_cause(problems: &mut Problems) {
    let Some(index) = problems.0.iter().position(|problem| Kind::RestartWouldFail.is(problem)) else {
        return;
    };
    let restart = problems.0.remove(index);
    match problems.0.iter_mut().find(|problem| explains(problem, &restart)) {
        Some(problem) if problem.cause.contains(&restart.cause) || is_about(problem, reload::SUBJECT) => {
            problem.cause += "; a restart would fail";
        }
        Some(problem) => problem.cause += &format!("; a restart would fail: {}", restart.cause),
        None => problems.0.push(restart),
    }
}

fn explains(problem: &Problem, restart: &Problem) -> bool {
    match restart.subject.as_deref().unwrap_or_default() {
        reload::SUBJECT => Kind::FileRefused.is(problem) || Kind::NoKeys.is(problem),
        STATE_DIR => Kind::DiskDown.is(problem),
        // A reload refuses a changed command that does not start.
        route if route.starts_with('/') => {
            (Kind::RouteDown.is(problem) && is_about(problem, route))
                || (Kind::FileRefused.is(problem) && problem.cause.starts_with(&format!("{route}: ")))
        }
        _ => false,
    }
}

fn is_about(problem: &Problem, subject: &str) -> bool {
    problem.subject.as_deref() == Some(subject)
}

fn blame(subject: &str) -> impl FnOnce(anyhow::Error) -> Obstacle {
    move |error| (subject.to_owned(), error)
}

fn has_condition(subject: &str) -> bool {
    Condition::current().iter().any(|condition| condition.subject() == subject)
}

fn check_state_dir(config: &Config) -> anyhow::Result<()> {
    config.check_state_dir()?;
    // A node may start without the directory, and would then leave behind the states that this node has there.
    if config.routes.iter().any(|route| route.needs_state_dir()) && !has_condition(STATE_DIR) {
        config::check_dir(&config.state_folders.parent)?;
        Store::check(&config.state_folders.parent).context(STATE_DIR)?;
    }
    Ok(())
}

fn check_audit_file(config: &Config) -> anyhow::Result<()> {
    let Some(AuditTarget::File { path, .. }) = &config.audit else { return Ok(()) };
    let existing = if path.exists() { path.clone() } else { std::path::absolute(path)?.with_file_name("") };
    nix::unistd::access(&existing, nix::unistd::AccessFlags::W_OK)
        .with_context(|| format!("audit {}", path.display()))
}

fn check_certificate(config: &Config, problems: &mut Problems) {
    let Some(tls) = &config.tls else { return };
    let (kind, fault, time) = match (tls.violated_date(Duration::ZERO), tls.violated_date(CERTIFICATE_NOTICE))
    {
        (Some(time), _) if time.elapsed().is_ok() => (Kind::CertificateExpired, "expired on", time),
        (Some(time), _) => (Kind::CertificateExpired, "is not valid before", time),
        (None, Some(time)) => (Kind::CertificateExpiring, "expires on", time),
        (None, None) => return,
    };
    let cause = format!("{} {fault} {}", tls.cert.display(), httpdate::fmt_http_date(time));
    problems.add(kind, cause, "renew the certificate; the node reloads the file by itself");
}

fn check_inodes(config: &Config, problems: &mut Problems) {
    let dir = &config.state_folders.parent;
    // Some file systems have no fixed number of inodes, and report none.
    if nix::sys::statvfs::statvfs(dir).is_ok_and(|disk| disk.files() > 0 && disk.files_available() == 0) {
        let cause = format!("the disk of {} has no free inodes, so no file can be created", dir.display());
        problems.add(Kind::DiskStrained, cause, "delete files on that disk, or add inodes");
    }
}

fn check_secrets(config: &Config, problems: &mut Problems) {
    if let Some(file) = config.secret_file.as_deref().and_then(config::OpenFile::check) {
        problems.add(Kind::SecretsExposed, file.cause, file.remedy);
    }
}

/// Returns the addresses that a node binds, with their settings.
fn addresses(config: &Config) -> impl Iterator<Item = (&'static str, SocketAddr)> {
    let peer = match &config.for_peers {
        config::PeerAddresses::Derived(peer) => Some(peer),
        configured @ (config::PeerAddresses::Same(_)
        | config::PeerAddresses::Separate { .. }
        | config::PeerAddresses::Advertised(_)) => configured.peer(),
    };
    let peer = peer.map(|peer| match *peer {
        OwnAddress::Literal(address) => ("peer", address),
        OwnAddress::Named(_, port) | OwnAddress::Detected(port) => {
            ("peer", (Ipv4Addr::UNSPECIFIED, port).into())
        }
    });
    let dns = config.dns.as_ref().map(|dns| ("dns_listen", dns.listen));
    [("listen", config.listen), ("admin", config.admin)].into_iter().chain(peer).chain(dns)
}
