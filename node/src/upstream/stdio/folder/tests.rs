use super::*;
use proto::id::Nonce;
use proto::wire::{CopyVersion, FolderCopy};
use std::{
    io::Write,
    os::unix::{
        fs::{PermissionsExt, symlink},
        net::UnixListener,
    },
};

/// A folder of this test's.
struct Parent(PathBuf);

impl Parent {
    fn new() -> Self {
        let name = u64::from_ne_bytes(random().expect("random bytes"));
        let path = std::env::temp_dir().join(format!("ringway-test-{name:016x}"));
        fs::create_dir(&path).expect("a folder");
        Self(path)
    }

    fn roots(&self) -> usize {
        fs::read_dir(&self.0).expect("it is there").count()
    }
}

impl Drop for Parent {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

async fn eventually(what: &str, is: impl Fn() -> bool) {
    let waiting = async {
        while !is() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), waiting).await.expect(what);
}

#[tokio::test]
async fn a_folder_is_its_users_own_and_goes_with_its_session() {
    let parent = Parent::new();
    let folders = Folders::new(&parent.0, u64::MAX);
    let (one, other) = (folders.create(1 << 20).expect("one"), folders.create(1 << 20).expect("another"));
    let path = PathBuf::from(one.path().expect("text"));
    for folder in [&path, path.parent().expect("the root")] {
        assert_eq!(fs::metadata(folder).expect("it is there").mode() & 0o777, 0o700);
    }
    fs::write(path.join("a"), "x").expect("it can be written to");
    drop(one);
    eventually("it is removed", || !path.exists()).await;
    assert!(Path::new(other.path().expect("text")).exists());
    folders.remove().await;
    assert_eq!(parent.roots(), 0);
}

#[tokio::test]
async fn what_a_killed_node_has_left_is_removed_and_a_living_ones_stays() {
    let parent = Parent::new();
    let living = Folders::new(&parent.0, u64::MAX);
    let kept = living.create(1).expect("a folder");
    let killed = parent.0.join(format!("{PREFIX}killed"));
    fs::create_dir_all(killed.join("0")).expect("a folder");
    fs::write(killed.join(LOCK), "").expect("a file");
    let starting = parent.0.join(format!("{PREFIX}starting"));
    fs::create_dir(&starting).expect("a folder");
    let next = Folders::new(&parent.0, u64::MAX);
    let own = next.create(1).expect("a folder");
    eventually("it is removed", || !killed.exists()).await;
    remove_what_others_left(&parent.0); // to its end
    assert!(starting.exists() && kept.path.exists() && own.path.exists());
}

#[tokio::test(start_paused = true)]
async fn too_much_in_one_folder_or_in_all_of_them_ends_the_longest() {
    let parent = Parent::new();
    let folders = Folders::new(&parent.0, 300 * 1024);
    let fill = async |len_max: u64, len: usize| {
        let folder = folders.create(len_max).expect("a folder");
        let _turn = folder.turn().await.expect("it is the first");
        fs::create_dir(folder.path.join("below")).expect("a folder");
        fs::write(folder.path.join("below/a"), vec![1; len]).expect("it can be written to");
        folder
    };
    let (small, too_long) = (fill(1 << 20, 100 * 1024).await, fill(10 * 1024, 100 * 1024).await);
    eventually("its own limit", || too_long.is_too_long()).await;
    assert!(!small.is_too_long());
    let longest = fill(1 << 20, 250 * 1024).await;
    eventually("the limit of all", || longest.is_too_long()).await;
    assert!(!small.is_too_long());
}

fn nonce(number: u8) -> Nonce {
    Nonce([number; 12])
}

/// Copies a folder as soon as its files are old enough.
async fn saved(folders: &Folders, of: Nonce, folder: &Arc<Folder>, version: CopyVersion) -> Copied {
    loop {
        match folders.save(of, folder, version, 0).await.expect("there is room") {
            Copied::Changing => tokio::time::sleep(Duration::from_millis(10)).await,
            copied @ (Copied::Before | Copied::Now(_)) => return copied,
        }
    }
}

