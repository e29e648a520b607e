//! Paths of the workspace, the cargo target directory and per-test scratch directories.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Context as _;

/// Returns the workspace root, as of compile time.
pub fn workspace() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.parent().unwrap_or(package).to_path_buf()
}

/// Returns the source directory of the SDK drivers.
pub fn client_sources() -> PathBuf {
    workspace().join("cluster-tests").join("clients")
}

/// Returns the cargo target directory: `CARGO_TARGET_DIR` if absolute, otherwise the running program's nearest ancestor
/// with a `CACHEDIR.TAG`.
pub fn target() -> PathBuf {
    if let Some(named) = std::env::var_os("CARGO_TARGET_DIR").map(PathBuf::from)
        && named.is_absolute()
    {
        return named;
    }
    let tagged = std::env::current_exe().ok().and_then(|exe| {
        exe.ancestors().find(|dir| dir.join("CACHEDIR.TAG").is_file()).map(Path::to_path_buf)
    });
    tagged.unwrap_or_else(|| workspace().join("target"))
}

/// Creates an empty directory for one test under the target directory. It remains after the run, for reading logs.
pub fn scratch(label: &str) -> anyhow::Result<PathBuf> {
    let dir = scratch_path(label)?;
    std::fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
    Ok(dir)
}

/// Writes a file into a new scratch directory and returns its path.
pub fn scratch_file(name: &str, contents: impl AsRef<[u8]>) -> anyhow::Result<PathBuf> {
    let file = scratch(name)?.join(name);
    std::fs::write(&file, contents).with_context(|| format!("writing {}", file.display()))?;
    Ok(file)
}

/// Like [`scratch`], but does not create the directory.
pub(super) fn scratch_path(label: &str) -> anyhow::Result<PathBuf> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let run = format!("run-{}", std::process::id());
    let dir = target().join("real").join(run).join(format!("{number:03}-{label}"));
    // Process ids are reused, so remove leftovers of an earlier run.
    if dir.exists() {
        std::fs::remove_dir_all(&dir).with_context(|| format!("clearing {}", dir.display()))?;
    }
    Ok(dir)
}
