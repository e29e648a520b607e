//! Resolves the paths in settings, flags and environment variables. A leading `~` is the home of this process's user.

use std::path::{Path, PathBuf};

/// Resolves a path that is relative to `base_dir`, or else to the working directory.
///
/// A path that exists below a folder named `~` may hold stored data, and stays in use.
pub fn resolve_path(base_dir: Option<&Path>, path: impl AsRef<Path>) -> PathBuf {
    let literal = base_dir.unwrap_or(Path::new("")).join(&path);
    match expand_home(path.as_ref()) {
        Some(expanded) if literal.symlink_metadata().is_err() => expanded,
        Some(_) | None => literal,
    }
}

/// Returns `None` unless the first component of `path` is `~`.
pub(crate) fn expand_home(path: &Path) -> Option<PathBuf> {
    let below = path.strip_prefix("~").ok()?;
    Some(std::env::home_dir()?.join(below))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tilde_is_the_home_unless_the_literal_path_exists() -> std::io::Result<()> {
        let (base, home) = (tempfile::tempdir()?, std::env::home_dir().expect("a home"));
        let base = base.path();
        assert_eq!(resolve_path(Some(base), "~"), home);

        std::fs::create_dir_all(base.join("~/old"))?;
        assert_eq!(resolve_path(Some(base), "~/new"), home.join("new"));
        for literal in ["~/old", "~ann/a", "./~/a", "a/~"] {
            assert_eq!(resolve_path(Some(base), literal), base.join(literal));
        }
        Ok(())
    }
}
