//! Fuzz target for `ringway import`: its output is a valid configuration, apart from missing variables and files.

use ringway_config::{Flags, load};
use std::path::Path;

pub(super) const TOKENS: &[&str] = &[
    "\"command\":\"x\",",
    "\"url\":\"http://h/sse\",",
    "\"type\":\"sse\",",
    "\"excludeTools\":[\"*\"],",
    "\"cwd\":\"{state}\",",
    "\n[mcp_servers.c]\n",
    "\nenv_vars=['RW_A']\n",
    "\ntool_timeout_sec=1e9\n",
    "~/",
    "${RW_A}",
    "${RW_A:-b}",
    "${header:a}",
    "${input:a}",
    "{env:RW_A}",
    "$",
    "#",
    "'",
    "\\\"",
    "\\n",
    "\\u0000",
    "ä",
    "/**/",
];

/// Longer outputs are only parsed, because loading compares all pairs of routes.
const LOADED_LEN_MAX: usize = 16 * 1024;

pub fn import(bytes: &[u8]) {
    let Ok(imported) = ringway_config::import(Path::new("/nowhere-at-all/mcp.json"), bytes, None) else {
        return;
    };
    let text = &imported.toml;

    // No local file may be read.
    if text.len() > LOADED_LEN_MAX || text.contains("${file:") || text.contains("env_file") {
        return drop(toml::from_str::<toml::Table>(text).expect("TOML"));
    }

    let errors = load(Some((Path::new("/nowhere-at-all/node.toml"), text)), Flags::default()).err();
    for error in errors.unwrap_or_default().0 {
        let message = error.message.split("; provide the value").next().unwrap_or_default();
        assert!(
            message.ends_with("is not set") || message.ends_with("no such directory"),
            "{message}\n{text}"
        );
    }
}
