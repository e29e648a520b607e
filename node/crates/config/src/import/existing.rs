//! Adds imported servers to the text of an existing configuration. Edits the text in place, so comments and layout stay.

use super::{ImportError, Imported, merged_route};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

impl Imported {
    /// Returns an imported path that a configuration has already.
    pub fn duplicate_path(&self, text: &str) -> Option<&String> {
        let file = DeTable::parse(text).ok()?;
        let mut paths = self.servers.iter().map(|route| &route.path).chain(&self.merged_path);
        paths.find(|path| find_route(file.get_ref(), path).is_some())
    }

    /// Removes `route = []`, which TOML does not let later tables extend.
    pub fn without_empty_routes(text: &str) -> String {
        let mut kept = text.to_owned();
        if let Ok(file) = DeTable::parse(text)
            && let Some((key, routes)) = file.get_ref().get_key_value("route")
            && routes.get_ref().as_array().is_some_and(|routes| routes.is_empty())
        {
            kept.replace_range(key.span().start..routes.span().end, "");
        }
        kept
    }

    /// Returns the servers' routes that a configuration lacks, and says in `changes` what becomes of each server.
    pub fn missing_routes(&self, text: &str, changes: &mut Vec<String>) -> Result<String, ImportError> {
        let file = DeTable::parse(text)?;
        let mut routes = String::new();
        for route in &self.servers {
            if find_route(file.get_ref(), &route.path).is_some() {
                changes.push(format!(
                    "kept the existing {}; to replace that route, remove it first",
                    route.path
                ));
            } else {
                changes.push(format!("added {}", route.path));
                routes += &route.toml;
            }
        }
        Ok(routes)
    }

    /// Makes the servers members of the merged route, which is added if the configuration lacks it.
    pub fn merge_in(&self, text: &mut String, changes: &mut Vec<String>) -> Result<(), ImportError> {
        let Some(path) = &self.merged_path else { return Ok(()) };
        if find_route(DeTable::parse(text)?.get_ref(), path).is_none() {
            *text += &merged_route(path, &self.servers, &mut Vec::new())?;
            changes.push(format!("added the merged route {path}"));
        }
        for member in self.servers.iter().filter(|route| !route.logs_users_in) {
            if let Some(extended) = with_member(text, path, &member.path)? {
                *text = extended;
                changes.push(format!("merged {} into {path}", member.path));
            }
        }
        Ok(())
    }
}

/// Inserts whole lines below the line that contains `offset`.
pub(super) fn insert_below(text: &mut String, offset: usize, lines: &str) {
    match text[offset..].find('\n') {
        Some(len) => text.insert_str(offset + len + 1, lines),
        None => text.extend(["\n", lines]),
    }
}

/// Returns `None` if the route has the member. A new member comes last, so that it takes no name from another member.
fn with_member(text: &str, path: &str, member: &str) -> Result<Option<String>, ImportError> {
    let not_merged = || ImportError::NotMerged(path.to_owned());
    let file = DeTable::parse(text)?;
    let list =
        find_route(file.get_ref(), path).and_then(|route| route.get("merge")).ok_or_else(not_merged)?;
    if find_table(list, "route", member).is_some() {
        return Ok(None);
    }
    let last = list.get_ref().as_array().and_then(|members| members.last()).ok_or_else(not_merged)?;

    let mut extended = text.to_owned();
    let entry = format!("route = \"{member}\"");
    if !text[last.span()].starts_with('{') {
        let entries = last.get_ref().as_table().into_iter().flatten();
        let end = entries.map(|(_, value)| value.span().end).max().ok_or_else(not_merged)?;
        insert_below(&mut extended, end, &format!("\n[[route.merge]]\n{entry}\n"));
        return Ok(Some(extended));
    }

    let end = last.span().end;
    // Only white space, comments and a comma can precede the closing bracket.
    let tail = &text[end..list.span().end];
    match tail.rsplit_once('\n').filter(|(_, last_line)| !last_line.contains(',')) {
        Some((lines, _)) => {
            let line = text[..last.span().start].rsplit('\n').next().unwrap_or_default();
            let indent = &line[..line.len() - line.trim_start().len()];
            insert_below(&mut extended, end + lines.len(), &format!("{indent}{{ {entry} }},\n"));
            if !lines.lines().any(|line| line.trim_start().starts_with(',')) {
                extended.insert(end, ',');
            }
        }
        None => extended.insert_str(end, &format!(", {{ {entry} }}")),
    }
    Ok(Some(extended))
}

fn find_route<'a>(file: &'a DeTable<'a>, path: &str) -> Option<&'a DeValue<'a>> {
    find_table(file.get("route")?, "path", path)
}

/// Finds the table in `list` whose `key` has this value.
fn find_table<'a>(list: &'a Spanned<DeValue<'a>>, key: &str, value: &str) -> Option<&'a DeValue<'a>> {
    let mut tables = list.get_ref().as_array()?.iter().map(Spanned::get_ref);
    tables.find(|table| table.get(key).and_then(|found| found.get_ref().as_str()) == Some(value))
}
