//! Reads the variables of a command's `env_file`.
//!
//! Values are literal. Expanding `$NAME`, as dotenv libraries do, would corrupt passwords and reveal the node's
//! withheld variables.

use crate::template::ExpandError;
use ringway_text::{DecodeError, decode_text};
use std::collections::BTreeMap;
use std::path::Path;

/// An `env_file` can't be read. The text never contains a value.
#[derive(Debug, thiserror::Error)]
pub enum EnvFileError {
    #[error(transparent)]
    Path(#[from] ExpandError),
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("the file contains a NUL byte: save it as UTF-8")]
    NulByte,
    #[error("line {line}: {problem}")]
    Syntax { line: usize, problem: AssignmentError },
}

#[derive(Debug, thiserror::Error)]
pub enum AssignmentError {
    #[error("expected NAME=value")]
    Malformed,
    #[error("the value is not quoted correctly")]
    TypographicQuote,
    #[error("the closing quote is missing")]
    UnclosedQuote,
    #[error("text follows the closing quote")]
    TextAfterQuote,
}

pub(super) fn read(path: &Path) -> Result<BTreeMap<String, String>, EnvFileError> {
    parse(&std::fs::read(path)?)
}

fn parse(bytes: &[u8]) -> Result<BTreeMap<String, String>, EnvFileError> {
    let text = decode_text(bytes)?.replace("\r\n", "\n").replace('\r', "\n");
    if text.contains('\0') {
        return Err(EnvFileError::NulByte);
    }
    let mut variables = BTreeMap::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (line, next_lines) = split_line(rest);
        if line.starts_with('#') {
            rest = next_lines.trim_start();
            continue;
        }
        let (name, value, after) = parse_assignment(rest).map_err(|problem| {
            let number = text[..text.len() - rest.len()].matches('\n').count() + 1;
            EnvFileError::Syntax { line: number, problem }
        })?;
        variables.insert(name.to_owned(), value);
        rest = after.trim_start();
    }
    Ok(variables)
}

/// Returns the first variable's name and value, and the following lines.
fn parse_assignment(text: &str) -> Result<(&str, String, &str), AssignmentError> {
    let (start, _) = split_line(text).0.split_once('=').ok_or(AssignmentError::Malformed)?;
    let words: Vec<_> = start.split_whitespace().collect();
    let (["export", name] | [name]) = words[..] else { return Err(AssignmentError::Malformed) };
    if !name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c)) {
        return Err(AssignmentError::Malformed);
    }

    let written = &text[start.len() + 1..];
    let trimmed = written.trim_start_matches(|c: char| c != '\n' && c.is_whitespace());
    let (value, after) = match trimmed.chars().next() {
        Some(quote @ ('"' | '\'' | '`')) => parse_quoted(&trimmed[1..], quote)?,
        Some('“' | '‘' | '„') => return Err(AssignmentError::TypographicQuote),
        _ => {
            let (line, after) = split_line(written);
            let comment =
                line.match_indices('#').find(|(index, _)| line[..*index].ends_with(char::is_whitespace));
            (comment.map_or(line, |(index, _)| &line[..index]).trim().to_owned(), after)
        }
    };
    Ok((name, value, after))
}

/// `text` starts after the opening quote. Returns the value and the following lines.
fn parse_quoted(text: &str, quote: char) -> Result<(String, &str), AssignmentError> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        match chars.next().ok_or(AssignmentError::UnclosedQuote)? {
            c if c == quote => break,
            '\\' if quote == '"' => match chars.next() {
                Some('n') => value.push('\n'),
                Some('r') => value.push('\r'),
                Some(c @ ('"' | '\\')) => value.push(c),
                other => value.extend(['\\'].into_iter().chain(other)),
            },
            c => value.push(c),
        }
    }

    let (tail, after) = split_line(chars.as_str());
    match tail.trim_start().chars().next() {
        None | Some('#') => Ok((value, after)),
        Some(_) => Err(AssignmentError::TextAfterQuote),
    }
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_quotes_comments_and_line_endings() {
        for (text, value) in [
            ("\u{feff}# a=b\r\n\r\n export A = b c \r\n", "b c"),
            ("A=old\rA=pa$HOME#x= # note", "pa$HOME#x="),
            ("A\u{a0}=\u{a0}'b # \\n' # note", "b # \\n"),
            ("A=\"b\r\nc\\n\\\"\\d\"", "b\nc\n\"\\d"),
            ("A= # none\n", ""),
        ] {
            assert_eq!(parse(text.as_bytes()).expect(text), [("A".into(), value.into())].into(), "{text}");
        }
    }

    #[test]
    fn errors_name_the_line_and_no_value() {
        for line in ["hidden", "A='hidden", "A='a' hidden", "a b=hidden", "A=“hidden”"] {
            let error = parse(format!("B=1\n\n{line}\nC=1").as_bytes()).expect_err(line).to_string();
            assert!(error.starts_with("line 3: ") && !error.contains("hidden"), "{error}");
        }
    }
}
