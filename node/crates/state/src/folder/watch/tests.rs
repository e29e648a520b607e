use super::*;
use crate::Processes;
use crate::disk::pack::hash;
use crate::folder::working;
use crate::test_util::ThisProcess;
use nix::sys::stat::{Mode, UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use proptest::prelude::*;
use std::fs::{self, Permissions};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Few names, so that operations collide. `a.b` sorts between `a` and `a/b` as a string, but not as a path.
const PATHS: [&str; 12] =
    ["a", "a/a", "a/a/f", "a/b", "a/f", "a.b", "b", "b/a", "b/f", "f", "g", "../outside"];

struct Folder {
    parent: tempfile::TempDir,
    dir: File,
    watch: FolderWatch,
    snapshot: Snapshot,
    open_files: Vec<File>,
    /// Files that are mapped, and have no descriptor. Each is written once, since only the first write to a page sets
    /// the file's times.
    maps: Vec<Map>,
}

impl Folder {
    fn new() -> io::Result<Self> {
        let parent = tempfile::tempdir()?;
        let root = parent.path().join("folder");
        fs::create_dir_all(root.join("a/a"))?;
        fs::create_dir(root.join("b"))?;
        for name in ["a/a/f", "a/f", "a.b", "b/f", "f"] {
            fs::write(root.join(name), name)?;
        }
        fs::hard_link(root.join("a/f"), root.join("b/a"))?;
        symlink("f", root.join("g"))?;
        let dir = File::open(root)?;
        let (watch, snapshot) = Default::default();
        Ok(Self { parent, dir, watch, snapshot, open_files: Vec::new(), maps: Vec::new() })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.parent.path().join("folder").join(name)
    }

    fn can_be_watched(&self) -> bool {
        let created = sys::current().file_watcher(&self.dir);
        !created.is_err_and(|error| error.kind() == io::ErrorKind::Unsupported)
    }

    fn rescan(&mut self) -> Result<Snapshot> {
        self.watch.rescan(&self.snapshot, &self.dir, u64::MAX, &|chunk| Ok(hash(chunk)), &|| {
            ThisProcess.mapped_inodes()
        })
    }

    /// Scans as a save does, and compares the result with a full scan.
    fn save(&mut self) {
        if self.watch.is_racy(&self.snapshot) || !self.watch.matches(&self.snapshot, &self.dir) {
            self.snapshot = self.rescan().expect("readable");
            assert!(self.watch.matches(&self.snapshot, &self.dir));
        }
        let full =
            Snapshot::default().rescan(&self.dir, u64::MAX, &|chunk| Ok(hash(chunk))).expect("readable");
        assert_eq!(self.snapshot.files, full.files);
        assert_eq!(self.rescan().expect("readable").len, full.len);
    }

    /// Waits until all entries are at rest, and watches them.
    fn watch_all(&mut self) {
        loop {
            self.snapshot = self.rescan().expect("readable");
            if !self.snapshot.scanned.iter().chain(&self.snapshot.root).any(|scanned| scanned.is_racy) {
                break;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        if let Some(watches) = &mut self.watch.watches {
            watches.refused.clear();
        }
        self.watch.watch(&self.snapshot, &self.dir, usize::MAX);
    }

    fn unwatched(&mut self) -> Vec<String> {
        let current = self.watch.refresh_stamps().expect("a watcher");
        let entries = self.snapshot.files.iter().zip(&self.snapshot.scanned);
        let unwatched = entries.filter(|(_, scanned)| !current.has_inode(scanned.stamp.inode));
        unwatched.map(|(entry, _)| String::from_utf8_lossy(&entry.path).into_owned()).collect()
    }

    /// Opens a file without blocking on a pipe.
    fn open(&self, name: &str) -> io::Result<File> {
        let file =
            File::options().read(true).write(true).create(true).truncate(false).open(self.path(name))?;
        file.metadata()?.is_file().then_some(file).ok_or(io::ErrorKind::InvalidInput.into())
    }

    fn apply(&mut self, operation: Operation, name: &str, other: &str, value: u8) -> io::Result<()> {
        let (path, other_path) = (self.path(name), self.path(other));
        match operation {
            Operation::Overwrite => self.open(name)?.write_all(&[value])?,
            Operation::Resize => self.open(name)?.set_len(u64::from(value) * 100)?,
            Operation::Truncate => nix::unistd::truncate(&path, value.into())?,
            Operation::Remove => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path))?,
            Operation::CreateDir => fs::create_dir(path)?,
            Operation::RecreateOpenDir => {
                self.open_files.push(File::open(path.join("."))?);
                fs::remove_dir_all(&path)?;
                fs::create_dir(path)?;
            }
            Operation::CreatePipe => nix::unistd::mkfifo(&path, Mode::S_IRWXU)?,
            Operation::Rename => fs::rename(path, other_path)?,
            Operation::Swap => {
                fs::rename(&path, self.path("swap"))?;
                fs::rename(&other_path, path)?;
                fs::rename(self.path("swap"), other_path)?;
            }
            Operation::Link => fs::hard_link(path, other_path)?,
            Operation::WriteThroughBriefLink => {
                fs::hard_link(path, self.path("../brief"))?;
                let written = self.open("../brief").and_then(|mut file| file.write_all(&[value]));
                fs::remove_file(self.path("../brief")).and(written)?;
            }
            Operation::Symlink => symlink(format!("target{}", value % 2), path)?,
            Operation::SetMode => {
                fs::set_permissions(path, Permissions::from_mode(0o700 | u32::from(value % 64)))?
            }
            Operation::SetTime => {
                let time = TimeSpec::new(value.into(), 0);
                let accessed = if value.is_multiple_of(2) { time } else { TimeSpec::UTIME_OMIT };
                utimensat(nix::fcntl::AT_FDCWD, &path, &accessed, &time, UtimensatFlags::NoFollowSymlink)?;
            }
            Operation::Open => self.open_files.push(self.open(name)?),
            Operation::WriteOpenFiles => {
                for file in &self.open_files {
                    let _ = file.write_at(&[value], 0);
                }
            }
            Operation::Close => self.open_files.clear(),
            Operation::Map => self.maps.push(Map::new(self.open(name)?)?),
            Operation::WriteMaps => {
                for map in self.maps.drain(..) {
                    map.write(value);
                }
            }
        }
        Ok(())
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        working::remove(self.parent.path());
    }
}

/// A shared, writable map of a file's first byte.
struct Map(*mut libc::c_void);

#[expect(unsafe_code, reason = "memory maps have no safe interface")]
impl Map {
    fn new(file: File) -> io::Result<Self> {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the kernel chooses an unused address.
        let address =
            unsafe { libc::mmap(std::ptr::null_mut(), 1, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if address == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(Self(address)) }
    }

    /// Has the kernel store the byte, so that a truncated file causes an error instead of SIGBUS.
    fn write(&self, value: u8) {
        let (reader, mut writer) = io::pipe().expect("a pipe");
        writer.write_all(&[value]).expect("space in the pipe");
        // SAFETY: the map has one byte, to which nothing else refers.
        unsafe {
            libc::read(reader.as_raw_fd(), self.0, 1);
            libc::msync(self.0, 1, libc::MS_ASYNC);
        }
    }
}

#[expect(unsafe_code, reason = "memory maps have no safe interface")]
impl Drop for Map {
    fn drop(&mut self) {
        // SAFETY: the map is not used again.
        unsafe { libc::munmap(self.0, 1) };
    }
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    Overwrite,
    Resize,
    Truncate,
    Remove,
    CreateDir,
    RecreateOpenDir,
    CreatePipe,
    Rename,
    Swap,
    Link,
    WriteThroughBriefLink,
    Symlink,
    SetMode,
    SetTime,
    Open,
    WriteOpenFiles,
    Close,
    Map,
    WriteMaps,
}

fn step() -> impl Strategy<Value = (Operation, &'static str, &'static str, u8)> {
    use Operation::*;
    let operations = &[
        Overwrite,
        Resize,
        Truncate,
        Remove,
        CreateDir,
        RecreateOpenDir,
        CreatePipe,
        Rename,
        Swap,
        Link,
        WriteThroughBriefLink,
        Symlink,
        SetMode,
        SetTime,
        Open,
        WriteOpenFiles,
        Close,
        Map,
        WriteMaps,
    ];
    let path = || prop::sample::select(&PATHS[..]);
    (prop::sample::select(&operations[..]), path(), path(), any::<u8>())
}

proptest! {
    // Each round waits for the clock of the file system, so run few cases.
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Each round has a number of watches to lose, and operations. The full scan opens all files and so fires their
    /// watches, which is why each round begins with new ones.
    #[test]
    fn watched_scan_equals_full_scan(
        rounds in prop::collection::vec((0..3_usize, prop::collection::vec((step(), any::<bool>()), 1..6)), 1..10),
    ) {
        let mut folder = Folder::new()?;
        for (lost, steps) in rounds {
            folder.watch_all();
            if lost != 1 {
                folder.snapshot = folder.rescan().expect("readable"); // records the round
            }
            if let Some(watches) = &mut folder.watch.watches {
                let ids: Vec<_> = watches.inodes.keys().copied().take(lost).collect();
                for id in ids {
                    watches.watcher.remove(id);
                }
            }
            for ((operation, name, other, value), is_scanned) in steps {
                let _ = folder.apply(operation, name, other, value); // many are impossible
                if is_scanned {
                    // A scan whose save fails is discarded.
                    let snapshot = folder.rescan().expect("readable");
                    if value < 128 {
                        folder.snapshot = snapshot;
                    }
                }
            }
            folder.save();
        }
    }
}

#[test]
fn watches_all_entries_except_files_with_writers() -> io::Result<()> {
    let mut folder = Folder::new()?;
    let (_reader, writer) = (File::open(folder.path("f"))?, folder.open("a.b")?);
    let map = Map::new(folder.open("b/f")?)?;
    folder.watch_all();
    if folder.can_be_watched() {
        assert_eq!(folder.unwatched(), ["a.b", "b/f"]);
        drop((writer, map));
        folder.watch_all();
        assert_eq!(folder.unwatched(), [""; 0]);
        assert!(folder.watch.matches(&folder.snapshot, &folder.dir));
        folder.rescan().expect("readable");
        assert_eq!(folder.unwatched(), [""; 0], "a scan fires no watch");
    }
    Ok(())
}

#[test]
fn finds_mapped_writes_in_a_watched_folder() -> io::Result<()> {
    let mut folder = Folder::new()?;
    let older = Map::new(folder.open("f")?)?;
    folder.watch_all();
    older.write(1);
    folder.save();
    folder.watch_all();
    let newer = Map::new(folder.open("f")?)?;
    folder.watch_all();
    newer.write(2);
    folder.save();
    Ok(())
}

#[test]
fn finds_write_after_queue_overflow() -> io::Result<()> {
    let mut folder = Folder::new()?;
    // A watch that fires queues two events, and the default queue holds 16,384.
    let paths: Vec<_> = (0..8_500).map(|number| folder.path(&format!("b/{number}"))).collect();
    for path in &paths {
        File::create(path)?;
    }
    folder.watch_all();
    for path in &paths {
        File::open(path)?;
    }
    fs::write(folder.path("a/a/f"), "new")?;
    folder.save();
    Ok(())
}

#[test]
fn periodic_full_scan_finds_an_unreported_change() -> io::Result<()> {
    let mut folder = Folder::new()?;
    folder.watch_all();
    fs::write(folder.path("f"), "new")?;
    if let Some(watches) = &mut folder.watch.watches {
        watches.watcher.take_fired()?;
    }
    for _ in 0..AUDIT_PERIOD {
        folder.watch.maintain(&folder.snapshot, &folder.dir);
    }
    folder.save();
    Ok(())
}

#[test]
fn finds_changes_that_race_with_scans_and_new_watches() -> io::Result<()> {
    let mut folder = Folder::new()?;
    let root = folder.path("");
    for round in 0..20 {
        folder.watch_all();
        let is_done = AtomicBool::new(false);
        let change_folder = || -> io::Result<()> {
            for number in 0..50 {
                fs::rename(root.join("a"), root.join("b/moved"))?;
                fs::write(root.join("b/moved/a/f"), format!("{round} {number}"))?;
                fs::create_dir_all(root.join(format!("b/moved/{round}/{number}")))?;
                fs::rename(root.join("b/moved"), root.join("a"))?;
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let written = change_folder();
                is_done.store(true, Relaxed);
                written
            });
            while !is_done.load(Relaxed) {
                if let Ok(snapshot) = folder.rescan() {
                    folder.snapshot = snapshot;
                }
                folder.watch.watch(&folder.snapshot, &folder.dir, usize::MAX);
            }
            writer.join().expect("no panic")
        })?;
        folder.save();
    }
    Ok(())
}

