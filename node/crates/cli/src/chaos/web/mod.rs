//! Tests plain HTTP routes with visitors, who only ever send a GET for the route's own path.
//!
//! `site` finds out how a lost session would show. Each `visitor` then watches the cookies of its `browser`, or else the
//! cluster is asked for the visitor's `binding`.

mod binding;
mod browser;
mod site;
mod visitor;

pub(super) use binding::Binding;
pub(super) use site::{SessionCheck, Site, SurveyError};
pub(super) use visitor::Visitor;

/// A fault may move only some visitors, so there are more of them than sessions. They pause longer by the same factor.
pub(super) const VISITORS_PER_SESSION: u32 = 4;
