//! The problems of what routes offer.

use super::problem::{Kind, Problems};
use crate::Admin;
use ringway_gateway::offers::{OfferFlaw, TOOLS_MAX};
use ringway_text::join_list;

const NAMED_MAX: usize = 5;

pub(super) fn check(admin: &Admin, problems: &mut Problems) {
    let front = admin.front.load();
    for route in front.routes().configured() {
        for flaw in front.offers().flaws(route, front.routes()) {
            let problem = match flaw {
                OfferFlaw::ListsNone => problems.add(
                    Kind::NoTools,
                    "the server lists no tools",
                    "check the server's version, arguments and credentials, which may switch its tools off",
                ),
                OfferFlaw::AllowsNone(names) => problems.add(
                    Kind::NoTools,
                    format!(
                        "users get no tools, because no rule allows any of those that the server lists: {}",
                        name_some(&names)
                    ),
                    format!(
                        "correct the names in the route's tools, or add a rule such as `{{ name = {:?} }}`",
                        names[0]
                    ),
                ),
                OfferFlaw::TooMany(count) => problems.add(
                    Kind::ManyTools,
                    format!("the route lists {count} tools, and some clients refuse more than {TOOLS_MAX}"),
                    "allow only the needed ones in the route's tools, or divide a merged route",
                ),
                OfferFlaw::Clash { members: [first, second], names } => {
                    let word = String::from_iter(second.chars().filter(char::is_ascii_alphanumeric));
                    problems.add(
                        Kind::ToolsClash,
                        format!("{first} and {second} both have {}", name_some(&names)),
                        format!("give a member a prefix in merge: `{{ route = {second:?}, prefix = \"{word}_\" }}`"),
                    )
                }
            };
            problem.subject = Some(route.path.clone());
        }
    }
}

fn name_some(names: &[String]) -> String {
    let named = join_list(names.iter().take(NAMED_MAX).map(|name| format!("{name:.64}")));
    match names.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
