//! Metrics: all of them as `deploy/METRICS.md` lists them, which tests of the node compare with the program, and the
//! samples that running nodes show.

use cluster_tests::real::{metrics, places};

/// Labels whose values are names, paths, versions and numbers; those of all others are words of the program.
const FREE: [&str; 9] =
    ["tool", "route", "peer", "node", "fingerprint", "version", "le", "upstream", "address"];

/// Names, types, labels, and the words that these are said to take.
pub(super) fn listed() -> Vec<String> {
    let list = std::fs::read_to_string(places::workspace().join("deploy/METRICS.md")).unwrap();
    let mut offered = Vec::new();
    for row in list.lines().filter_map(|line| line.strip_prefix("| `")) {
        let cells: Vec<&str> = row.split(" | ").collect();
        let (name, of) = (cells[0].trim_end_matches('`'), cells[1]);
        offered.push(format!("metric {name} {of}"));
        // `peer, outcome = answered, refused; way = ...`: what follows a label's sign are its words.
        for group in cells[2].split(';') {
            let (names, words) = group.split_once('=').unwrap_or((group, ""));
            let (names, words) = (entries(names), entries(words));
            offered.extend(names.iter().map(|label| format!("metric {name}{{{label}}}")));
            let label = names.last().copied().unwrap_or_default();
            offered.extend(words.iter().map(|word| format!("metric {name}{{{label}=\"{word}\"}}")));
        }
    }
    offered
}

fn entries(list: &str) -> Vec<&str> {
    list.split(',').map(str::trim).filter(|entry| !entry.is_empty() && *entry != "...").collect()
}

/// The words that labels have in what `/metrics` shows. Of a histogram its count stands for all.
pub(super) fn shown(text: &str) -> Vec<String> {
    let mut shown = Vec::new();
    let is_part = |name: &str| name.ends_with("_bucket") || name.ends_with("_sum");
    for (name, labels) in metrics::labels_of_all(text).filter(|(name, _)| !is_part(name)) {
        // Which events there were is no more certain than what happened.
        let words = labels.into_iter().filter(|(label, _)| !FREE.contains(label) && *label != "kind");
        shown.extend(words.map(|(label, word)| format!("sample {name}{{{label}=\"{word}\"}}")));
    }
    shown
}
