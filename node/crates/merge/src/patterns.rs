//! Checks that JavaScript compiles a schema's regular expression.

use regress::{Flags, Regex};

/// Longer patterns are refused unread, since each `\p{L}` takes 5 kB to compile.
const PATTERN_LEN_MAX: usize = 32 * 1024;

/// Returns whether Node.js 20 and later accept `pattern` with the `u` flag.
pub(crate) fn is_pattern(pattern: &str) -> bool {
    let flags = Flags { unicode: true, no_opt: true, ..Flags::default() };
    pattern.len() <= PATTERN_LEN_MAX
        && simplify(pattern).is_some_and(|pattern| Regex::with_flags(&pattern, flags).is_ok())
}

/// Replaces `|`, `\b` and `\B` with `^`, which is valid in the same places. Otherwise regress would recurse once per
/// alternative, and accept a quantified `\b` and a group name that is repeated in another alternative.
///
/// Returns `None` for a modifier such as `(?i:`. Like repeated names, modifiers need Node.js 23.
fn simplify(pattern: &str) -> Option<String> {
    let mut simplified = String::new();
    let mut is_in_class = false;
    let mut rest = pattern.chars();
    while let Some(character) = rest.next() {
        match character {
            '\\' => match rest.next()? {
                'b' | 'B' if !is_in_class => simplified.push('^'),
                escaped => simplified.extend([character, escaped]),
            },
            '|' if !is_in_class => simplified.push('^'),
            '(' if !is_in_class && matches!(rest.as_str().get(..2), Some("?i" | "?m" | "?s" | "?-")) => {
                return None;
            }
            _ => {
                is_in_class = character == '[' || (is_in_class && character != ']');
                simplified.push(character);
            }
        }
    }
    Some(simplified)
}
