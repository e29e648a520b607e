//! Finds tool rules that another rule of the same route makes ineffective.

use super::ToolRule;
use wildmatch::WildMatch;

/// A tool rule made ineffective by another. Rules are numbered from 1.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Conflict {
    /// An earlier rule decides for all callers and tools of a rule.
    #[error("rule {rule} never applies to {tools:?}, because rule {by} matches first: move it up")]
    Shadowed { rule: usize, by: usize, tools: String, allows_more: bool },
    /// An earlier rule allows some of the tools that a rule denies, and does not look like an exception.
    #[error("rule {rule} denies {tools:?}, but rule {by} allows some of these tools first")]
    Preempted { rule: usize, by: usize, tools: String },
    /// Callers that a rule leaves out get the same tools from a later rule.
    #[error(
        "rule {rule} restricts {tools:?}, but rule {by} allows other callers too: \
         add {{ name = {tools:?}, deny = true }} before rule {by}"
    )]
    Voided { rule: usize, by: usize, tools: String },
}

impl Conflict {
    /// Returns whether callers get more than the ineffective rule would give them.
    pub(super) fn allows_more(&self) -> bool {
        match self {
            Self::Shadowed { allows_more, .. } => *allows_more,
            Self::Preempted { .. } | Self::Voided { .. } => true,
        }
    }
}

pub(super) fn find_conflicts(rules: &[ToolRule]) -> Vec<Conflict> {
    let mut conflicts = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        let restricts = rule.denies || rule.is_conditional() || rule.calls_per_minute.is_some();
        for pattern in &rule.names {
            let tools = pattern.to_string();
            let shadows = |earlier: &ToolRule| {
                patterns_cover(&earlier.names, &tools) && includes_callers(earlier, rule)
            };
            match rules[..index].iter().position(shadows) {
                Some(by) if rules[by].denies == rule.denies && (rule.denies || !restricts) => {}
                Some(by) => {
                    let allows_more = !rules[by].denies;
                    conflicts.push(Conflict::Shadowed { rule: index + 1, by: by + 1, tools, allows_more });
                }
                None if rule.denies => {
                    let by = rules[..index].iter().position(|earlier| shadows_rule(earlier, rule, pattern));
                    conflicts.extend(by.map(|by| Conflict::Preempted { rule: index + 1, by: by + 1, tools }));
                }
                None => conflicts.extend(
                    (index + 1..rules.len())
                        .find(|by| bypasses_rule(&rules[..*by], &rules[*by], rule, pattern))
                        .map(|by| Conflict::Voided { rule: index + 1, by: by + 1, tools }),
                ),
            }
        }
    }
    conflicts
}

fn shadows_rule(earlier: &ToolRule, rule: &ToolRule, pattern: &WildMatch) -> bool {
    let crosses =
        |other: &WildMatch| overlap_pattern(pattern, other).is_some() && !is_narrower(other, pattern);
    !earlier.denies && includes_callers(earlier, rule) && earlier.names.iter().any(crosses)
}

fn is_narrower(pattern: &WildMatch, than: &WildMatch) -> bool {
    patterns_cover(std::slice::from_ref(than), &pattern.to_string())
}

/// Whether `later`, which follows the rules `before`, allows a tool of `pattern` to callers that `rule` leaves out.
fn bypasses_rule(before: &[ToolRule], later: &ToolRule, rule: &ToolRule, pattern: &WildMatch) -> bool {
    if later.denies || !includes_callers(later, rule) || includes_callers(rule, later) {
        return false;
    }
    later.names.iter().any(|other| {
        // The overlap is deliberate if the names are narrower, or if they are equal and the rate limit differs.
        let is_deliberate = if other == pattern {
            later.calls_per_minute.is_some() && later.calls_per_minute != rule.calls_per_minute
        } else {
            is_narrower(other, pattern)
        };
        let is_decided = |tools: &str| {
            before
                .iter()
                .any(|earlier| patterns_cover(&earlier.names, tools) && includes_callers(earlier, later))
        };
        !is_deliberate && overlap_pattern(pattern, other).is_some_and(|tools| !is_decided(&tools))
    })
}

