//! The problem of a caller who has a home at this node besides the saved one.

use super::problem::{Kind, Problems};
use crate::{Admin, callers};
use ringway_host::LeftHome;

/// Each home is a problem of its own, and a team may have hundreds.
const LISTED_MAX: usize = 20;

pub(super) async fn check(admin: &Admin, problems: &mut Problems) {
    let homes = admin.host.left_homes();
    let listed = &homes[..homes.len().min(LISTED_MAX)];
    let names = callers::find_names(admin, &Vec::from_iter(listed.iter().map(|home| home.caller))).await;
    let rest = match homes.len() - listed.len() {
        0 => String::new(),
        count => format!(", as are {count} further homes beside it"),
    };

    for LeftHome { route, caller, path, differs } in listed {
        let name = names.get(caller).map_or_else(|| caller.to_string(), |known| known.name.clone());
        let (state, remedy) = if *differs {
            (
                "differs from the saved one",
                "give the user the files that are still needed, and delete the folder; `ringway state export` shows the saved home",
            )
        } else {
            ("is not saved yet", "wait until the user's servers have stopped, or end them with `ringway end`")
        };
        let cause = format!("the home of {name} in {} {state}, and is kept{rest}", path.display());
        problems.add(Kind::HomeDiffers, cause, remedy).subject = Some(route.clone());
    }
}
