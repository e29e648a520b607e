//! Writes configurations and secrets.

use anyhow::ensure;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

/// Creates a file that only its owner can read. Fails if the file exists.
pub(crate) fn create_private(file: &Path, content: &[u8]) -> anyhow::Result<()> {
    let mut output = File::options().write(true).create_new(true).mode(0o600).open(file)?;
    let written = output.write_all(content).and_then(|()| output.sync_all());
    Ok(written.inspect_err(|_| _ = fs::remove_file(file))?)
}

/// Replaces the content in one step, since a node may be watching. Keeps the owner, the permissions and any symlink.
pub(crate) fn replace(file: &Path, old: &[u8], new: &[u8]) -> anyhow::Result<()> {
    let file = file.canonicalize()?;
    ensure!(fs::read(&file)? == old, "it has changed meanwhile");
    let metadata = file.metadata()?;
    // A sandbox hides this name too.
    let mut staged = file.clone().into_os_string();
    staged.push(format!(".{}", std::process::id()));
    let mut output = File::options().write(true).create_new(true).mode(0o600).open(&staged)?;
    let mut write = || {
        output.write_all(new)?;
        fchown(&output, Some(metadata.uid()), Some(metadata.gid()))?;
        output.set_permissions(metadata.permissions())?;
        output.sync_all()?;
        fs::rename(&staged, &file)
    };
    Ok(write().inspect_err(|_| _ = fs::remove_file(&staged))?)
}
