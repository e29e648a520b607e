//! The route settings that decide who may use a route, and for how long.

use crate::raw::{ConfigErrors, ConfigTable, Located, Location};
use crate::{Auth, RequiredClaims, Route, claims};
use hyper::Uri;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct AccessSettings {
    required_claims: Option<Located<RequiredClaims>>,
    rechecks_streams: Option<Located<bool>>,
}

impl AccessSettings {
    pub(super) fn read(table: &mut ConfigTable<'_>, errors: &mut ConfigErrors) -> Self {
        Self {
            required_claims: claims::read_required(table, errors),
            rechecks_streams: table.take_boolean("recheck_streams", errors),
        }
    }

    /// Completes a route whose `auth` and `tools` are set.
    pub(super) fn apply(self, route: &mut Route, location: Option<Location>, errors: &mut ConfigErrors) {
        let path = &route.path;
        let jwt = route.auth.as_deref().and_then(Auth::jwt);
        if let Some(Located { value, location }) = self.required_claims {
            if jwt.is_none() {
                errors.add(location, "require needs tokens, but the route's auth has no jwt");
            }
            route.required_claims = value;
        }

        route.rechecks_streams = match self.rechecks_streams {
            Some(setting) => setting.value,
            None => route.speaks_mcp() || route.has_credentials(),
        };

        let Some((jwt, client)) = jwt.and_then(|jwt| Some((jwt, jwt.client.as_ref()?))) else { return };
        route.asks_consent = client.asks_consent;
        if !route.asks_consent && !client.client_hosts.is_empty() {
            errors.add(location, format!("{path}: client_hosts needs consent = true"));
        }
        if !client.uses_id_token {
            return;
        }
        if jwt.required_claims.is_empty() && route.required_claims.is_empty() {
            let remedy = "add require = { CLAIM = \"VALUE\" } to the route or to its jwt";
            errors.add(
                location,
                format!("{path}: use_id_token would admit every account at the issuer; {remedy}"),
            );
        }
        if route.rule_scopes().next().is_some() {
            errors.add(
                location,
                format!("{path}: an ID token has no scopes; use claim instead of scope in tools"),
            );
        }
    }
}

/// Warns of routes at which nobody can log in, because clients refuse metadata that names another URL. Members are
/// reached through their merged route.
pub(super) fn audience_warnings(routes: &[Arc<Route>]) -> impl Iterator<Item = String> {
    let is_member =
        |path: &str| routes.iter().flat_map(|route| &route.members).any(|member| member.route == path);
    routes.iter().filter(move |route| route.speaks_mcp() && !is_member(&route.path)).filter_map(|route| {
        let urls = route.jwt()?.audiences.iter().filter_map(|audience| audience.parse::<Uri>().ok());
        let mut urls = urls.filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        let first = urls.clone().next()?;
        let own = route.path.trim_end_matches('/');
        let is_bound = route.jwt()?.client.as_ref().is_some_and(|client| client.binds_tokens);
        let is_covered = urls.any(|url| {
            let path = url.path().trim_end_matches('/');
            // A proxy in front may strip a prefix. Clients also accept a parent of their URL, but then log in at
            // the parent's route.
            path.ends_with(own)
                || (!is_bound && own.strip_prefix(path).is_some_and(|rest| rest.starts_with('/')))
        });
        let url = format!("{}://{}{own}", first.scheme_str()?, first.authority()?);
        (!is_covered)
            .then(|| format!("clients can't log in at {own}, because audience lacks its URL: add {url:?}"))
    })
}

#[cfg(test)]
mod tests {
    use crate::{Config, ConfigErrors, Flags, SharedSettings, load};

    fn config(jwt: &str, route: &str) -> Result<Config, ConfigErrors> {
        let text = format!(
            "[auth.jwt]\nissuer = 'https://id.test'\naudience = 'https://gw.test/a'\njwks = 'https://id.test/k'\n\
             {jwt}\n[[route]]\npath = '/a'\nupstream = 'http://127.0.0.1:1'\nauthorization = 'drop'\n{route}"
        );
        load(Some(("node.toml".as_ref(), &text)), Flags::default())
    }

    #[test]
    fn empty_redirects_drift_only_with_consent() {
        for (consent, differs) in [("", true), ("consent = false", false), ("consent = true", true)] {
            let [unset, empty] = ["", "redirects = []"].map(|redirects| {
                let jwt = format!("client_id = 'c'\n{consent}\n{redirects}");
                SharedSettings::new(&config(&jwt, "").expect(&jwt).routes).routes
            });
            assert_eq!(unset != empty, differs, "{consent}");
        }
    }

    #[test]
    fn consent_is_the_default_and_brings_bound_tokens_and_client_hosts() {
        for (jwt, expected) in [
            ("", [true, true, true]),
            ("consent = false", [false, false, false]),
            ("consent = false\nbind_tokens = true", [false, true, false]),
            ("bind_tokens = false\nclient_hosts = []", [true, false, false]),
        ] {
            let config = config(&format!("client_id = 'c'\n{jwt}"), "").expect(jwt);
            let route = &config.routes[0];
            let client = route.jwt().and_then(|jwt| jwt.client.as_ref()).expect("a client");
            assert_eq!(
                [route.asks_consent, client.binds_tokens, !client.client_hosts.is_empty()],
                expected,
                "{jwt}"
            );
        }
    }

    #[test]
    fn client_hosts_are_plain_and_need_consent() {
        for hosts in ["''", "'*.test'", "'https://a.test'", "'a@b.test'", "'/a'", "'a.test'\nconsent = false"]
        {
            let errors = config(&format!("client_id = 'c'\nclient_hosts = {hosts}"), "");
            assert!(errors.expect_err(hosts).0[0].message.contains("client_hosts"), "{hosts}");
        }
    }

    #[test]
    fn mistakes_name_their_cause() {
        let id_token = "client_id = 'c'\nuse_id_token = true";
        for (jwt, route, cause) in [
            ("consent = true", "", "consent requires client_id"),
            ("client_id = 'c'\nlogin_params.redirect_uri = 'x'", "", "redirect_uri can't be set"),
            (id_token, "", "would admit every account"),
            (id_token, "require = {}", "names no claim"),
            (id_token, "require.a = 1\ntools = [{ name = 'a', scope = 'b' }]", "has no scopes"),
            (&format!("{id_token}\nscopes = 'email'"), "require.a = 1", "\"openid\""),
            ("", "require.groups = []", "list of alternatives"),
            ("", "require.email = '*@corp.test'", "no wildcard"),
            ("", "require.a = 1\nauth = 'none'", "require needs tokens"),
        ] {
            let errors = config(jwt, route).expect_err(cause).to_string();
            assert!(errors.contains(cause), "{errors}");
        }
    }

    #[test]
    fn route_outside_the_audience_causes_a_warning() {
        let config = config("", "[[route]]\npath = '/b'\nmerge = [{ route = '/a' }]").expect("valid");
        let warnings = Vec::from_iter(super::audience_warnings(&config.routes));
        assert!(matches!(&warnings[..], [only] if only.contains("\"https://gw.test/b\"")), "{warnings:?}");
    }
}
