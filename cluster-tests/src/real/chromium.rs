//! Chromium, for `browser` and for the MCP server that drives a browser.

use std::path::PathBuf;

use serde_json::json;

use super::places;
use super::prepared;

/// What a browser tries by itself goes nowhere on a machine without a network, and is not what is tested.
pub(super) const FLAGS: [&str; 7] = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
];

/// The command of an MCP server over stdio with a browser of its own.
pub fn playwright_stdio() -> anyhow::Result<Vec<String>> {
    let (npm, browser) = (prepared::npm("typescript")?, prepared::program("chromium")?);
    let launch =
        json!({"headless": true, "executablePath": browser, "args": FLAGS, "chromiumSandbox": false});
    let config = json!({"browser": {"browserName": "chromium", "isolated": true, "launchOptions": launch}});
    let dir = places::scratch("playwright")?;
    let path = dir.join("config.json");
    std::fs::write(&path, config.to_string())?;
    let script = npm.module("@playwright/mcp/cli.js");
    let words = ["node".into(), script, "--config".into(), path, "--output-dir".into(), dir];
    Ok(words.iter().map(|word: &PathBuf| word.to_string_lossy().into_owned()).collect())
}
