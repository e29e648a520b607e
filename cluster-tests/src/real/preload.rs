//! Builds libraries that replace functions of libc in a node.

use std::process::Command;

use anyhow::{Context as _, ensure};

use super::places;

/// Compiles C source text, and returns the argument of `env` that preloads the library.
pub fn compile(source: &str) -> anyhow::Result<String> {
    let source = places::scratch_file("preload.c", source)?;
    let library = source.with_extension("so");
    let status = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    ensure!(status.context("starting cc")?.success(), "{} does not compile", source.display());
    Ok(format!("LD_PRELOAD={}", library.display()))
}
