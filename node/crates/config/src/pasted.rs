//! Recognizes what text picks up when it is copied from a web page or a chat.

pub(super) const NO_BREAK_SPACES: [char; 3] = ['\u{a0}', '\u{2007}', '\u{202f}'];

/// Adds the likely cause to the `message` of a syntax error in `line`.
pub(super) fn with_cause(message: &str, line: &str) -> String {
    let cause = if ["```", "~~~"].iter().any(|fence| line.trim_start().starts_with(fence)) {
        "a Markdown fence: remove the line"
    } else if line.contains(NO_BREAK_SPACES) {
        "a no-break space: type an ordinary space"
    } else if line.contains(['“', '”', '„', '‘', '’']) {
        "typographic quotes: type straight quotes"
    } else if line.contains(['\u{200b}', '\u{2060}', '\u{feff}']) {
        "a zero-width character: type the line again"
    } else {
        return message.to_owned();
    };
    format!("{message}; the line has {cause}")
}
