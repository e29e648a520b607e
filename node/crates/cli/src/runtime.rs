//! The runtime and error type shared by all commands.

use ringway_os::random;
use ringway_text::escape_unprintable;

/// Why a command failed.
#[derive(Debug)]
pub enum CliError {
    /// A runtime failure: exit code 1.
    Running(anyhow::Error),
    /// A failure that the output has described: exit code 1.
    Reported,
    /// Invalid usage or configuration: exit code 2.
    Usage(String),
    /// Another node has this node's name: exit code 3.
    NameTaken(anyhow::Error),
    /// A signal has ended the command before it had a result: exit code 130.
    Interrupted,
}

/// These constructors escape the message, which may quote a server.
impl CliError {
    pub fn usage(message: impl AsRef<str>) -> Self {
        Self::Usage(format!("ringway: {}", escape_unprintable(message.as_ref())))
    }

    pub(crate) fn failure(message: impl AsRef<str>) -> Self {
        Self::Running(anyhow::anyhow!("{}", escape_unprintable(message.as_ref())))
    }
}

impl From<anyhow::Error> for CliError {
    fn from(error: anyhow::Error) -> Self {
        Self::Running(error)
    }
}

/// Returns eight random hexadecimal digits.
pub(super) fn random_hex() -> anyhow::Result<String> {
    Ok(data_encoding::HEXLOWER.encode(&random::<4>()?))
}

/// Builds a single-threaded runtime. A node [starts](ringway_runtime::cores::start) more threads.
pub fn build_runtime() -> Result<tokio::runtime::Runtime, CliError> {
    ringway_runtime::cores::build_runtime().map_err(|error| CliError::Running(error.into()))
}
