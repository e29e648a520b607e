//! Runs processes under valgrind's callgrind, and reads instructions and allocations from its profiles.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::process::Command;

use cluster_tests::real::{places, prepared};

/// A command normally takes less than a second.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// The prefixes of mimalloc's allocating functions.
const ALLOCATORS: [&str; 4] = ["mi_malloc", "mi_zalloc", "mi_calloc", "mi_realloc"];

/// The work that a process has done.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Counts {
    /// Instructions in user space.
    pub(super) instructions: f64,
    /// Allocations and reallocations.
    pub(super) allocations: f64,
}

impl Counts {
    /// Parses a profile that was written without compressed names.
    fn parse(profile: &str) -> anyhow::Result<Counts> {
        let mut instructions = None;
        let mut allocations = 0.0;
        let mut caller = "";
        let mut callee = "";
        for line in profile.lines() {
            if let Some(total) = line.strip_prefix("summary:") {
                instructions = Some(first_number(total)?);
            } else if let Some(name) = line.strip_prefix("fn=") {
                caller = name;
            } else if let Some(name) = line.strip_prefix("cfn=") {
                callee = name;
            } else if let Some(calls) = line.strip_prefix("calls=")
                && ALLOCATORS.iter().any(|prefix| callee.starts_with(prefix))
                && !caller.trim_start_matches('_').starts_with("mi_")
            {
                allocations += first_number(calls)?;
            }
        }
        Ok(Counts { instructions: instructions.context("no summary line")?, allocations })
    }
}

fn first_number(text: &str) -> anyhow::Result<f64> {
    let word = text.split_whitespace().next().unwrap_or_default();
    word.parse().with_context(|| format!("expected a number, found `{text}`"))
}

/// The installed valgrind, and a directory for its files.
#[derive(Debug)]
pub(super) struct Callgrind {
    valgrind: PathBuf,
    vgdb: PathBuf,
    dir: PathBuf,
}

impl Callgrind {
    pub(super) fn find() -> anyhow::Result<Callgrind> {
        let find = |name| {
            let missing = format!("{name} is not installed; on Debian: `apt-get install valgrind`");
            prepared::program(name).ok().context(missing)
        };
        Ok(Callgrind { valgrind: find("valgrind")?, vgdb: find("vgdb")?, dir: places::scratch("callgrind")? })
    }

    /// Returns the command prefix that runs a program under callgrind.
    pub(super) fn wrapper(&self) -> Vec<String> {
        let flags = ["--quiet", "--tool=callgrind", "--compress-strings=no", "--compress-pos=no"];
        let mut words = vec![self.valgrind.display().to_string()];
        words.extend(flags.map(str::to_owned));
        words.push(format!("--callgrind-out-file={}", self.dir.join("%p.out").display()));
        words.push(self.pipes_flag());
        words
    }

    /// Resets the counts of a process.
    pub(super) async fn reset(&self, pid: libc::pid_t) -> anyhow::Result<()> {
        self.send(pid, "zero").await
    }

    /// Saves the profile since the last reset as `file`, and returns its counts.
    pub(super) async fn dump(&self, pid: libc::pid_t, file: &Path) -> anyhow::Result<Counts> {
        self.send(pid, "dump").await?;
        // callgrind appends a serial number. Earlier dumps have been removed.
        let prefix = format!("{pid}.out.");
        let mut entries = std::fs::read_dir(&self.dir)?.flatten();
        let dump = entries.find(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
        let dump = dump.context("callgrind wrote no profile")?.path();
        let profile = std::fs::read_to_string(&dump)?;
        std::fs::remove_file(&dump)?;
        std::fs::write(file, &profile).with_context(|| format!("writing {}", file.display()))?;
        Counts::parse(&profile).with_context(|| format!("parsing {}", file.display()))
    }

    /// Sends a monitor command and waits until callgrind has run it.
    async fn send(&self, pid: libc::pid_t, command: &str) -> anyhow::Result<()> {
        let mut vgdb = Command::new(&self.vgdb);
        vgdb.args([&self.pipes_flag(), &format!("--pid={pid}"), command]);
        let output = tokio::time::timeout(COMMAND_TIMEOUT, vgdb.kill_on_drop(true).output()).await;
        let output = output.with_context(|| format!("`vgdb {command}` timed out"))??;
        ensure!(output.status.success(), "`vgdb {command}`: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// Keeps valgrind's pipes out of `/tmp`, where a killed process would leave them.
    fn pipes_flag(&self) -> String {
        format!("--vgdb-prefix={}", self.dir.join("vgdb").display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_only_calls_into_the_allocator() {
        let profile = "events: Ir\nsummary: 9000\n\n\
            fn=ringway::serve\n24 34\n\
            cfi=prim.h\ncfn=mi_malloc\ncalls=17 409\n24 511\n\
            cfn=mi_free\ncalls=100 1\n25 300\n\
            cfn=mi_realloc_aligned\ncalls=3 7\n26 90\n\n\
            fn=mi_realloc_aligned\ncfn=mi_malloc_aligned\ncalls=3 1\n7 60\n\n\
            fn=_mi_theap_realloc_zero\ncfn=mi_malloc\ncalls=3 409\n7 60\n\n\
            fn=ringway::parse\ncfn=mi_zalloc\ncalls=1 5\n9 40\n";
        let counts = Counts::parse(profile).expect("a valid profile");
        assert_eq!(counts, Counts { instructions: 9000.0, allocations: 21.0 });
    }

    #[test]
    fn rejects_incomplete_profile() {
        assert!(Counts::parse("events: Ir\n").is_err());
        assert!(Counts::parse("summary: many\n").is_err());
    }
}
