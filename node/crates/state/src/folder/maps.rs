//! Finds the files that a server has mapped into memory.
//!
//! Only the first write to a mapped page updates a file's times. A file that is mapped when it is read must therefore
//! be read again at each check. A map that is created later shows in the times.

use super::stamp::FileStamp;
use std::cell::OnceCell;
use std::time::SystemTime;

/// Lists the inodes of the files that are mapped for writing. After `None`, any file may be mapped.
pub(crate) type ListMapped<'a> = &'a dyn Fn() -> Option<Vec<u64>>;

/// The mapped files during one scan. Most scans never need the list.
pub(super) struct MappedFiles<'a> {
    list: ListMapped<'a>,
    listed: OnceCell<Listing>,
}

struct Listing {
    listed_at: SystemTime,
    inodes: Option<Vec<u64>>,
}

impl<'a> MappedFiles<'a> {
    pub(super) fn new(list: ListMapped<'a>) -> Self {
        Self { list, listed: OnceCell::new() }
    }

    /// Returns whether a file may be mapped, or `None` if the file has changed since the list was made.
    pub(super) fn contains(&self, name: &[u8], stamp: FileStamp) -> Option<bool> {
        // SQLite changes its `-shm` index even on a read, and rebuilds the index when it opens the database.
        if name.ends_with(b"-shm") {
            return Some(false);
        }
        let Listing { listed_at, inodes } =
            self.listed.get_or_init(|| Listing { listed_at: SystemTime::now(), inodes: (self.list)() });
        (!stamp.may_have_changed_since(*listed_at))
            .then(|| inodes.as_ref().is_none_or(|inodes| inodes.contains(&stamp.inode)))
    }
}
