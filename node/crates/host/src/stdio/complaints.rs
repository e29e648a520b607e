//! Finds the paths of which a server says that they were refused.
//!
//! Landlock reports a refusal only to the program, and watching every call would change the program. A complaint also
//! shows that the program could not do without the path. It is only a lead, which the sandbox's rules must confirm.

use memchr::memmem::Finder;
use serde_json::Value;
use std::sync::LazyLock;

/// Longer messages are results, not errors.
const OUTPUT_LEN_MAX: usize = 16 * 1024;
const PATHS_MAX: usize = 4;

/// `EACCES` in the words of the C library, Node.js and Go, of Java, and of .NET. SQLite and git hide the cause.
const REFUSALS: [&str; 8] = [
    "Permission denied",
    "permission denied",
    "AccessDeniedException",
    "is denied",
    "unable to open database",
    "failed to push some refs to",
    "does not appear to be a git repository",
    "not a git repository",
];
/// Each of the [`REFUSALS`] contains one of these.
const FRAGMENTS: [&str; 4] = ["enied", "open database", "some refs", "git repository"];
const QUOTES: [char; 5] = ['\'', '"', '`', '‘', '’'];

/// Returns whether [`refused_paths`] could find anything. Runs for every message.
pub(super) fn may_complain(output: &[u8]) -> bool {
    static FINDERS: LazyLock<[Finder<'_>; 4]> = LazyLock::new(|| FRAGMENTS.map(Finder::new));
    output.len() <= OUTPUT_LEN_MAX && FINDERS.iter().any(|finder| finder.find(output).is_some())
}

/// Returns the absolute paths that a line of stderr or a JSON message calls refused.
pub(super) fn refused_paths(output: &[u8]) -> Vec<String> {
    let mut text = String::new();
    match serde_json::from_slice(output) {
        Ok(json) => append_strings(&json, &mut text),
        Err(_) => text = String::from_utf8_lossy(output).into_owned(),
    }

    let errors = text.lines().filter(|line| !line.to_ascii_lowercase().contains("warn"));
    let complaints = errors.filter_map(|line| REFUSALS.iter().find_map(|phrase| line.split_once(phrase)));
    let paths =
        complaints.flat_map(|(before, after)| path_at_end(before).into_iter().chain(paths_after(after)));
    paths.take(PATHS_MAX).map(str::to_owned).collect()
}

fn append_strings(json: &Value, text: &mut String) {
    match json {
        Value::String(string) => text.extend([string, "\n"]),
        Value::Array(items) => items.iter().for_each(|item| append_strings(item, text)),
        Value::Object(fields) => fields.values().for_each(|field| append_strings(field, text)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Returns the path in `cannot create /a b: ` or `cannot open '/a' for reading: `.
fn path_at_end(text: &str) -> Option<&str> {
    let clause =
        text.trim_end_matches("[Errno 13] ").trim_end_matches([':', ' ', '(']).rsplit(": ").next()?;
    let unquoted = || {
        let start = if clause.starts_with('/') { 0 } else { clause.find(" /")? + 1 };
        Some(&clause[start..])
    };
    quoted_paths(clause).last().or_else(unquoted)
}

/// Returns the paths in `: /a` or `, rename '/a' -> '/b'`.
fn paths_after(text: &str) -> impl Iterator<Item = &str> {
    let unquoted = text.strip_prefix(": ").filter(|rest| rest.starts_with('/'));
    unquoted.into_iter().chain(quoted_paths(text))
}

/// A quote before a letter is an apostrophe.
fn quoted_paths(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let find_quote = |text: &str, is_followed_by: fn(&str) -> bool| {
            let mut quotes = text.match_indices(QUOTES).map(|(start, quote)| (start, start + quote.len()));
            quotes.find(|(_, end)| is_followed_by(&text[*end..]))
        };
        let (_, start) = find_quote(text, |rest| rest.starts_with('/'))?;
        let quoted = &text[start..];
        let (len, end) = find_quote(quoted, |rest| !rest.starts_with(char::is_alphanumeric))?;
        text = &quoted[end..];
        Some(&quoted[..len])
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn finds_the_paths_in_common_errors() {
        for (error, expected) in [
            ("/bin/sh: 1: cannot create /a b/ä: Permission denied", &["/a b/ä"][..]),
            ("/server.sh: line 9: /a: Permission denied", &["/a"]),
            ("/server.sh: line 9: relative: Permission denied", &[]),
            ("sed: couldn't open temporary file /a/sedX: Permission denied", &["/a/sedX"]),
            ("head: cannot open '/a' for reading: Permission denied", &["/a"]),
            ("mkdir: cannot create directory ‘/a’: Permission denied", &["/a"]),
            ("PermissionError: [Errno 13] Permission denied: '/a' -> '/b'", &["/a", "/b"]),
            ("Error: EACCES: permission denied, open '/a'", &["/a"]),
            ("python3: can't open file '/a': [Errno 13] Permission denied", &["/a"]),
            ("cat: \"/Ann's files/a\": Permission denied", &["/Ann's files/a"]),
            ("sh: 1: cannot create /Ann's files/a: Permission denied", &["/Ann's files/a"]),
            ("Error: unable to open database \"/a\": unable to open database file", &["/a"]),
            ("open /a: permission denied", &["/a"]),
            ("java.io.FileNotFoundException: /a (Permission denied)", &["/a"]),
            ("java.nio.file.AccessDeniedException: /a", &["/a"]),
            ("Access to the path '/a' is denied.", &["/a"]),
            ("Can't open /a: Permission denied at /server.pl line 3.", &["/a"]),
            ("error: failed to push some refs to '/a.git'", &["/a.git"]),
            ("fatal: '/a.git' does not appear to be a git repository", &["/a.git"]),
            ("fatal: not a git repository: /a/.git/worktrees/b", &["/a/.git/worktrees/b"]),
            ("warning: unable to access '/a': Permission denied", &[]),
            ("git@host: Permission denied (publickey).\nsee '/a'", &[]),
        ] {
            let message = json!({ "result": { "content": [{ "text": error }] } }).to_string();
            for output in [error.as_bytes(), message.as_bytes()] {
                assert!(may_complain(output), "{error}");
                assert_eq!(refused_paths(output), expected, "{error}");
            }
        }
        assert!(!may_complain(b"cat: /a: No such file or directory"));
    }
}
