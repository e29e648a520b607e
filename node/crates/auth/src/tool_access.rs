//! Decides which tools of a route a caller may see and call, by the route's rules.

use super::caller::{Alias, CallerIdentity};
use super::claims::claim_matches;
use proto::wire::CallerAlias;
use ringway_config::ToolRule;
use wildmatch::WildMatch;

/// Whether a caller may use a tool.
#[derive(Debug, PartialEq)]
pub enum Access<'a> {
    Granted(&'a ToolRule),
    /// Access requires a token that also has these scopes.
    NeedsScopes(&'a [String]),
    Denied,
}

/// Decides whether `caller` may use `tool`. `caller` is `None` on routes without authentication.
pub fn decide_access<'a>(rules: &'a [ToolRule], caller: Option<&CallerIdentity>, tool: &str) -> Access<'a> {
    let mut missing_scopes = None;
    for rule in rules.iter().filter(|rule| rule.names.iter().any(|name| name.matches(tool))) {
        if !applies_to(rule, caller) {
            continue;
        }
        let has_scopes =
            rule.scopes.is_empty() || caller.is_some_and(|caller| caller.has_scopes(&rule.scopes));
        match (has_scopes, rule.denies) {
            (true, false) => return Access::Granted(rule),
            (true, true) => break,
            (false, false) => missing_scopes = missing_scopes.or(Some(Access::NeedsScopes(&rule.scopes))),
            (false, true) => {}
        }
    }
    missing_scopes.unwrap_or(Access::Denied)
}

/// Returns whether the rules could give `tool` to any caller.
pub fn may_be_granted(rules: &[ToolRule], tool: &str) -> bool {
    let mut matching = rules.iter().filter(|rule| rule.names.iter().any(|name| name.matches(tool)));
    matching.find(|rule| !rule.denies || !rule.is_conditional()).is_some_and(|rule| !rule.denies)
}

