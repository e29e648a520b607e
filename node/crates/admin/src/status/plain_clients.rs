//! Says whether clients still come without TLS, while the nodes serve both.

use ringway_gateway::front::PlainUse;
use ringway_text::join_list;

/// Takes the reports of the nodes that have `allow_plain`.
pub(super) fn describe(reports: &[(String, PlainUse)]) -> Option<String> {
    if reports.is_empty() {
        return None;
    }
    let nodes = join_list(reports.iter().map(|(node, _)| node));
    let open: usize = reports.iter().map(|(_, report)| report.open_connections).sum();
    let clients = match reports.iter().filter_map(|(_, report)| report.latest).min() {
        None => "none has since the nodes started".to_owned(),
        Some((age_s, address)) => {
            format!("the latest did {age_s} s ago from {address}; open connections: {open}")
        }
    };
    Some(format!("At {nodes}, allow_plain lets clients connect without TLS: {clients}."))
}