#[test]
fn small_folder_gets_no_watcher() -> io::Result<()> {
    let mut folder = Folder::new()?;
    folder.save();
    assert!(folder.watch.watches.is_none() && !FolderWatch::is_worth_watching(&folder.snapshot));
    Ok(())
}

#[test]
#[cfg(target_os = "linux")]
fn finds_repeated_writes_to_a_mapped_page() {
    assert_finds_mapped_writes(|inode| Some(vec![inode]));
}

#[test]
#[cfg(target_os = "linux")]
fn rereads_files_while_maps_are_unknown() {
    assert_finds_mapped_writes(|_| None);
}

#[cfg(target_os = "linux")]
fn assert_finds_mapped_writes(list_mapped: fn(u64) -> Option<Vec<u64>>) {
    let dir = tempfile::tempdir().expect("a folder");
    let file = File::create_new(dir.path().join("data.mdb")).expect("a file");
    file.set_len(1).expect("space");
    let inode = std::os::unix::fs::MetadataExt::ino(&file.metadata().expect("metadata"));
    let map = Map::new(file).expect("a map");
    let is_listed = ThisProcess.mapped_inodes().map(|inodes| inodes.contains(&inode));
    assert_eq!(is_listed, (sys::current().name() == "linux").then_some(true));

    let folder = File::open(&dir).expect("a folder");
    let rescan = |before: &Snapshot| {
        let scan =
            FolderWatch::default()
                .rescan(before, &folder, u64::MAX, &|chunk| Ok(hash(chunk)), &|| list_mapped(inode));
        scan.expect("readable")
    };
    map.write(1);
    let mut first = rescan(&Snapshot::default());
    while first.is_racy() {
        first = rescan(&first);
    }
    assert!(first.matches(&folder));

    map.write(2);
    drop(map);
    assert!(!first.matches(&folder));
    assert!(!rescan(&first).has_same_files(&first));
}
