//! `ringway status`: shows the cluster's current problems.

use crate::admin::AdminClient;
use crate::args::AdminArgs;
use crate::query::print_result;
use crate::runtime::CliError;
use crate::table::{self, format_cell};
use ringway_admin_api::{self as api, Problem, Status};

const SHORT_LIST_MAX: usize = 20;
/// In a longer list, problems of one kind beyond this number get a single line, so that the other kinds stay on the screen.
const SHOWN_PER_KIND: usize = 3;

pub(super) fn run(args: &AdminArgs) -> Result<(), CliError> {
    let response = AdminClient::new(args)?.get("/v1/status")?;
    let status: Status = api::decode(response.clone())?;
    print_result(args, &response, &format_status(&status, table::is_coloured()))?;
    if status.health == "ok" { Ok(()) } else { Err(CliError::Reported) }
}

fn format_status(status: &Status, colours: bool) -> String {
    let mut blocks = vec![format_cell(&status.summary)];
    let shown_max = if status.problems.len() > SHORT_LIST_MAX { SHOWN_PER_KIND } else { SHORT_LIST_MAX };
    for same in status.problems.chunk_by(|one, other| one.kind == other.kind) {
        let (shown, rest) = same.split_at(same.len().min(shown_max));
        blocks.extend(shown.iter().map(|problem| format_problem(problem, colours)));
        if let Some(first) = rest.first() {
            let places = rest
                .iter()
                .map(|problem| problem.subject.clone().unwrap_or_else(|| problem.nodes.join(", ")));
            blocks.push(format_cell(&format!(
                "{} more of {}, which --json shows: {}",
                rest.len(),
                first.kind,
                ringway_text::join_list(places)
            )));
        }
    }
    blocks.join("\n\n")
}

fn format_problem(problem: &Problem, colours: bool) -> String {
    let [kind, severity, cause, remedy] =
        [&problem.kind, &problem.severity, &problem.cause, &problem.remedy].map(format_cell);
    let severity = if colours { table::colourize(&severity) } else { severity };
    let subject =
        problem.subject.as_ref().map(|subject| format!(" {}", format_cell(subject))).unwrap_or_default();
    let nodes = table::cells(&problem.nodes).join(", ");
    format!("{severity}: {kind}{subject} at {nodes}\n  cause:  {cause}\n  remedy: {remedy}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_routes_leave_room_for_other_problems() {
        let problem = |kind: &str, subject| Problem {
            kind: kind.into(),
            subject,
            cause: "\u{1b}[2J\n".into(),
            ..Problem::default()
        };
        let problems = (0..30)
            .map(|index| problem("route_down", Some(format!("/r{index}"))))
            .chain([problem("node_dead", None)]);
        let text = format_status(&Status { problems: problems.collect(), ..Status::default() }, false);
        assert!(text.lines().count() < 24 && !text.contains('\u{1b}'), "{text}");
        assert!(
            ["27 more of route_down", "/r29", "node_dead"].iter().all(|part| text.contains(part)),
            "{text}"
        );
    }
}
