//! `ringway remove-user`: blocks a user, and deletes all that the cluster has of the user, after a confirmation.

use crate::admin::AdminClient;
use crate::args::AdminArgs;
use crate::confirm::confirm;
use crate::query::{encode_segment, print_result};
use crate::runtime::{CliError, build_runtime};
use crate::table::{self, format_cell};
use hyper::Method;
use ringway_admin_api::{self as api, Belonging, Removal, User};
use ringway_text::join_list;
use std::collections::BTreeSet;

#[derive(Debug, clap::Args)]
pub(super) struct RemoveUserArgs {
    /// An API key's name, or a token's subject or alias
    name: String,
    /// Only show what would be deleted
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Don't ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) fn run(args: &RemoveUserArgs) -> Result<(), CliError> {
    let (admin, runtime) = (AdminClient::new(&args.admin)?, build_runtime()?);
    let request = |method, name: &str| {
        let path = format!("/v1/users/{}", encode_segment(name));
        runtime.block_on(admin.fetch_without_timeout(method, &path, String::new()))
    };
    if args.name.trim().is_empty() {
        return Err(CliError::usage("the user's name is empty"));
    }
    let response = request(Method::GET, &args.name)?;
    let user: User = api::decode(response.clone())?;
    let name = format_cell(user.caller_name.as_ref().unwrap_or(&args.name));
    let plan =
        [vec![format!("The cluster has this data of {name}:")], list_data(&user), caveats(&user, &name)]
            .concat()
            .join("\n");
    if args.dry_run {
        return print_result(&args.admin, &response, &plan);
    }
    if !args.yes {
        eprintln!("{plan}");
        confirm(
            "remove-user",
            "Block the user, and delete all of this, with the states' history and backup? This can't be undone.",
        )?;
    }

    // By its hash, so that the removed user is the one that was shown.
    let response = request(Method::DELETE, &user.caller)?;
    let removal: Removal = api::decode(response.clone())?;
    print_result(&args.admin, &response, &describe(&removal, &name).join("\n"))?;
    if removal.complete { Ok(()) } else { Err(CliError::Reported) }
}

fn describe(Removal { before, after, errors, unrevoked, backup, .. }: &Removal, name: &str) -> Vec<String> {
    let gone = before.data().into_iter().zip(after.data()).map(|((noun, before), (_, after))| {
        table::count(
            before
                .iter()
                .filter(|item| !after.iter().any(|left| (&left.id, &left.node) == (&item.id, &item.node)))
                .count(),
            noun,
        )
    });
    let mut lines = vec![format!("Deleted the data of {name}: {}.", join_list(gone))];
    match backup.as_deref() {
        Some("untouched") => {
            lines.push("The backup keeps the states, because this cluster does not write it.".to_owned())
        }
        Some("erased_later") => {
            lines.push("The backup keeps a superseded generation for up to a week.".to_owned())
        }
        _ => {}
    }
    lines.extend(unrevoked.iter().chain(errors).map(format_cell));
    if after.has_data() {
        lines.push("This is left, or was created meanwhile; run the command again:".to_owned());
        lines.extend(list_data(after));
    }
    [lines, caveats(after, name)].concat()
}

fn list_data(user: &User) -> Vec<String> {
    let lines = user.data().map(|(noun, items)| {
        let (routes, nodes) = (
            distinct(items, " on ", |item| item.route.as_ref()),
            distinct(items, " at ", |item| item.node.as_ref()),
        );
        format!("  {}{routes}{nodes}", table::count(items.len(), noun))
    });
    lines.into()
}

fn caveats(user: &User, name: &str) -> Vec<String> {
    let mut lines = Vec::new();
    if !user.absent.is_empty() {
        let absent = table::cells(&user.absent).join(", ");
        lines.push(format!("Absent: {absent}. A node keeps its data of {name} until you run the command again with that node."));
    }
    if user.blocked {
        lines.push(format!("{name} is blocked until you run `ringway unblock`."));
    }
    if !user.keys.is_empty() {
        let (files, nodes) = (
            distinct(&user.keys, "", |key| Some(&key.id)),
            distinct(&user.keys, " at ", |key| key.node.as_ref()),
        );
        lines.push(format!("The API key of {name} is still listed: delete its line in {files}{nodes}."));
    }
    lines
}

/// Lists a field's distinct values after `prefix`, or returns an empty text.
fn distinct(items: &[Belonging], prefix: &str, field: fn(&Belonging) -> Option<&String>) -> String {
    let values: BTreeSet<_> = items.iter().filter_map(field).map(format_cell).collect();
    if values.is_empty() { String::new() } else { format!("{prefix}{}", join_list(values)) }
}
