//! Keeps a node from starting while today's defaults would hide data that its servers have written under the *earlier
//! defaults*: those of Ringway 0.8.0 without an `edition`.
//!
//! [`record`] tells whether an earlier version may have run with a `state_dir`, and [`steps`] what each route then needs.

mod record;
mod steps;

pub use record::preserve_earlier_traces;
pub(super) use steps::EarlierDefaults;

use super::{Config, EDITION};
use ringway_text::escape_unprintable;
use std::{fmt, io};
use steps::RouteSteps;

/// The operator must choose between the earlier places of the routes' data and today's.
#[derive(Debug, thiserror::Error)]
pub struct ChoiceNeeded {
    routes: Vec<RouteSteps>,
    has_file: bool,
}

impl fmt::Display for ChoiceNeeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (accept, place) = if self.has_file {
            (format!("write edition = \"{EDITION}\" at the top of the file"), "these routes")
        } else {
            (format!("pass --edition {EDITION}"), "these routes, in a configuration file")
        };
        writeln!(
            f,
            "an earlier version may have run here, and the earlier defaults kept servers' data in other places.\n\
             If that version had edition 2027.1 or later, or if the servers may start without their earlier files, \
             {accept}.\n\
             If it had no edition, keep the data in its place with these changes to {place}:"
        )?;
        for RouteSteps { path, lines } in &self.routes {
            writeln!(f, "  route {}:", escape_unprintable(path))?;
            for line in lines {
                writeln!(f, "    {line}")?;
            }
        }
        write!(
            f,
            "With a shared home or cwd, the route's users go on sharing those files.\n\
             Neither choice deletes anything. For the other editions, see docs/upgrades.md."
        )
    }
}

impl Config {
    /// Checks the routes if an earlier version may have run with their `state_dir`. Locks and changes nothing.
    pub fn check_earlier_defaults(&self) -> Result<(), ChoiceNeeded> {
        if record::is_undecided(&self.project) { self.check_earlier_routes() } else { Ok(()) }
    }

    /// Checks the routes of a node that is known to have had an earlier version.
    pub fn check_earlier_routes(&self) -> Result<(), ChoiceNeeded> {
        // A working directory that is gone holds no data.
        let node_cwd = std::env::current_dir().unwrap_or_else(|_| "/".into());
        let routes = self.steps_to_earlier_data(&node_cwd);
        if routes.is_empty() {
            Ok(())
        } else {
            Err(ChoiceNeeded { routes, has_file: self.file_has_settings })
        }
    }

    /// Records that the project has passed the check, and so needs no edition from now on. This must precede the node's
    /// other changes to `state_dir`, which would pass for an earlier version's.
    pub fn record_choice_of_defaults(&self) -> io::Result<()> {
        record::save_choice(&self.project)
    }
}
