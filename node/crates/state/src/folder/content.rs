//! Splits the content of a file into chunks and holes.
//!
//! Finding a chunk's boundary and its hash takes several times as long as reading it. So each chunk is first compared with the
//! one that the former version had at its offset, by a [`Digest`]. The result is the same as without a former version.

use crate::disk::chunks;
use crate::disk::manifest::Extent;
use crate::error::Result;
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use proto::wire::ChunkHash;
use ringway_runtime::Digest;
use std::fs::File;
use std::os::unix::fs::FileExt;

const READ_LEN: u64 = 1024 * 1024;

pub(crate) type ChunkSink<'a> = &'a dyn Fn(&[u8]) -> Result<ChunkHash>;

/// Passes the file's chunks to `sink`, except those that `former` has at the same offset.
pub(super) fn read(file: &File, len: u64, former: &[Extent], sink: ChunkSink<'_>) -> Result<Vec<Extent>> {
    let mut extents = Vec::<Extent>::with_capacity(former.len());
    let mut push = |extent: Extent| match extents.last_mut() {
        Some(last) if last.chunk.or(extent.chunk).is_none() => last.len += extent.len,
        _ => extents.push(extent),
    };

    let mut former = FormerExtents { rest: former, offset: 0 };
    let mut buffer = vec![0; len.min(READ_LEN) as usize];
    let mut offset = 0;
    while offset < len {
        let data_offset = match lseek(file, offset.cast_signed(), Whence::SeekData) {
            Ok(next) => next.unsigned_abs().min(len),
            Err(Errno::ENXIO) => len,
            Err(_) => offset,
        };
        if data_offset > offset {
            push(Extent::new(data_offset - offset, None));
            offset = data_offset;
            continue;
        }

        let read_len = file.read_at(&mut buffer[..(len - offset).min(READ_LEN) as usize], offset)?;
        if read_len == 0 {
            break; // truncated concurrently
        }
        let is_last_read = offset + read_len as u64 >= len;
        let mut rest = &buffer[..read_len];
        while !rest.is_empty() {
            let extent = match former.at(offset) {
                Some(known) if is_next_chunk(known, rest) => known,
                Some(_) | None => next_chunk(rest, sink)?,
            };
            push(extent);
            offset += extent.len;
            rest = &rest[extent.len as usize..];
            if !is_last_read && rest.len() < chunks::LEN_MAX {
                break; // don't let the end of the buffer become a chunk boundary
            }
        }
    }
    Ok(extents)
}

fn next_chunk(data: &[u8], sink: ChunkSink<'_>) -> Result<Extent> {
    let chunk = chunks::split(data).next().expect("the data is not empty");
    let len = chunk.len() as u64;
    let is_zero = chunk[0] == 0 && chunk[1..] == chunk[..chunk.len() - 1];
    if is_zero {
        return Ok(Extent::new(len, None));
    }
    Ok(Extent { len, chunk: Some(sink(chunk)?), digest: digest_of(data, chunk.len()) })
}

fn is_next_chunk(known: Extent, data: &[u8]) -> bool {
    known.digest.is_some() && known.digest == digest_of(data, known.len as usize)
}

/// Covers all that decides the first chunk of `data`: its bytes, and the next one. Returns `None` if the end of `data` may
/// decide it too.
fn digest_of(data: &[u8], chunk_len: usize) -> Option<Digest> {
    (data.len() > chunks::LEN_MAX).then(|| Digest::of(&data[..=chunk_len]))
}

/// Steps through the extents of a file's former version.
struct FormerExtents<'a> {
    rest: &'a [Extent],
    /// Where `rest` begins.
    offset: u64,
}

impl FormerExtents<'_> {
    /// Returns the extent that begins at `offset`, which must not decrease between calls.
    fn at(&mut self, offset: u64) -> Option<Extent> {
        while self.offset < offset {
            self.offset += self.rest.split_off_first()?.len;
        }
        if self.offset == offset { self.rest.first().copied() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::pack::hash;
    use crate::tests::noise;
    use proptest::prelude::*;
    use std::cell::Cell;

    /// Returns the extents, and how many bytes were hashed.
    fn read_bytes(bytes: &[u8], former: &[Extent]) -> (Vec<Extent>, usize) {
        let file = tempfile::tempfile().expect("a file");
        file.write_all_at(bytes, 0).expect("written");
        let hashed = Cell::new(0);
        let sink = |chunk: &[u8]| {
            hashed.update(|len| len + chunk.len());
            Ok(hash(chunk))
        };
        (read(&file, bytes.len() as u64, former, &sink).expect("read"), hashed.get())
    }

    #[test]
    fn small_change_hashes_only_chunks_nearby() {
        let mut bytes = noise(8 << 20, 1);
        let (former, hashed) = read_bytes(&bytes, &[]);
        assert_eq!(hashed, bytes.len());

        bytes[3 << 20] ^= 1;
        bytes.extend(noise(100, 2));
        let (extents, hashed) = read_bytes(&bytes, &former);
        assert_eq!(extents, read_bytes(&bytes, &[]).0);
        assert!(hashed < 5 * chunks::LEN_MAX, "{hashed}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// Each edit replaces some bytes next to a chunk's boundary.
        #[test]
        fn former_version_never_changes_the_result(
            seed: u8,
            len in 1..1_400_000_usize,
            edits in prop::collection::vec((any::<prop::sample::Index>(), -2..3_isize, 0..3_usize, 0..4_usize), 1..5),
        ) {
            let mut bytes = noise(len, seed);
            let mut extents = read_bytes(&bytes, &[]).0;
            for (boundary, shift, removed, inserted) in edits {
                let before: u64 = extents[..boundary.index(extents.len() + 1)].iter().map(|it| it.len).sum();
                let start = (before as usize).saturating_add_signed(shift).min(bytes.len());
                let end = [start, start + 1, bytes.len()][removed].min(bytes.len());
                bytes.splice(start..end, [vec![], vec![seed], noise(70_000, 0), vec![0; 150_000]][inserted].clone());

                extents = read_bytes(&bytes, &extents).0;
                prop_assert_eq!(&extents, &read_bytes(&bytes, &[]).0);
            }
        }
    }
}
