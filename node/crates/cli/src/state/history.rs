//! `ringway state history` and `ringway state restore`.

use super::{Target, check_complete, percent_encode};
use crate::admin::AdminClient;
use crate::confirm::confirm;
use crate::moment::Moment;
use crate::query::print_json;
use crate::runtime::{CliError, build_runtime};
use crate::sessions::format_size;
use crate::table::{self, duration_cell, format_cell};
use anyhow::Context;
use hyper::Method;
use serde_json::Value;
use std::fmt;

const RESOURCE: &str = "state-history";

/// The saved version that is selected for a requested time.
pub(super) struct Version {
    pub(super) saved: Moment,
    /// When the version was replaced, if that was before the requested time.
    ended_early: Option<Moment>,
}

impl Version {
    pub(super) fn find(admin: &AdminClient, target: &Target, at: Moment) -> Result<Self, CliError> {
        let response = request(admin, Method::GET, &format!("{}?at_ms={}", target.path(RESOURCE), at.0))?;
        let version = &response["versions"][0];
        Ok(Self {
            saved: Moment(version["saved_ms"].as_u64().context("the response names no version")?),
            ended_early: version["ended_ms"].as_u64().filter(|ended_ms| *ended_ms <= at.0).map(Moment),
        })
    }

    pub(super) fn path(&self, target: &Target) -> String {
        format!("{}?at_ms={}&exact=1", target.path(RESOURCE), self.saved.0)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the version of {}", self.saved)?;
        match self.ended_early {
            Some(ended) => write!(f, " (the changes from {ended} to the requested time are not kept)"),
            None => Ok(()),
        }
    }
}

fn request(admin: &AdminClient, method: Method, path: &str) -> Result<Value, CliError> {
    Ok(build_runtime()?.block_on(admin.fetch_without_timeout(method, path, String::new()))?)
}

pub(super) fn list(target: &Target) -> Result<(), CliError> {
    let response = request(&AdminClient::new(&target.admin)?, Method::GET, &target.path(RESOURCE))?;
    if target.admin.json {
        print_json(&response)?;
    } else {
        let rows = response["versions"].as_array().into_iter().flatten().rev().map(version_row);
        table::print_headed(&["SAVED", "AGE", "SIZE", "NOTE"], rows);
    }
    check_complete(&target.admin, &response)
}

fn version_row(version: &Value) -> Vec<String> {
    let saved_ms = version["saved_ms"].as_u64().unwrap_or_default();
    let age_s = jiff::Timestamp::now().as_millisecond().unsigned_abs().saturating_sub(saved_ms) / 1_000;
    let note = match (version["ended_ms"].is_null(), version["replaced"] == true) {
        (true, _) => "current",
        (false, true) => "replaced by a restore or import",
        (false, false) => "",
    };
    let size = format_size(version["bytes"].as_u64().unwrap_or_default());
    vec![Moment(saved_ms).to_string(), duration_cell(age_s), size, note.to_owned()]
}

pub(super) fn restore(target: &Target, at: Moment, file: Option<&str>, yes: bool) -> Result<(), CliError> {
    let admin = AdminClient::new(&target.admin)?;
    let version = Version::find(&admin, target, at)?;
    let name = &target.state;
    let subject = file.map_or_else(|| name.clone(), |file| format!("{file} of {name}"));
    if !yes {
        confirm(
            "state restore",
            &format!("This stops the server of {name}, and restores {subject} to {version}. Continue?"),
        )?;
    }

    // A node that does not know `file` would restore the whole state, but refuses a request without `at_ms`.
    let path = match file {
        Some(file) => {
            format!("{}&file={}", version.path(target).replace("at_ms=", "file_at_ms="), percent_encode(file))
        }
        None => version.path(target),
    };
    let response = request(&admin, Method::POST, &path)?;
    if target.admin.json {
        return print_json(&response);
    }
    if response["restored"] == true {
        table::print_line(&format!("restored {subject} to {version}"));
    } else {
        table::print_line(&format!("nothing to restore: {name} has not changed since {}", version.saved));
    }
    print_undo(&response);
    Ok(())
}

/// Prints the command that brings back the version that an operation has replaced, or warns that none does.
pub(crate) fn print_undo(response: &Value) {
    if response["not_kept"] == true {
        eprintln!(
            "warning: `ringway state restore` can't undo this for {}: the replaced version was damaged, or the history had no room for it",
            format_cell(&response["id"])
        );
    }
    if let Some(kept) = response["kept_ms"].as_u64().map(Moment) {
        table::print_line(&format!(
            "to undo: ringway state restore {} --at {kept}",
            format_cell(&response["id"])
        ));
    }
}
