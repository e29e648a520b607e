//! Runs the SDK drivers in `cluster-tests/clients` and parses their reports. Each driver documents its checks.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use serde::Deserialize;
use tokio::process::{Child, Command};

use super::{places, prepared, process};

/// The MCP SDK that a driver uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sdk {
    PythonV1,
    TypeScriptV1,
}

impl Sdk {
    pub const ALL: [Sdk; 2] = [Sdk::PythonV1, Sdk::TypeScriptV1];
}

/// The MCP transport that a driver uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    StreamableHttp,
    /// HTTP+SSE (2024-11-05). The configured URLs are the stream endpoints.
    HttpSse,
}

/// The tool that a driver's sessions call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    /// The fixture's per-session counter. Each call must return the next integer.
    Count,
    /// server-everything's echo and sum tools, plus each other MCP feature once per session.
    Everything,
    /// Only server-everything's echo and sum tools.
    Echo,
}

/// The configuration of one SDK driver run.
#[derive(Debug, Clone)]
pub struct DriverConfig {
    /// Each session sends its requests to these URLs round robin.
    pub urls: Vec<String>,
    pub sessions: usize,
    /// Sequential calls per session.
    pub calls: usize,
    /// Number of concurrent sessions.
    pub concurrency: usize,
    pub tool: Tool,
    pub transport: Transport,
    /// Delay between the calls of a session.
    pub pace: Duration,
    /// A bearer token file, reread for each request.
    pub token_file: Option<PathBuf>,
    /// The driver is killed and the run fails after this time.
    pub deadline: Duration,
}

impl DriverConfig {
    /// Configures four concurrent sessions with 25 unpaced calls each.
    pub fn new(urls: Vec<String>, tool: Tool) -> DriverConfig {
        DriverConfig {
            urls,
            sessions: 4,
            calls: 25,
            concurrency: 4,
            tool,
            transport: Transport::StreamableHttp,
            pace: Duration::ZERO,
            token_file: None,
            deadline: Duration::from_secs(120),
        }
    }

    /// Configures `sessions` concurrent sessions with `pace` between their calls.
    pub fn paced(urls: Vec<String>, tool: Tool, sessions: usize, pace: Duration) -> DriverConfig {
        DriverConfig { sessions, concurrency: sessions, pace, ..DriverConfig::new(urls, tool) }
    }

    /// Runs each SDK in turn, and asserts that every call and check succeeds.
    pub async fn assert_all_sdks_pass(&self) {
        for sdk in Sdk::ALL {
            self.run(sdk).await.expect("a report").assert_all_passed(self);
        }
    }

    /// Calls [`DriverConfig::start`] for each SDK.
    pub async fn start_all_sdks(&self) -> anyhow::Result<Vec<RunningDriver>> {
        let mut drivers = Vec::new();
        for sdk in Sdk::ALL {
            drivers.push(self.start(sdk).await?);
        }
        Ok(drivers)
    }

    /// Runs the driver to completion. Fails only if there is no report, which the caller must check.
    pub async fn run(&self, sdk: Sdk) -> anyhow::Result<Report> {
        let mut command = self.command(sdk)?;
        command.stdin(Stdio::null());
        self.spawn(sdk, command)?.report().await
    }

    /// Runs the driver over TLS, trusting the CA certificate in the PEM file `authority`.
    pub async fn run_trusting(&self, sdk: Sdk, authority: &Path) -> anyhow::Result<Report> {
        let mut command = self.command(sdk)?;
        command.env("SSL_CERT_FILE", authority).env("NODE_EXTRA_CA_CERTS", authority).stdin(Stdio::null());
        self.spawn(sdk, command)?.report().await
    }

    /// Starts a driver whose sessions keep calling until `RunningDriver::finish`. Ignores `calls`.
    pub async fn start(&self, sdk: Sdk) -> anyhow::Result<RunningDriver> {
        anyhow::ensure!(self.concurrency == self.sessions, "endless sessions must all run concurrently");
        let mut command = self.command(sdk)?;
        command.arg("--until-eof").stdin(Stdio::piped());
        self.spawn(sdk, command)
    }

    fn spawn(&self, sdk: Sdk, mut command: Command) -> anyhow::Result<RunningDriver> {
        // Log to a file, since an unread pipe would fill up and block the driver.
        let log = places::scratch("driver")?.join("stderr.log");
        command.stdout(Stdio::piped()).stderr(File::create(&log).context("creating the driver's log")?);
        process::die_with_parent(&mut command);
        let child = command.spawn().with_context(|| format!("starting the driver {sdk:?}"))?;
        Ok(RunningDriver { sdk, child, log, deadline: self.deadline })
    }

