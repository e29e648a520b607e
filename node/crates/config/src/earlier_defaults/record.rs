//! Tells which projects of a `state_dir` are *undecided*: an earlier version may have run them, and this one has not.
//!
//! Earlier versions don't record their edition. The first node of this version therefore lists all projects that the
//! directory has had, and each project leaves that list when it starts.

use crate::home::HOMES;
use crate::project_dir::{self, ProjectDir};
use crate::state::check_dir;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Has one project on each line. Hidden, so that it outlasts `rm -r DIR/*`.
const RECORD: &str = ".undecided-projects";
/// The line for the nodes that run from flags.
const WITHOUT_FILE: &str = "-";
/// The line for all projects, until a node lists them.
const ALL: &str = "*";
/// How the names begin that only a node creates. Other commands use `state_dir` too, as for packages.
const NODE_ENTRIES: [&str; 5] = [HOMES, "issuer-keys-", project_dir::LIST, "running-", "store-"];

pub(super) fn is_undecided(project: &ProjectDir) -> bool {
    if project.is_new() {
        return possible_former_files(project).next().is_some();
    }
    let undecided = undecided_in(&project.path);
    undecided.iter().any(|line| line == Path::new(ALL) || names(line, project))
}

pub(super) fn save_choice(project: &ProjectDir) -> io::Result<()> {
    let dir = &project.path;
    if check_dir(dir).is_err() {
        return Ok(()); // the node reports that, and leaves no traces either
    }

    for (former_dir, gone) in possible_former_files(project) {
        remove(&former_dir, |line| line == gone)?;
    }
    remove(dir, |line| names(line, project))
}

/// Records the traces of an earlier node, before a command other than a node adds files that would cover them.
pub fn preserve_earlier_traces(state_dir: &Path) -> io::Result<()> {
    if has_traces_of_node(state_dir) && read(state_dir).is_none() {
        write(state_dir, &[ALL.into()])
    } else {
        Ok(())
    }
}

/// Returns the undecided files that are gone, with their directories. A project that seems new may be one of them.
fn possible_former_files(project: &ProjectDir) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    let gone_files = project.possible_former_dirs().into_iter().filter_map(|(dir, gone)| Some((dir, gone?)));
    gone_files.filter(|(dir, gone)| undecided_in(dir).contains(gone))
}

fn remove(dir: &Path, is_decided: impl Fn(&Path) -> bool) -> io::Result<()> {
    let mut undecided = undecided_in(dir);
    undecided.retain(|line| line != Path::new(ALL) && !is_decided(line));
    if read(dir).as_ref() == Some(&undecided) { Ok(()) } else { write(dir, &undecided) }
}

/// Returns the lines of the record, with the known projects after [`ALL`].
fn undecided_in(dir: &Path) -> Vec<PathBuf> {
    // In this order, because a node that starts meanwhile writes the record before anything else.
    let was_used = has_traces_of_node(dir);
    let mut lines = read(dir).unwrap_or_else(|| if was_used { vec![ALL.into()] } else { Vec::new() });
    if lines == [Path::new(ALL)] {
        lines.extend(project_dir::read_list(dir));
        lines.push(WITHOUT_FILE.into());
    }
    lines
}

fn names(line: &Path, project: &ProjectDir) -> bool {
    if project.file.is_some() { project.has_file(line) } else { line == Path::new(WITHOUT_FILE) }
}

fn has_traces_of_node(dir: &Path) -> bool {
    // A node without saved state leaves only this trace: it has added a file at its start, and removed it at its end.
    let was_changed = dir.metadata().and_then(|it| Ok(it.modified()? > it.created()?)).unwrap_or(false);

    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let names = Vec::from_iter(entries.map(|entry| entry.file_name()).filter(|name| name != "lost+found"));
    let is_of_node = |name: &[u8]| NODE_ENTRIES.iter().any(|start| name.starts_with(start.as_bytes()));
    (was_changed && names.is_empty()) || names.iter().any(|name| is_of_node(name.as_bytes()))
}

fn read(dir: &Path) -> Option<Vec<PathBuf>> {
    fs::read(dir.join(RECORD)).ok().map(|bytes| project_dir::parse_list(&bytes))
}

/// If two projects write at once, one of them stays undecided until its next start.
fn write(dir: &Path, undecided: &[PathBuf]) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let id = u64::from_ne_bytes(ringway_os::random().map_err(io::Error::other)?);
    let staged = dir.join(format!("{RECORD}.{id:x}"));
    let mut file = File::create_new(&staged)?;
    let mut replace = || {
        for project in undecided {
            file.write_all(&[project.as_os_str().as_bytes(), b"\n"].concat())?;
        }
        file.sync_all()?;
        fs::rename(&staged, dir.join(RECORD))?;
        File::open(dir)?.sync_all()
    };
    replace().inspect_err(|_| _ = fs::remove_file(&staged))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, SystemTime};

    fn project(dir: &Path, file: Option<&str>) -> io::Result<ProjectDir> {
        let file = file.map(|name| dir.join(name));
        if let Some(file) = &file {
            fs::write(file, "")?;
        }
        Ok(ProjectDir::choose(file.as_deref(), Some(dir.join("state"))))
    }

    #[test]
    fn only_traces_of_a_node_make_a_project_undecided() -> io::Result<()> {
        for (entry, expected) in
            [("lost+found", false), ("installed", false), ("store-1", true), ("running-c-a", true)]
        {
            let dir = tempfile::tempdir()?;
            let shop = project(dir.path(), Some("shop"))?;
            assert!(!is_undecided(&shop));

            fs::create_dir_all(shop.path.join(entry))?;
            File::open(&shop.path)?.set_modified(SystemTime::UNIX_EPOCH)?;
            assert_eq!(is_undecided(&shop), expected, "{entry}");
        }
        Ok(())
    }

    #[test]
    fn emptied_directory_was_used() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let shop = project(dir.path(), Some("shop"))?;
        fs::create_dir(&shop.path)?;
        assert!(!is_undecided(&shop));

        File::open(&shop.path)?.set_modified(SystemTime::now() + Duration::from_secs(1))?;
        preserve_earlier_traces(&shop.path)?;
        fs::create_dir(shop.path.join("installed"))?;
        assert_eq!(is_undecided(&shop), shop.path.metadata()?.created().is_ok());
        save_choice(&shop)?;
        assert!(!is_undecided(&shop));
        Ok(())
    }

    #[test]
    fn own_traces_make_no_project_undecided() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let shop = project(dir.path(), Some("shop"))?;
        save_choice(&shop)?;
        fs::create_dir(shop.path.join("store-1"))?;
        assert!(!is_undecided(&shop) && !is_undecided(&project(dir.path(), None)?));
        Ok(())
    }

    #[test]
    fn each_earlier_project_chooses_once() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let mut projects = Vec::new();
        for file in [Some("shop"), Some("blog"), None] {
            projects.push(project(dir.path(), file)?);
        }
        fs::create_dir(&projects[0].path)?;
        fs::write(projects[0].path.join("projects"), format!("{0}/shop\n{0}/blog\n", dir.path().display()))?;

        for project in &projects {
            assert!(is_undecided(project));
            save_choice(project)?;
            assert!(!is_undecided(project));
        }
        assert!(!is_undecided(&project(dir.path(), Some("later"))?));
        Ok(())
    }
}
