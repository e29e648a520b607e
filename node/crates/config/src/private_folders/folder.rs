//! One caller's folder, which the warden creates before it starts a server.

use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::{Mode, mkdirat};
use ringway_os::sys::Access;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct PrivateFolder {
    /// The real path of the parent, and the folder's name.
    pub path: PathBuf,
    pub(super) access: Access,
    /// The directories that the route names in the folder, as relative paths.
    pub(super) directories: Vec<PathBuf>,
}

impl PrivateFolder {
    /// Creates the folder and its directories, as far as they are missing. Fails if the folder is a link.
    pub fn create(&self) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        // Without a sandbox, any caller's server could have left a link here.
        if self.path.symlink_metadata()?.is_symlink() {
            return Err(Errno::ELOOP.into());
        }

        for directory in &self.directories {
            // The contents are the caller's, who needs a running server to repair them.
            let _ = self.create_directory(directory);
        }
        Ok(())
    }

    /// Follows no link, since this process is not confined.
    fn create_directory(&self, relative: &Path) -> nix::Result<()> {
        let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let mut dir = open(&self.path, flags, Mode::empty())?;
        for component in relative.components().filter(|component| *component != Component::CurDir) {
            let Component::Normal(name) = component else { break };
            match mkdirat(&dir, name, Mode::S_IRWXU) {
                Ok(()) | Err(Errno::EEXIST) => dir = openat(&dir, name, flags, Mode::empty())?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