/// Whether one of `patterns` matches every name that `pattern` matches.
fn patterns_cover(patterns: &[WildMatch], pattern: &str) -> bool {
    // Replace `*` with nothing and with NUL: only a pattern with a wildcard in the same place matches both.
    let filled = |filling| pattern.replace('*', filling);
    patterns.iter().any(|candidate| candidate.matches(&filled("")) && candidate.matches(&filled("\0")))
}

/// Returns a pattern for names that match both `a` and `b`, if there is one.
fn overlap_pattern(a: &WildMatch, b: &WildMatch) -> Option<String> {
    let texts = [a.to_string(), b.to_string()];
    let prefix = texts.iter().filter_map(|text| text.split('*').next()).max_by_key(|part| part.len())?;
    let suffix = texts.iter().filter_map(|text| text.rsplit('*').next()).max_by_key(|part| part.len())?;
    let combined = format!("{prefix}*{}*{suffix}", texts.concat());
    texts.into_iter().chain([combined]).find(|tools| a.matches(tools) && b.matches(tools))
}

/// Whether `wide` applies to every caller that `narrow` applies to.
fn includes_callers(wide: &ToolRule, narrow: &ToolRule) -> bool {
    let includes_names = wide.callers.as_ref().is_none_or(|wide| match &narrow.callers {
        Some(narrow) if !narrow.is_empty() => {
            narrow.iter().all(|name| patterns_cover(wide, &name.to_string()))
        }
        Some(_) | None => patterns_cover(wide, "*"),
    });
    includes_names
        && wide.scopes.iter().all(|scope| narrow.scopes.contains(scope))
        && wide.claims.iter().all(|(name, value)| narrow.claims.get(name) == Some(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a test rule: `!` denies, `@` names a caller, and `/` sets a rate.
    fn rule(text: &str) -> ToolRule {
        let (text, rate) = text.split_once('/').unwrap_or((text, ""));
        let (name, caller) = text.split_once('@').unzip();
        ToolRule {
            names: vec![WildMatch::new(name.unwrap_or(text).trim_start_matches('!'))],
            denies: text.starts_with('!'),
            callers: caller.map(|caller| vec![WildMatch::new(caller)]),
            calls_per_minute: rate.parse().ok(),
            ..ToolRule::default()
        }
    }

    #[test]
    fn finds_ineffective_rules() {
        for (rules, expected) in [
            ("delete_*@admin *", "1 voided by 2"),
            ("delete@admin delete", "1 voided by 2"),
            ("delete@admin *@*/5", "1 voided by 2"),
            ("*_secret@admin get_*", "1 voided by 2"),
            ("delete_*@admin !delete_all *", "1 voided by 3"),
            ("delete_*@admin !delete_*@guest *", "1 voided by 3"),
            ("* !delete_*", "2 shadowed by 1"),
            ("* search/5", "2 shadowed by 1"),
            ("!delete_* delete_all@admin", "2 shadowed by 1"),
            ("delete_*@admin !delete_* *", ""),
            ("*_secret@admin !*_secret get_*", ""),
            ("get_* !*_secret", "2 preempted by 1"),
            ("!* search", "2 shadowed by 1"),
            ("delete_draft !delete_* *", ""),
            ("*@admin get_*", ""),
            ("delete_*@admin get_* *@root", ""),
            ("search@admin search/5 *", ""),
            ("search/5 *", ""),
            ("get_? !get_*", ""),
        ] {
            let conflicts = find_conflicts(&rules.split(' ').map(rule).collect::<Vec<_>>());
            let conflicts = conflicts.iter().map(|conflict| match conflict {
                Conflict::Shadowed { rule, by, .. } => format!("{rule} shadowed by {by}"),
                Conflict::Preempted { rule, by, .. } => format!("{rule} preempted by {by}"),
                Conflict::Voided { rule, by, .. } => format!("{rule} voided by {by}"),
            });
            assert_eq!(conflicts.collect::<String>(), expected, "{rules}");
        }
    }
}
