//! The `tools` setting: which tools of a route callers may see and call.

use super::Auth;
use super::raw::{ConfigErrors, ConfigTable, Located, Location};
use super::rule_conflicts::{Conflict, find_conflicts};
use crate::auth_settings::ToolRule;
use crate::claims::single_values;
use wildmatch::WildMatch;

/// Reads the `tools` of an MCP route. Returns `None` if every caller may use every tool.
pub(super) fn read(
    table: &mut ConfigTable<'_>,
    auth: Option<&Auth>,
    errors: &mut ConfigErrors,
) -> Option<Located<Vec<ToolRule>>> {
    if !table.has("tools") {
        return None;
    }
    let tables = table.take_tables("tools", "a tool rule", errors); // an empty list denies all tools
    let location = tables.first().and_then(|table| table.location);
    let locations: Vec<_> = tables.iter().map(|table| table.location).collect();
    let rules: Vec<_> =
        tables.into_iter().map(|table| read_rule(table.value, table.location, auth, errors)).collect();
    // Other conflicts are warnings, since the released version accepts them.
    for conflict in find_conflicts(&rules) {
        if let Conflict::Shadowed { rule, .. } = conflict
            && rules[rule - 1].denies
        {
            errors.add(locations[rule - 1], format!("tools: {conflict}"));
        }
    }
    Some(Located { value: rules, location })
}

fn read_rule(
    mut table: ConfigTable<'_>,
    location: Option<Location>,
    auth: Option<&Auth>,
    errors: &mut ConfigErrors,
) -> ToolRule {
    let strings = |listed: Option<Located<Vec<Located<String>>>>| {
        let listed = listed.map(|setting| setting.value).unwrap_or_default();
        listed.into_iter().map(|setting| setting.value).collect::<Vec<_>>()
    };
    let patterns =
        |listed: Vec<String>| listed.iter().map(|pattern| WildMatch::new(pattern)).collect::<Vec<_>>();
    let names = strings(table.take_strings("name", errors));
    if names.is_empty() {
        errors.add(location, "a tool rule has no name: write name = \"search\", or \"*\" for all");
    }

    let callers = table.take_strings("caller", errors);
    if let Some(Located { location, .. }) = &callers
        && auth.is_none()
    {
        errors.add(*location, "caller: the route has no auth, so callers are anonymous");
    }

    let scopes = table.take_strings("scope", errors);
    let claims = table.toml_to_json("claim", errors);
    let token_rule_location =
        scopes.as_ref().map(|setting| setting.location).or(claims.as_ref().map(|setting| setting.location));
    if let Some(location) = token_rule_location
        && !auth.is_some_and(Auth::accepts_tokens)
    {
        errors.add(location, "scope and claim need tokens, but the route's auth has no jwt");
    }

    let limit = table.take_integer("calls_per_minute", errors);
    if let Some(Located { value: 0, location }) = limit {
        errors.add(location, "calls_per_minute is 0: leave the tool out of the rules if nobody may call it");
    }
    let denies = table.take_boolean("deny", errors).is_some_and(|setting| setting.value);
    if denies && limit.is_some() {
        errors.add(location, "a rule with deny = true allows no calls: remove calls_per_minute");
    }

    table.finish(errors);
    let claims = claims.and_then(|Located { value, location }| {
        single_values(value).map_err(|error| errors.add(location, error)).ok()
    });

    ToolRule {
        names: patterns(names),
        denies,
        callers: callers.is_some().then(|| patterns(strings(callers))),
        scopes: strings(scopes),
        claims: claims.unwrap_or_default(),
        calls_per_minute: limit.map(|setting| u32::try_from(setting.value).unwrap_or(u32::MAX)),
    }
}

#[cfg(test)]
mod tests {
    use crate::{ConfigErrors, Flags, load};
    use std::path::Path;

    fn read(tools: &str) -> Result<Option<usize>, ConfigErrors> {
        let text = format!("[[route]]\npath = \"/x\"\nupstream = \"http://127.0.0.1:1/\"\n{tools}");
        let config = load(Some((Path::new("/node.toml"), &text)), Flags::default());
        config.map(|config| config.routes[0].tools.as_ref().map(Vec::len))
    }

    #[test]
    fn tool_rules_are_parsed_and_validated() {
        assert_eq!(read(""), Ok(None));
        assert_eq!(read("tools = []"), Ok(Some(0)), "nobody may use any");
        let count = read("tools = [{ name = \"a\" }, { name = [\"b\", \"c_*\"], calls_per_minute = 3 }]");
        assert_eq!(count, Ok(Some(2)));
        for (invalid, part) in [
            ("tools = [\"a\"]", "expected a table"),
            ("tools = [{ name = '*' }, { name = 'a', deny = true }]", "rule 2 never applies"),
            ("tools = [{ name = 'a', deny = true, calls_per_minute = 1 }]", "allows no calls"),
            ("tools = [{ name = 'a', claim = { a.b = ['c'] } }]", "claim a.b: expected one value"),
            ("tools = [{ name = 'a', claim = { a.b = 'c', 'a.b' = 'd' } }]", "claim a.b is set twice"),
            ("tools = [{}]", "has no name"),
            ("tools = [{ name = \"a\", caller = \"x\" }]", "callers are anonymous"),
            ("tools = [{ name = \"a\", scope = \"x\" }]", "the route's auth has no jwt"),
            ("tools = [{ name = \"a\", calls_per_minute = 0 }]", "is 0"),
            ("tools = [{ name = \"a\", limit = 1 }]", "unknown key"),
            ("affinity = \"none\"\ntools = [{ name = \"a\" }]", "for MCP routes"),
        ] {
            let error = read(invalid).expect_err(invalid).to_string();
            assert!(error.contains(part), "{invalid}: {error}");
        }
    }
}
