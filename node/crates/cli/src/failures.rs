//! `ringway failures`: shows why recent requests have failed.

use crate::args::{AdminArgs, CallFilterArgs};
use crate::events::format_time;
use crate::query::{check_complete, fetch_for_display};
use crate::runtime::CliError;
use crate::table::{self, format_cell};
use ringway_admin_api::{FailedRequest, FailureList};

#[derive(Debug, clap::Args)]
pub(super) struct FailuresArgs {
    #[command(flatten)]
    filter: CallFilterArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) fn run(args: &FailuresArgs) -> Result<(), CliError> {
    let path = format!("/v1/failures?{}", args.filter.to_query());
    let Some(list) = fetch_for_display::<FailureList>(&args.admin, &path)? else { return Ok(()) };

    if list.more {
        eprintln!("There are earlier failures, which the numbers below leave out; --limit shows up to 1000.");
    }
    for group in group_equal(&list.failures).iter().rev() {
        table::print_line(&format_group(group));
    }
    check_complete(&list.unreachable)?;
    match &args.filter.to_filter().caller {
        _ if !list.failures.is_empty() => {}
        Some(name) => eprintln!(
            "The running nodes recall no failure of {}. A request with a wrong key or token has no caller: try without --caller.",
            format_cell(name)
        ),
        None => eprintln!("The running nodes recall no such failure."),
    }
    Ok(())
}

/// Groups the failures that read the same apart from time, node and stderr, as the dashboard does. The failures, the
/// groups and each group's entries are newest first.
fn group_equal(failures: &[FailedRequest]) -> Vec<Vec<&FailedRequest>> {
    fn key(failure: &FailedRequest) -> impl PartialEq {
        let FailedRequest { attribution, client, method, reason, cause, .. } = failure;
        let client = if attribution.caller.is_none() { client.as_ref() } else { None };
        (attribution, client, method, reason, cause)
    }
    let mut groups: Vec<Vec<&FailedRequest>> = Vec::new();
    for failure in failures {
        match groups.iter_mut().find(|group| key(group[0]) == key(failure)) {
            Some(group) => group.push(failure),
            None => groups.push(vec![failure]),
        }
    }
    groups
}

/// Shows the group's latest failure, and its latest stderr.
fn format_group(group: &[&FailedRequest]) -> String {
    let failure = group[0];
    let FailedRequest { at, attribution, client, method, reason, .. } = failure;
    let (who, route) = (table::who_cell(attribution, client), table::route_cell(attribution));
    let what = format_cell(&attribution.tool.as_ref().or(method.as_ref()));
    let mut head = format!("{}  {who}  {route}  {what}  {}", format_time(*at), format_cell(reason));
    let times: u64 = group.iter().map(|failure| 1 + failure.repeats).sum();
    if times > 1 {
        head += &format!("  ({times} times since {})", format_time(group[group.len() - 1].at));
    }
    let replica = attribution.replica.as_ref().map(|name| format!("replica: {}", format_cell(name)));
    let stderr = group.iter().map(|it| &it.stderr).find(|lines| !lines.is_empty());
    let stderr = stderr.into_iter().flatten().map(|line| format!("stderr: {}", format_cell(line)));
    Vec::from_iter([head, format_cell(&failure.cause)].into_iter().chain(replica).chain(stderr)).join("\n  ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_failures_share_an_entry() {
        let failure = |at, cause: &str, stderr: &[&str]| FailedRequest {
            at,
            cause: cause.into(),
            stderr: stderr.iter().map(ToString::to_string).collect(),
            ..FailedRequest::default()
        };
        let failures = [
            failure(4, "a", &[]),
            failure(3, "b", &[]),
            FailedRequest { repeats: 120, ..failure(2, "a", &["new"]) },
            failure(1, "a", &["old"]),
        ];
        let texts = Vec::from_iter(group_equal(&failures).iter().map(|group| format_group(group)));

        let [repeated, single] = &texts[..] else { panic!("{texts:?}") };
        assert!(
            repeated.ends_with(&format!("(123 times since {})\n  a\n  stderr: new", format_time(1))),
            "{repeated}"
        );
        assert!(!single.contains("times"), "{single}");
    }
}
