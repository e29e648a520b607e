//! Chromium launch options for `browser` and the Playwright MCP server.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::{places, prepared};

/// Disables the sandbox, the GPU and Chromium's background network traffic.
pub(super) const FLAGS: [&str; 7] = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
];

/// Returns the command line of a Playwright MCP server that uses stdio and its own browser.
pub fn playwright_stdio() -> anyhow::Result<Vec<String>> {
    let output_dir = places::scratch("playwright-output")?;
    Ok([
        playwright(&places::scratch("playwright")?, true)?,
        vec!["--output-dir".to_owned(), output_dir.display().to_string()],
    ]
    .concat())
}

/// Returns a stand-in for `npx`, which skips the package's name and starts Playwright with a lasting profile.
pub fn playwright_script() -> anyhow::Result<PathBuf> {
    let dir = places::scratch("playwright")?;
    let path = dir.join("npx");
    std::fs::write(
        &path,
        format!("#!/bin/sh\nshift\nexec '{}' \"$@\"\n", playwright(&dir, false)?.join("' '")),
    )?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Lets each command of `config` read a [`playwright_script`], and the installed servers that such scripts run.
pub fn with_script_readable(config: &str, script: &Path) -> anyhow::Result<String> {
    let paths = [script, &prepared::npm("typescript")?.dir].map(|path| path.with_file_name(""));
    Ok(config.replace("\ncommand = ", &format!("\nreadable = {paths:?}\ncommand = ")))
}

/// Writes the server's settings into `dir`.
fn playwright(dir: &Path, is_isolated: bool) -> anyhow::Result<Vec<String>> {
    let npm = prepared::npm("typescript")?;
    let browser = prepared::program("chromium")?;
    let launch =
        json!({"headless": true, "executablePath": browser, "args": FLAGS, "chromiumSandbox": false});
    let config =
        json!({"browser": {"browserName": "chromium", "isolated": is_isolated, "launchOptions": launch}});
    let path = dir.join("config.json");
    std::fs::write(&path, config.to_string())?;
    let script = npm.module("@playwright/mcp/cli.js");
    let words = ["node".into(), script, "--config".into(), path];
    Ok(words.iter().map(|word: &PathBuf| word.to_string_lossy().into_owned()).collect())
}
