//! Chooses a project's `state_dir`. A *project* is a configuration file.
//!
//! The user's directory goes to the first project, so that a host with one project has the same short paths as other
//! hosts. Each later project gets a directory inside it. Each directory lists the files that have run with it, and a
//! file keeps the directory that lists it.

use crate::home::HOMES;
use crate::state::{check_dir, default_dir, is_users_dir};
use nix::fcntl::{Flock, FlockArg};
use proto::id::Fingerprint;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};

/// The list of a directory's projects, with one absolute path on each line.
pub(crate) const LIST: &str = "projects";
/// The line for the projects that have stored data before the list existed.
const UNKNOWN: &str = "?";
const DIR_PREFIX: &str = "project-";

/// A project's `state_dir`.
#[derive(Clone, Debug)]
pub struct ProjectDir {
    /// The file's absolute path. `None` for a node that runs from flags or from a pipe.
    pub file: Option<PathBuf>,
    pub path: PathBuf,
    /// `None` if the default is a service's or a temporary directory, which has no projects.
    user_dir: Option<PathBuf>,
    origin: Origin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// The operator or the platform has named the directory.
    Named,
    /// The directory lists the file, or the node has no file.
    Established,
    /// The user's directory, which no project has yet.
    Vacant,
    /// A directory of its own, for a file that has never run.
    New,
}

/// The outcome of [`ProjectDir::claim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    Settled,
    /// Another project has taken the vacant directory meanwhile, so the choice must be repeated.
    Lost,
}

impl ProjectDir {
    /// Changes nothing on disk. `named` is the setting.
    pub(crate) fn choose(file: Option<&Path>, named: Option<PathBuf>) -> Self {
        let default = default_dir();
        let user_dir = is_users_dir(&default).then(|| default.clone());
        let file = file.and_then(identify);
        let (path, origin) = match (named, &user_dir, &file) {
            (Some(named), ..) => (named, Origin::Named),
            (None, None, _) => (default, Origin::Named),
            (None, Some(_), None) => (default, Origin::Established),
            (None, Some(user_dir), Some(file)) => choose_default(user_dir, file),
        };
        Self { file, path, user_dir, origin }
    }

    /// Returns whether other projects may use the directory without the operator's intent.
    pub fn is_default(&self) -> bool {
        self.origin != Origin::Named
    }

    /// Returns whether the project is about to start in an empty directory of its own.
    pub fn is_new(&self) -> bool {
        self.origin == Origin::New
    }

    pub fn has_file(&self, other: &Path) -> bool {
        self.file.as_ref().is_some_and(|file| is_same_file(file, other))
    }

    /// Returns the directories that may have been this project's, if its file has never run. Each comes with the last file
    /// that has used it, if that is known. A deployment may have copied that file, so it need not be gone.
    pub fn possible_former_dirs(&self) -> Vec<(PathBuf, Option<PathBuf>)> {
        let has_never_run = matches!(self.origin, Origin::New | Origin::Vacant);
        let Some(user_dir) = self.user_dir.as_ref().filter(|_| has_never_run) else { return Vec::new() };
        let last_file = |dir: &Path| read_list(dir).pop().filter(|file| file.is_absolute());
        all_dirs(user_dir).into_iter().map(|dir| (dir.clone(), last_file(&dir))).collect()
    }

    /// Returns the directory in which the project would start with empty states.
    pub fn empty_dir(&self) -> PathBuf {
        match (&self.user_dir, &self.file) {
            (Some(user_dir), Some(file)) => own_dir(user_dir, file),
            _ => self.path.clone(),
        }
    }

    /// Adds the file to the directory's list. Skips a directory that no default leads to, or that is unusable.
    pub fn claim(&self) -> io::Result<Claim> {
        let (Some(file), Some(user_dir)) = (&self.file, &self.user_dir) else { return Ok(Claim::Settled) };
        let dir = std::path::absolute(&self.path)?;
        let has_list = dir == *user_dir || (dir.parent() == Some(user_dir) && has_project_name(&dir));
        if !has_list || check_dir(&dir).is_err() {
            return Ok(Claim::Settled);
        }

        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let list = File::options().read(true).append(true).create(true).open(dir.join(LIST))?;
        let mut list = Flock::lock(list, FlockArg::LockExclusive).map_err(|(_, errno)| errno)?;
        let listed = read_list(&dir);
        if listed.iter().any(|other| is_same_file(file, other)) {
            return Ok(Claim::Settled);
        }
        if self.origin == Origin::Vacant && !listed.is_empty() {
            return Ok(Claim::Lost);
        }

        let mut lines = Vec::new();
        if listed.is_empty() && has_data(&dir) {
            writeln!(lines, "{UNKNOWN}")?;
        }
        lines.extend(file.as_os_str().as_bytes());
        lines.push(b'\n');
        list.write_all(&lines)?;
        list.sync_all()?;
        Ok(Claim::Settled)
    }
}

/// Returns the tree that servers must not see: `state_dir`, together with the directories of the user's other projects.
pub(crate) fn hidden_tree(state_dir: PathBuf) -> PathBuf {
    let is_nested = |parent: &&Path| {
        has_project_name(&state_dir) && !state_dir.is_symlink() && parent.join(LIST).is_file()
    };
    state_dir.parent().filter(is_nested).map(Path::to_owned).unwrap_or(state_dir)
}

