//! Counts a replica's web clients across the cluster, although one client may use several nodes.
//!
//! Each node reports the smallest of its clients' ids, which are uniformly distributed. The union is exact up to
//! [`SAMPLE_LEN`] clients. Beyond that, the largest id of the merged sample shows how densely the ids lie.

use std::collections::BTreeSet;

/// The estimate's standard error is 1 / sqrt(1,024), or 3 %.
const SAMPLE_LEN: usize = 1_024;

pub(crate) fn sample(mut ids: Vec<u64>) -> Vec<u64> {
    if ids.len() > SAMPLE_LEN {
        ids.select_nth_unstable(SAMPLE_LEN);
        ids.truncate(SAMPLE_LEN);
    }
    ids
}

/// Returns the number of distinct clients behind the nodes' samples.
pub(crate) fn count_distinct<'a>(samples: impl Iterator<Item = &'a [u64]>) -> u32 {
    let ids: BTreeSet<_> = samples.flatten().collect();
    let count = match ids.iter().nth(SAMPLE_LEN - 1) {
        Some(largest) => ((SAMPLE_LEN as u128 - 1) << 64) / u128::from(**largest),
        None => ids.len() as u128,
    };
    u32::try_from(count).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;
    use xxhash_rust::xxh3::xxh3_64;

    fn count(nodes: [Range<u64>; 3]) -> u32 {
        let samples =
            nodes.map(|clients| sample(clients.map(|client| xxh3_64(&client.to_le_bytes())).collect()));
        count_distinct(samples.iter().map(Vec::as_slice))
    }

    #[test]
    fn client_of_several_nodes_counts_once() {
        assert_eq!(count([0..600, 300..1_000, 0..0]), 1_000);
        assert!(count([0..30_000, 10_000..50_000, 0..9]).abs_diff(50_000) < 5_000);
    }
}