#[tokio::test]
async fn a_copy_has_all_that_the_folder_had_and_is_made_only_after_changes() {
    let parent = Parent::new();
    let folders = Folders::new(&parent.0, 1 << 20);
    let folder = folders.create(1 << 20).expect("a folder");
    fs::create_dir(folder.path.join("home")).expect("a folder");
    fs::write(folder.path.join("home/run"), "#!/bin/sh").expect("a file");
    let executable = fs::Permissions::from_mode(0o750);
    fs::set_permissions(folder.path.join("home/run"), executable).expect("it is ours");
    fs::set_permissions(folder.path.join("home"), fs::Permissions::from_mode(0o500)).expect("it is ours");
    symlink("home/run", folder.path.join("link")).expect("a link");
    // Bound at a shorter path, since macOS allows 104 bytes.
    let _socket = UnixListener::bind(parent.0.join("s")).expect("a socket");
    fs::rename(parent.0.join("s"), folder.path.join("socket")).expect("it is ours");
    // The tar crate does not detect holes on macOS.
    let hole_len = if cfg!(target_os = "linux") { 1 << 40 } else { 1 << 10 };
    let hole = File::create(folder.path.join("hole")).expect("a file");
    hole.set_len(hole_len).expect("it takes no room");
    drop(hole);

    let Copied::Now(about) = saved(&folders, nonce(1), &folder, (1, 1)).await else { panic!("it is new") };
    assert!(about.len < 100_000, "{about:?}");
    assert_eq!(saved(&folders, nonce(1), &folder, (1, 2)).await, Copied::Before);
    let copy = folders.copy(nonce(1)).expect("it is kept");
    let restored = folders.restore(copy, 1 << 20).await.expect("it can be unpacked");
    let run = fs::metadata(restored.path.join("link")).expect("the link leads to it");
    assert_eq!((run.mode() & 0o777, run.len()), (0o750, 9));
    assert_eq!(fs::metadata(restored.path.join("home")).expect("a folder").mode() & 0o777, 0o500);
    assert_eq!(fs::metadata(restored.path.join("hole")).expect("a file").len(), hole_len);
    assert!(!restored.path.join("socket").exists());

    fs::write(folder.path.join("more"), "").expect("a file");
    assert!(matches!(saved(&folders, nonce(1), &folder, (1, 2)).await, Copied::Now(_)));
    fs::remove_file(folder.path.join("more")).expect("it was there");
    assert!(matches!(saved(&folders, nonce(1), &folder, (1, 3)).await, Copied::Now(_)));
    let gone = [folder.path.clone(), restored.path.clone()];
    drop((folder, restored));
    eventually("also what may not be written to is removed", || !gone.iter().any(|path| path.exists())).await;
}

#[tokio::test]
async fn a_folder_is_not_copied_while_somebody_writes_to_it() {
    let parent = Parent::new();
    let folders = Folders::new(&parent.0, 1 << 30);
    let folder = folders.create(1 << 30).expect("a folder");
    let mut file = File::create(folder.path.join("log")).expect("a file");
    assert!(matches!(saved(&folders, nonce(1), &folder, (1, 1)).await, Copied::Now(_)));
    // On a busy machine, a write may be old enough by the time the folder is read.
    for attempt in 1.. {
        file.write_all(b"x").expect("there is room");
        if folders.save(nonce(1), &folder, (1, 2), 0).await.expect("there is room") == Copied::Changing {
            break;
        }
        assert!(attempt < 1_000, "the folder is always copied right after a write");
    }
    assert!(matches!(saved(&folders, nonce(1), &folder, (1, 20)).await, Copied::Now(_)));
}

#[tokio::test]
async fn copies_of_other_nodes_arrive_whole_or_not_at_all_and_go_when_nobody_needs_them() {
    let parent = Parent::new();
    let folders = Folders::new(&parent.0, 1_000);
    let files = || fs::read_dir(&parent.0).expect("it is there").flatten().map(|root| root.path());
    let copies = || files().flat_map(|root| fs::read_dir(root).expect("a folder")).count() - 1; // and the lock
    let send = async |of: Nonce, version: CopyVersion, len: u64, text: &'static str| {
        let about = FolderCopy { version, len, at_s: 0 };
        let mut copy = folders.receive(of, about).await?;
        copy.write(&text.into()).await?;
        copy.finish().await
    };
    send(nonce(1), (1, 2), 3, "abc").await.expect("it is whole");
    for (len, text) in [(4, "abc"), (2, "abc")] {
        send(nonce(2), (1, 1), len, text).await.expect_err("it has another length");
    }
    send(nonce(2), (1, 1), 998, "").await.expect_err("there is no room beside the other");
    send(nonce(1), (1, 1), 1, "x").await.expect("it is older, and is dropped");
    assert_eq!((copies(), folders.copy(nonce(1)).expect("it is kept").about.version), (1, (1, 2)));
    folders.drop_copies(|_| false);
    folders.drop_copies(|_| true);
    folders.drop_copies(|_| false);
    assert!(folders.copy(nonce(1)).is_some(), "its session was just being taken over");
    folders.drop_copies(|_| false);
    assert_eq!(copies(), 0);
}
