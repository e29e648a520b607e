use super::archive::unpack;
use super::restore::{restore, without_excluded};
use super::scan::Snapshot;
use super::{archive, working};
use crate::disk::pack::Pack;
use crate::tests::noise;
use ringway_config::ExcludedFiles;
use std::cell::RefCell;
use std::fs::{self, File, Permissions};
use std::io::Seek;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::Path;

type TestResult = Result<(), Box<dyn std::error::Error>>;

fn scan(dir: &Path, pack: &RefCell<Pack>) -> crate::Result<Snapshot> {
    Snapshot::default().rescan(&File::open(dir)?, u64::MAX, &|chunk| pack.borrow_mut().add(chunk))
}

#[test]
fn restores_links_sparse_files_and_permissions() -> TestResult {
    let (from, to) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let path = |name: &str| from.path().join(name);
    fs::create_dir_all(path("closed/empty"))?;
    fs::write(path("closed/a b"), noise(2_500_000, 1))?;
    fs::hard_link(path("closed/a b"), path("linked"))?;
    symlink("/", path("closed/outside"))?;
    File::create(path("sparse"))?.write_all_at(b"end", 20_000_000)?;
    fs::write(path("unreadable"), "x")?;
    fs::set_permissions(path("unreadable"), Permissions::from_mode(0o200))?;
    fs::set_permissions(path("closed"), Permissions::from_mode(0o000))?;
    nix::unistd::mkfifo(&path("pipe"), nix::sys::stat::Mode::S_IRWXU)?;

    let pack = RefCell::new(Pack::create(None, Default::default())?);
    let snapshot = scan(from.path(), &pack)?;
    assert_eq!(snapshot.files.len(), 7);
    assert!(snapshot.matches(&File::open(from.path())?));
    restore(&snapshot.files, to.path(), &mut |hash| pack.borrow_mut().read(hash))?;
    assert!(scan(to.path(), &pack)?.files == snapshot.files);
    assert!(fs::read(to.path().join("linked"))? == noise(2_500_000, 1));
    assert!(fs::read(to.path().join("sparse"))? == fs::read(path("sparse"))?);
    assert_eq!(fs::metadata(to.path().join("linked"))?.nlink(), 2);
    for dir in [from.path(), to.path()] {
        working::remove(dir);
        assert!(!dir.exists());
    }
    Ok(())
}

#[test]
fn excluded_files_are_neither_saved_nor_restored() -> TestResult {
    let (from, to) = (tempfile::tempdir()?, tempfile::tempdir()?);
    fs::create_dir_all(from.path().join("cache/deep"))?;
    fs::write(from.path().join("cache/deep/a"), "linked")?;
    for name in ["one", "two"] {
        fs::hard_link(from.path().join("cache/deep/a"), from.path().join(name))?;
    }
    symlink("host-1", from.path().join("SingletonLock"))?;

    let pack = RefCell::new(Pack::create(None, Default::default())?);
    let excluded = ExcludedFiles::new(["cache"]);
    let kept = without_excluded(&scan(from.path(), &pack)?.files, &excluded);
    restore(&kept, to.path(), &mut |hash| pack.borrow_mut().read(hash))?;
    assert_eq!(fs::read_dir(to.path())?.count(), 2);
    assert_eq!(fs::read_to_string(to.path().join("two"))?, "linked");

    let empty = Snapshot::from_files(Default::default(), 0, excluded);
    let scanned = empty.rescan(&File::open(from.path())?, u64::MAX, &|chunk| pack.borrow_mut().add(chunk))?;
    assert!(scanned.files == kept);
    Ok(())
}

#[test]
fn rejects_truncated_archive() -> TestResult {
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("a"), noise(2_048, 0))?;
    let pack = RefCell::new(Pack::create(None, Default::default())?);
    let mut bytes = Vec::new();
    archive::write(&scan(dir.path(), &pack)?.files, &Default::default(), &mut bytes, &mut |hash| {
        pack.borrow_mut().read(hash)
    })?;
    // The file ends at 2,560, and the metadata at 3,584. Two empty blocks follow.
    for (len, is_whole) in [
        (4_608, true),
        (4_096, false),
        (3_584, false),
        (3_072, false),
        (2_560, false),
        (1_000, false),
        (0, false),
    ] {
        assert_eq!(unpack(&bytes[..len], tempfile::tempdir()?.path(), u64::MAX).is_ok(), is_whole, "{len}");
    }
    Ok(())
}

#[test]
fn entry_larger_than_the_disk_is_not_unpacked() -> TestResult {
    let mut header = tar::Header::new_gnu();
    header.set_path("huge")?;
    header.set_entry_type(tar::EntryType::Continuous);
    header.set_size(1 << 60);
    header.set_cksum();
    let unpacked = unpack(&header.as_bytes()[..], tempfile::tempdir()?.path(), u64::MAX);
    assert!(unpacked.is_err_and(|error| error.is_disk_full()));
    Ok(())
}

#[test]
fn archive_writes_nothing_through_a_link() -> TestResult {
    let outside = tempfile::tempdir()?;
    fs::write(outside.path().join("file"), "outside")?;
    for (target, entry, is_valid) in [("", "link/file", false), ("file", "link", true)] {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(0);
        let mut link = header.clone();
        link.set_entry_type(tar::EntryType::Symlink);
        archive.append_link(&mut link, "link", outside.path().join(target))?;
        archive.append_data(&mut header, entry, std::io::empty())?;
        let unpacked = unpack(&archive.into_inner()?[..], tempfile::tempdir()?.path(), u64::MAX);
        assert_eq!(unpacked.is_ok(), is_valid);
        assert_eq!(fs::read_to_string(outside.path().join("file"))?, "outside");
    }
    Ok(())
}

#[test]
fn rejects_archive_that_would_unpack_partly() -> TestResult {
    let archive_of = |names: &[&str]| -> std::io::Result<File> {
        let mut archive = tar::Builder::new(tempfile::tempfile()?);
        for name in names {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_size(1);
            header.set_mode(0o600);
            header.set_cksum();
            archive.append(&header, &b"x"[..])?;
        }
        archive.into_inner()
    };
    let unpack = |mut file: &File| {
        file.rewind()?;
        unpack(file, tempfile::tempdir()?.path(), u64::MAX)
    };
    unpack(&archive_of(&["a", "b"])?)?;
    assert!(unpack(&archive_of(&["a", "../b"])?).is_err());
    for header_offset in [0, 1_024] {
        let file = archive_of(&["a", "b", "c"])?;
        file.write_all_at(&[0; 1_024], header_offset)?;
        assert!(unpack(&file).is_err(), "{header_offset}");
    }
    Ok(())
}