    fn command(&self, sdk: Sdk) -> anyhow::Result<Command> {
        let mut command = match sdk {
            Sdk::PythonV1 => {
                let mut python = Command::new(prepared::python("python")?);
                python.arg(places::client_sources().join("python").join("drive.py")).args(["--label", "py"]);
                python
            }
            Sdk::TypeScriptV1 => {
                let mut node = Command::new("node");
                node.arg(prepared::npm("typescript")?.dir.join("drive.mjs")).args(["--label", "ts"]);
                node
            }
        };
        command.args(["--url", &self.urls.join(",")]);
        command.args(["--sessions", &self.sessions.to_string(), "--calls", &self.calls.to_string()]);
        command.args(["--concurrency", &self.concurrency.to_string()]);
        command.args(["--pace-ms", &self.pace.as_millis().to_string()]);
        if let Some(file) = &self.token_file {
            command.arg("--token-file").arg(file);
        }
        command.args(match self.transport {
            Transport::StreamableHttp => ["--transport", "streamable"],
            Transport::HttpSse => ["--transport", "sse"],
        });
        command.args(match self.tool {
            Tool::Count => ["--tool", "count"].as_slice(),
            Tool::Everything => ["--tool", "echo"].as_slice(),
            Tool::Echo => ["--tool", "echo", "--brief"].as_slice(),
        });
        Ok(command)
    }
}

/// A running SDK driver. Dropping it kills the process without a report.
#[derive(Debug)]
pub struct RunningDriver {
    sdk: Sdk,
    child: Child,
    log: PathBuf,
    deadline: Duration,
}

impl RunningDriver {
    /// Stops the sessions and returns the report.
    pub async fn finish(mut self) -> anyhow::Result<Report> {
        drop(self.child.stdin.take());
        self.report().await
    }

    async fn report(self) -> anyhow::Result<Report> {
        let RunningDriver { sdk, child, log, deadline } = self;
        let output = tokio::time::timeout(deadline, child.wait_with_output())
            .await
            .map_err(|_| anyhow::anyhow!("the driver {sdk:?} has not ended within {deadline:?}"))??;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let line = stdout.lines().rfind(|line| line.starts_with('{'));
        let report = line.and_then(|line| serde_json::from_str(line).ok());
        report.with_context(|| {
            let stderr = std::fs::read_to_string(&log).unwrap_or_default();
            format!("the driver {sdk:?} ended with {} and no report\n{stdout}\n{stderr}", output.status)
        })
    }
}

/// A driver's results, summed over all sessions.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub client: String,
    pub sessions: usize,
    /// Calls that received a response.
    pub calls: usize,
    /// The first few error messages.
    pub errors: Vec<String>,
    pub error_count: usize,
    /// Responses with an incorrect result.
    pub wrong: usize,
    /// Errors in which the gateway reported a lost call.
    pub lost: usize,
    /// Responses per owner node (`ringway-node`).
    pub nodes: BTreeMap<String, usize>,
    /// Responses without an owner that began after 1 s or more, when Ringway starts a stream by itself.
    pub slow_streams: usize,
    /// Responses per hop count (`ringway-hops`).
    pub hops: BTreeMap<String, usize>,
    /// Responses per method and status, such as `POST 202`.
    pub statuses: BTreeMap<String, usize>,
    /// Number of sessions that passed each of [`Report::CHECKS`].
    pub checks: BTreeMap<String, usize>,
}

impl Report {
    /// The checks that a driver runs once per session with `Tool::Everything`.
    pub const CHECKS: [&str; 8] =
        ["ping", "tools", "resource", "progress", "sampling", "listening", "roots", "logging"];

    /// Asserts that at least one call was made and none failed.
    pub fn assert_no_errors(&self) {
        assert_eq!((self.error_count, self.wrong), (0, 0), "{self:#?}");
        assert!(self.calls > 0, "{self:#?}");
    }

    /// Asserts that every configured call and check succeeded.
    pub fn assert_all_passed(&self, driver: &DriverConfig) {
        self.assert_no_errors();
        assert_eq!(
            (self.sessions, self.calls),
            (driver.sessions, driver.sessions * driver.calls),
            "{self:#?}"
        );
        if driver.tool == Tool::Everything {
            for check in Report::CHECKS {
                assert_eq!(self.checks.get(check), Some(&driver.sessions), "{check}: {self:#?}");
            }
        }
    }

    pub fn response_count(&self) -> usize {
        self.statuses.values().sum()
    }

    /// Returns the fraction of forwarded responses among those that report a hop count.
    pub fn forwarded_share(&self) -> f64 {
        let all: usize = self.hops.values().sum();
        let forwarded = all - self.hops.get("0").copied().unwrap_or(0);
        forwarded as f64 / all.max(1) as f64
    }
}
