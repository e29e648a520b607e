//! Finds out what a restart would meet, by loading the configuration and its files as a starting node does.

use super::problem::{Kind, Problems};
use crate::timers::{CERTIFICATE_NOTICE, PROBE_TIMEOUT};
use anyhow::Context;
use ringway_auth::NODE_KEY_FILE_CHECKS;
use ringway_config::{self as config, AuditTarget, Config, FixedSetting, Flags, OwnAddress};
use ringway_gateway::timers::STATUS_INTERVAL;
use ringway_lifecycle::reload::{self, ConfigSource};
use ringway_os::Fault;
use ringway_runtime::{MutexExt, awake};
use ringway_state::Store;
use ringway_text::join_list;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

pub struct RestartCheck {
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
    pub fn new(config: &Config, source: &ConfigSource, peer_port: u16) -> Arc<Self> {
        Arc::new(Self {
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
        let checked = self.load().and_then(|config| {
            check_certificate(&config, &mut problems);
            check_edition(&config, &mut problems);
            self.check_resources(&config).map(|()| config.fixed_settings())
        });
        match checked {
            Err(error) => {
                _ = problems.add(
                    Kind::RestartWouldFail,
                    format!("{error:#}"),
                    "correct this before you restart the node",
                )
            }
            // A file that a reload refuses, such as an empty one, is no reason to restart.
            Ok(_) if Fault::current().iter().any(|fault| fault.setting() == reload::SUBJECT) => {}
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

    fn check_resources(&self, config: &Config) -> anyhow::Result<()> {
        // The default `state_dir` is the first usable one, so a restart could leave the data behind.
        let in_use = self.flags.private.state_dir();
        if in_use != config.state_folders.parent && in_use.exists() {
            config::check_dir(&in_use)?;
        }
        if config.check_state_dir()?.is_none() && config.routes.iter().any(|route| route.needs_state_dir()) {
            Store::check(&config.state_folders.parent).context("state_dir")?;
        }
        if let Some(AuditTarget::File { path, .. }) = &config.audit {
            let existing =
                if path.exists() { path.clone() } else { std::path::absolute(path)?.with_file_name("") };
            nix::unistd::access(&existing, nix::unistd::AccessFlags::W_OK)
                .with_context(|| format!("audit {}", path.display()))?;
        }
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
        for route in &config.routes {
            if let Some(problem) = route
                .command()
                .filter(|command| command.package.is_none())
                .and_then(|command| command.program_warning())
            {
                anyhow::bail!("the command of {} would not start: {problem}", route.path);
            }
        }
        Ok(())
    }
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

fn check_edition(config: &Config, problems: &mut Problems) {
    if !config.exposing_routes.is_empty() {
        let routes = join_list(&config.exposing_routes);
        let cause = format!(
            "users' servers at {routes} can read the node's secrets, because the file's edition has no sandbox"
        );
        let remedy = format!(
            "write edition = \"{}\" at the top of the file, or sandbox = false to accept the risk",
            config::Edition::LATEST
        );
        problems.add(Kind::SecretsExposed, cause, remedy);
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
