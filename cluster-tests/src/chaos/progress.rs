//! Progress lines.

/// A line of progress.
pub(super) fn progress(what: &str) {
    println!("chaos: {what}");
}
