//! Bloom filters of the names and URIs that a member has listed. They are stored with the member's session, so that the
//! next merger knows which names may be the member's before the member responds.

use crate::list_items::{ListItem, ListKind, template_start};

/// The size of one filter in bytes. With 30 names, the false positive rate is 1 in 500.
const FILTER_LEN: usize = 64;
/// Only this many leading characters of a URI template are added to the filter.
const START_LEN_MAX: usize = 32;

/// Two Bloom filters: one for tools and prompts, then one for resources and templates.
#[derive(Clone, Default)]
pub(crate) struct NameFilter(pub(crate) Vec<u8>);

impl NameFilter {
    pub(crate) fn add(&mut self, kind: ListKind, items: &[ListItem]) {
        self.0.resize(self.0.len().max(offset(kind) + FILTER_LEN), 0);
        // Also insert the empty name, which records that the member has sent this kind of list.
        for name in items.iter().filter(|item| item.json.is_some()).map(|item| &*item.key).chain([""]) {
            let name = match kind {
                // The brace distinguishes an empty template prefix from the empty name.
                ListKind::Templates if !name.is_empty() => {
                    &format!("{:.START_LEN_MAX$}{{", template_start(name))
                }
                ListKind::Tools | ListKind::Prompts | ListKind::Resources | ListKind::Templates => name,
            };
            for bit in bloom_filter_bits(kind, name) {
                self.0[bit / 8] |= 1 << (bit % 8);
            }
        }
    }

    /// Returns whether the member may have listed `name`, or `None` if it has never sent such a list.
    pub(crate) fn may_contain(&self, kind: ListKind, name: &str) -> Option<bool> {
        let is_set = |bit: usize| self.0.get(bit / 8).is_some_and(|byte| byte & (1 << (bit % 8)) != 0);
        let has = |name| bloom_filter_bits(kind, name).into_iter().all(is_set);
        has("").then(|| has(name))
    }

    /// Returns whether the member has sent this kind of list, and no item in it matched `uri`.
    pub(crate) fn excludes(&self, kind: ListKind, uri: &str) -> bool {
        self.may_contain(kind, "").is_some() && self.matched_uri_len(kind, uri).is_none()
    }

    /// Returns the length of the prefix of `uri` that a listed resource or template may have matched.
    pub(crate) fn matched_uri_len(&self, kind: ListKind, uri: &str) -> Option<usize> {
        let has = |key: &str| self.may_contain(kind, key) == Some(true);
        if kind == ListKind::Templates {
            (0..=START_LEN_MAX.min(uri.len())).rfind(|&len| has(&format!("{uri:.len$}{{")))
        } else {
            has(uri).then_some(uri.len())
        }
    }
}

fn offset(kind: ListKind) -> usize {
    if kind.has_prefixes() { 0 } else { FILTER_LEN }
}

/// Hashes with FNV-1a and a final mix. The result is stored, so it must never change.
fn bloom_filter_bits(kind: ListKind, name: &str) -> [usize; 4] {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = kind.field().bytes().chain(name.bytes()).fold(0xcbf2_9ce4_8422_2325, step);
    let bytes = (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
    [0, 2, 4, 6].map(|index| {
        8 * offset(kind) + usize::from(u16::from_le_bytes([bytes[index], bytes[index + 1]]) >> 7)
    })
}