fn choose_default(user_dir: &Path, file: &Path) -> (PathBuf, Origin) {
    let lists_file = |dir: &PathBuf| read_list(dir).iter().any(|other| is_same_file(file, other));
    if let Some(dir) = all_dirs(user_dir).into_iter().find(lists_file) {
        (dir, Origin::Established)
    } else if read_list(user_dir).is_empty() {
        (user_dir.to_owned(), Origin::Vacant)
    } else {
        (own_dir(user_dir, file), Origin::New)
    }
}

fn own_dir(user_dir: &Path, file: &Path) -> PathBuf {
    let hash = Fingerprint::from_bytes(file.as_os_str().as_bytes()).0 as u32;
    user_dir.join(format!("{DIR_PREFIX}{hash:08x}"))
}

/// Returns the path under which a file is listed. Links stay, because a deployment may point one at each new release.
fn identify(file: &Path) -> Option<PathBuf> {
    let mut file = std::path::absolute(file).ok()?;
    // The path must outlast the working directory from which `..` has led away.
    if file.components().any(|part| part == Component::ParentDir) {
        file = file.parent()?.canonicalize().ok()?.join(file.file_name()?);
    }
    (file.is_file() && !file.as_os_str().as_bytes().contains(&b'\n')).then_some(file)
}

fn is_same_file(file: &Path, other: &Path) -> bool {
    file == other || file.canonicalize().is_ok_and(|real| other.canonicalize().is_ok_and(|it| it == real))
}

/// Returns the projects' own directories, and then the user's.
fn all_dirs(user_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(user_dir).into_iter().flatten().flatten();
    let mut dirs = Vec::from_iter(entries.map(|entry| entry.path()).filter(|dir| has_project_name(dir)));
    dirs.sort();
    dirs.push(user_dir.to_owned());
    dirs
}

fn has_project_name(dir: &Path) -> bool {
    dir.file_name().is_some_and(|name| name.as_bytes().starts_with(DIR_PREFIX.as_bytes()))
}

/// An unreadable list counts as empty, and [`ProjectDir::claim`] reports it.
pub(crate) fn read_list(dir: &Path) -> Vec<PathBuf> {
    parse_list(&fs::read(dir.join(LIST)).unwrap_or_default())
}

pub(crate) fn parse_list(bytes: &[u8]) -> Vec<PathBuf> {
    let lines = bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    lines.map(|line| OsStr::from_bytes(line).into()).collect()
}

fn has_data(dir: &Path) -> bool {
    let mut names = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.any(|name| name == HOMES || name.as_bytes().starts_with(b"store-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    struct User(tempfile::TempDir);

    impl User {
        fn dir(&self) -> PathBuf {
            self.0.path().join("state")
        }

        fn choose(&self, name: &str) -> io::Result<ProjectDir> {
            let file = self.0.path().join(name);
            fs::write(&file, "")?;
            let (path, origin) = choose_default(&self.dir(), &file);
            Ok(ProjectDir { file: Some(file), path, user_dir: Some(self.dir()), origin })
        }

        fn start(&self, name: &str) -> io::Result<PathBuf> {
            let project = self.choose(name)?;
            assert_eq!(project.claim()?, Claim::Settled);
            Ok(project.path)
        }
    }

    #[test]
    fn file_keeps_its_directory() -> io::Result<()> {
        let user = User(tempfile::tempdir()?);
        assert_eq!(user.start("first")?, user.dir());
        let own = user.start("second")?;
        assert_eq!(own.parent(), Some(&*user.dir()));
        assert_ne!(user.start("third")?, own);

        assert_eq!(user.start("second")?, own);
        std::os::unix::fs::symlink("second", user.0.path().join("link"))?;
        assert_eq!(user.start("link")?, own);
        assert_eq!([own, user.dir()].map(hidden_tree), [user.dir(), user.dir()]);
        Ok(())
    }

    #[test]
    fn reads_and_continues_a_released_list() -> io::Result<()> {
        let user = User(tempfile::tempdir()?);
        fs::create_dir(user.dir())?;
        fs::write(user.dir().join("projects"), "?\n/srv/ringway/ringway.toml\n")?;
        let dir_of = |file: &str| choose_default(&user.dir(), file.as_ref()).0;
        assert_eq!(dir_of("/srv/ringway/ringway.toml"), user.dir());
        assert_eq!(dir_of("/srv/ringway/other.toml"), user.dir().join("project-94b22a4c"));
        Ok(())
    }

    #[test]
    fn only_one_project_gets_the_vacant_directory() -> io::Result<()> {
        let user = User(tempfile::tempdir()?);
        let (one, other) = (user.choose("one")?, user.choose("other")?);
        assert_eq!([one.claim()?, other.claim()?], [Claim::Settled, Claim::Lost]);
        assert!(user.choose("other")?.is_new());
        Ok(())
    }

    #[test]
    fn any_data_may_belong_to_a_file_that_has_never_run() -> io::Result<()> {
        let user = User(tempfile::tempdir()?);
        fs::create_dir_all(user.dir().join("store-1"))?;
        assert_eq!(user.choose("first")?.possible_former_dirs(), [(user.dir(), None)]);
        assert_eq!(user.start("first")?, user.dir());

        let own = user.start("second")?;
        let [first, second] = ["first", "second"].map(|name| Some(user.0.path().join(name)));
        assert_eq!(user.choose("third")?.possible_former_dirs(), [(own, second), (user.dir(), first)]);
        assert!(user.choose("first")?.possible_former_dirs().is_empty());
        Ok(())
    }
}