/// Returns whether the rule applies to this caller, ignoring scopes.
fn applies_to(rule: &ToolRule, caller: Option<&CallerIdentity>) -> bool {
    let is_named = |names: &[WildMatch]| {
        let is_listed = |own: &str| names.iter().any(|name| name.matches(own));
        caller.is_some_and(|caller| {
            is_listed(&caller.name)
                || match &caller.alias {
                    Alias::NotConfigured => false,
                    // Issuers keep the capitals with which an address was entered.
                    Alias::Known(CallerAlias { text: alias, .. }) => {
                        is_listed(alias) || (alias.contains('@') && is_listed(&alias.to_ascii_lowercase()))
                    }
                    // Otherwise a caller could escape a deny rule by asking for a token without the claim.
                    Alias::Unknown => rule.denies && !names.is_empty(),
                }
        })
    };
    let has_claim = |name: &String, value: &String| {
        caller.is_some_and(|caller| match caller.claims.get(name.as_str()) {
            Some(claim) => claim_matches(claim, value),
            // An unknown claim may have any value, so assume that it matches a deny rule. Callers without a token have
            // no claims.
            None => rule.denies && caller.issuer.is_some(),
        })
    };
    rule.callers.as_deref().is_none_or(is_named)
        && rule.claims.iter().all(|(name, value)| has_claim(name, value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn rule(name: &str) -> ToolRule {
        ToolRule { names: vec![WildMatch::new(name)], ..ToolRule::default() }
    }

    #[test]
    fn caller_with_unknown_claim_value_is_denied() {
        let claims = [("groups".to_owned(), "guests".to_owned())].into();
        let rules = [ToolRule { denies: true, claims, ..rule("*") }, rule("*")];
        let mut caller = CallerIdentity { issuer: Some("issuer".into()), ..CallerIdentity::default() };
        assert_eq!(decide_access(&rules, Some(&caller), "a"), Access::Denied);
        caller.claims.insert("groups".into(), Value::Null);
        assert_eq!(decide_access(&rules, Some(&caller), "a"), Access::Granted(&rules[1]));
    }

    #[test]
    fn deny_rule_matches_subject_alias_and_unknown_alias() {
        let callers = Some(["bob@corp.test", "id-7"].map(WildMatch::new).into());
        let rules = [ToolRule { denies: true, callers, ..rule("*") }, rule("*")];
        let known = |text: &str| Alias::Known(CallerAlias { as_of_s: 0, text: text.to_owned() });
        for (name, alias, is_denied) in [
            ("id-1", known("ann@corp.test"), false),
            ("id-7", known("ann@corp.test"), true),
            ("id-2", known("Bob@corp.test"), true),
            ("id-2", Alias::Unknown, true),
            ("id-2", Alias::NotConfigured, false),
        ] {
            let caller = CallerIdentity { name: name.into(), alias, ..CallerIdentity::default() };
            assert_eq!(decide_access(&rules, Some(&caller), "a") == Access::Denied, is_denied, "{caller:?}");
        }
    }

    #[test]
    fn deny_rule_overrides_later_rules() {
        let rules = [
            ToolRule { callers: Some(Vec::new()), ..rule("*") },
            ToolRule { callers: Some(vec![WildMatch::new("admin")]), ..rule("delete_*") },
            ToolRule { scopes: vec!["write".to_owned()], ..rule("delete_draft") },
            ToolRule { denies: true, ..rule("delete_*") },
            ToolRule { denies: true, scopes: vec!["trial".to_owned()], ..rule("export") },
            rule("*"),
        ];
        let admin = CallerIdentity::named("admin");
        let guest = CallerIdentity { scopes: vec!["trial".into()], ..CallerIdentity::default() };
        assert_eq!(decide_access(&rules, Some(&admin), "delete_all"), Access::Granted(&rules[1]));
        assert_eq!(decide_access(&rules, Some(&admin), "export"), Access::Granted(&rules[5]));
        assert_eq!(decide_access(&rules, Some(&guest), "delete_all"), Access::Denied);
        assert_eq!(decide_access(&rules, Some(&guest), "export"), Access::Denied);
        let access = decide_access(&rules, Some(&guest), "delete_draft");
        assert_eq!(access, Access::NeedsScopes(&rules[2].scopes));
    }

    #[test]
    fn first_applicable_rule_wins() {
        let rules = [
            ToolRule { calls_per_minute: Some(3), ..rule("get_*") },
            ToolRule { scopes: vec!["write".to_owned()], ..rule("delete_*") },
            ToolRule { claims: [("groups".to_owned(), "admins".to_owned())].into(), ..rule("delete_*") },
            ToolRule { callers: Some(vec![WildMatch::new("build-*")]), ..rule("deploy") },
            rule("get_secret"),
        ];
        let caller = |name: &str, scopes: &[&str], groups: Value| CallerIdentity {
            name: name.into(),
            scopes: scopes.iter().map(|&scope| scope.into()).collect(),
            claims: [("groups".into(), groups)].into(),
            ..CallerIdentity::default()
        };
        let reader = caller("alice", &["read"], Value::Null);
        let writer = caller("alice", &["read", "write"], Value::Null);
        let admin = caller("alice", &[], json!(["staff", "admins"]));
        let server = caller("build-7", &[], json!("admin"));
        for (caller, tool, granted) in [
            (None, "get_issue", Some(0)),
            (None, "get_secret", Some(0)),
            (None, "delete_issue", None),
            (Some(&writer), "delete_issue", Some(1)),
            (Some(&admin), "delete_issue", Some(2)),
            (Some(&server), "delete_issue", None),
            (Some(&server), "deploy", Some(3)),
            (Some(&admin), "deploy", None),
            (None, "deploy", None),
            (Some(&admin), "other", None),
            (Some(&admin), "", None),
        ] {
            let found = decide_access(&rules, caller, tool);
            let expected = granted.map(|index: usize| Access::Granted(&rules[index]));
            assert_eq!(matches!(found, Access::Granted(_)).then_some(found), expected, "{caller:?} {tool}");
        }

        let access = decide_access(&rules, Some(&reader), "delete_issue");
        assert_eq!(access, Access::NeedsScopes(&rules[1].scopes));
        assert_eq!(decide_access(&rules, Some(&reader), "deploy"), Access::Denied);
    }
}
