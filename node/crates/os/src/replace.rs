//! Replaces a small file of the node whole or not at all.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Writes a file durably, and creates its directory for this user alone. Blocks.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let dir = path.with_file_name("");
    DirBuilder::new().mode(0o700).recursive(true).create(&dir)?;
    // Several nodes may share the file, so each process has its own temporary one.
    let temporary = path.with_extension(std::process::id().to_string());
    let mut file = File::create(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    File::open(dir)?.sync_all()
}
