//! Builds the parameters that each login step forwards. The issuer attributes them to the operator's client, so only
//! allowlisted ones are copied (RFC 6749, 3.1).

use crate::scopes::{Scopes, is_openid};
use std::collections::BTreeMap;

/// The grants that need a user's login, and the parameters of each. The first parameter is required.
pub const GRANTS: [(&str, &[&str]); 2] =
    [("authorization_code", &["code", "code_verifier"]), ("refresh_token", &["refresh_token"])];
/// Parameters that affect how the user logs in, but not the token's API or destination.
const LOGIN_OPTIONS: [&str; 8] =
    ["nonce", "prompt", "login_hint", "domain_hint", "max_age", "acr_values", "ui_locales", "access_type"];
const RESULT: [&str; 4] = ["code", "error", "error_description", "error_uri"];

pub type Pairs<'a> = Vec<(&'a str, String)>;

/// An OAuth error code and its description.
#[derive(Debug, PartialEq)]
pub struct OAuthError(pub &'static str, pub String);

/// A received query string or form body.
pub struct LoginForm(Vec<(String, String)>);

/// The route's OAuth client settings for a login.
pub struct Registration<'a> {
    pub client_id: &'a str,
    pub callback: String,
    pub audiences: &'a [String],
    pub scopes: &'a Scopes,
    /// The scopes that the tool rules of the route and of its members name.
    pub rule_scopes: &'a [String],
    pub login_params: &'a BTreeMap<String, String>,
}

/// Applies the `login_params` setting to the parameters of a login.
pub fn override_params<'a>(pairs: &mut Pairs<'a>, login_params: &'a BTreeMap<String, String>) {
    pairs.retain(|(name, _)| !login_params.contains_key(*name));
    pairs.extend(set_params(login_params));
}

fn set_params(login_params: &BTreeMap<String, String>) -> impl Iterator<Item = (&str, String)> {
    let set = login_params.iter().filter(|(_, value)| !value.is_empty());
    set.map(|(name, value)| (name.as_str(), value.clone()))
}

impl OAuthError {
    pub fn invalid_request(description: impl Into<String>) -> Self {
        Self("invalid_request", description.into())
    }
}

impl LoginForm {
    pub fn parse(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().collect())
    }

    pub(super) fn from_pairs(pairs: &[(&str, &str)]) -> Self {
        Self(pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    /// Returns a parameter's value. An empty value counts as absent, and a repeated parameter is an error.
    pub fn get(&self, name: &str) -> Result<Option<&str>, OAuthError> {
        let mut values = self.0.iter().filter(|(key, _)| key == name).map(|(_, value)| value.as_str());
        match (values.next(), values.next()) {
            (value, None) => Ok(value.filter(|value| !value.is_empty())),
            (_, Some(_)) => Err(OAuthError::invalid_request(format!("{name} is given more than once"))),
        }
    }

    pub fn require(&self, name: &str) -> Result<&str, OAuthError> {
        self.get(name)?.ok_or_else(|| OAuthError::invalid_request(format!("{name} is missing")))
    }

    /// Builds the query for the issuer's authorization endpoint, except for `state`.
    pub fn authorization_params<'a>(&self, route: &Registration<'a>) -> Result<Pairs<'a>, OAuthError> {
        if self.get("response_type")?.is_some_and(|kind| kind != "code") {
            return Err(OAuthError("unsupported_response_type", "response_type must be code".to_owned()));
        }
        if self.get("code_challenge_method")?.is_some_and(|method| method != "S256") {
            return Err(OAuthError::invalid_request("code_challenge_method must be S256"));
        }

        let mut pairs = self.copy(&LOGIN_OPTIONS)?;
        if route.scopes.select_api() {
            // Clients add this for `offline_access`. Entra does not need it, and refuses it if only
            // administrators may consent.
            pairs.retain(|(name, value)| (*name, value.as_str()) != ("prompt", "consent"));
        }
        pairs.extend([
            ("response_type", "code".to_owned()),
            ("code_challenge", self.require("code_challenge")?.to_owned()),
            ("code_challenge_method", "S256".to_owned()),
            ("client_id", route.client_id.to_owned()),
            ("redirect_uri", route.callback.clone()),
        ]);

        // Auth0 selects the API by this parameter.
        let audience =
            self.get("audience")?.filter(|audience| route.audiences.iter().any(|own| own == audience));
        pairs.extend(audience.map(|audience| ("audience", audience.to_owned())));
        let mut scopes = if route.scopes.advertised.is_empty() {
            // The route names no scopes, so use those that the client asks for. The user still has to log in.
            self.get("scope")?.into_iter().map(str::to_owned).collect()
        } else {
            self.scopes(route)?
        };
        if is_openid_only(&scopes) {
            scopes.retain(|scope| !route.scopes.advertised.contains(scope));
            scopes.extend_from_slice(&route.scopes.advertised);
        }
        if !scopes.is_empty() {
            pairs.push(("scope", scopes.join(" ")));
        }
        override_params(&mut pairs, route.login_params);
        Ok(pairs)
    }

    /// Returns the issuer's login result parameters, to forward to the client.
    pub fn result_params(&self) -> Result<Pairs<'static>, OAuthError> {
        self.copy(&RESULT)
    }

    /// Builds the form for the issuer's token endpoint, except for the client secret.
    pub fn token_params<'a>(&self, route: &Registration<'a>) -> Result<Pairs<'a>, OAuthError> {
        let requested = self.require("grant_type")?;
        let Some((grant, names)) = GRANTS.into_iter().find(|(grant, _)| *grant == requested) else {
            let description = "grant_type must be authorization_code or refresh_token";
            return Err(OAuthError("unsupported_grant_type", description.to_owned()));
        };
        self.require(names[0])?;
        let mut pairs = self.copy(names)?;
        pairs.extend([("grant_type", grant.to_owned()), ("client_id", route.client_id.to_owned())]);
        if grant == "authorization_code" {
            pairs.push(("redirect_uri", route.callback.clone()));
        }
        // Without this parameter the token gets the scopes of the login.
        let scopes = self.scopes(route)?;
        if !is_openid_only(&scopes) {
            pairs.push(("scope", scopes.join(" ")));
        } else if grant == "refresh_token" && route.scopes.select_api() {
            // Entra needs to be told the API, and then grants all of the API's scopes that the user has approved.
            pairs.push(("scope", route.scopes.advertised.join(" ")));
        }
        pairs.extend(set_params(route.login_params).filter(|(name, _)| *name == "resource")); // RFC 8707, 2.2
        Ok(pairs)
    }

    fn scopes(&self, route: &Registration<'_>) -> Result<Vec<String>, OAuthError> {
        Ok(route.scopes.restrict(self.get("scope")?.unwrap_or_default(), route.rule_scopes))
    }

    fn copy(&self, names: &[&'static str]) -> Result<Pairs<'static>, OAuthError> {
        let mut pairs = Pairs::new();
        for &name in names {
            pairs.extend(self.get(name)?.map(|value| (name, value.to_owned())));
        }
        Ok(pairs)
    }
}

/// Returns whether all scopes are OpenID scopes. The issuer would then pick its default API, not the route's.
fn is_openid_only(scopes: &[String]) -> bool {
    scopes.iter().all(|scope| is_openid(scope))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scopes::tests::words;

    type Step = for<'a> fn(&LoginForm, &Registration<'a>) -> Result<Pairs<'a>, OAuthError>;

    /// Returns the forwarded parameters, or the error code.
    fn run(step: Step, form: &str) -> String {
        run_with_scopes("read", step, form)
    }

    fn run_with_scopes(advertised: &str, step: Step, form: &str) -> String {
        let audiences = &words("tools");
        let scopes = &Scopes::new(&words(advertised), &[], &[]);
        let route = Registration {
            client_id: "app",
            callback: "cb".to_owned(),
            audiences,
            scopes,
            rule_scopes: &words("write"),
            login_params: &BTreeMap::new(),
        };
        match step(&LoginForm::parse(form.as_bytes()), &route) {
            Ok(pairs) => {
                pairs.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join("&")
            }
            Err(OAuthError(code, _)) => code.to_owned(),
        }
    }

    #[test]
    fn client_chooses_scopes_if_route_has_none() {
        let params = run_with_scopes("", LoginForm::authorization_params, "code_challenge=x&scope=a+b");
        assert!(params.ends_with("&scope=a b"));
    }

    #[test]
    fn token_needs_one_advertised_grant() {
        for grant in [
            "client_credentials",
            "password",
            "urn:ietf:params:oauth:grant-type:token-exchange",
            "Refresh_Token",
        ] {
            let outcome = run(LoginForm::token_params, &format!("grant_type={grant}&refresh_token=r"));
            assert_eq!(outcome, "unsupported_grant_type");
        }
        for form in [
            "code=c",
            "grant_type=authorization_code&code=",
            "grant_type=refresh_token&refresh_token=r&grant%5Ftype=client_credentials",
            "grant_type=refresh_token&refresh_token=r&scope=read&scope=other",
        ] {
            assert_eq!(run(LoginForm::token_params, form), "invalid_request", "{form}");
        }
    }

    #[test]
    fn token_passes_listed_parameters_only() {
        let rest = "code=c&code_verifier=v&refresh_token=r&client_id=x&client_secret=x&redirect_uri=x&audience=x&\
                    resource=a&resource=b&assertion=x&GRANT_TYPE=password";
        assert_eq!(
            run(LoginForm::token_params, &format!("grant_type=authorization_code&scope=openid+other&{rest}")),
            "code=c&code_verifier=v&grant_type=authorization_code&client_id=app&redirect_uri=cb"
        );
        let outcome =
            run(LoginForm::token_params, &format!("grant_type=refresh_token&scope=write+other&{rest}"));
        assert_eq!(outcome, "refresh_token=r&grant_type=refresh_token&client_id=app&scope=write");
    }

    #[test]
    fn authorization_is_always_code_with_pkce() {
        let own =
            "response_type=code&code_challenge=c&code_challenge_method=S256&client_id=app&redirect_uri=cb";
        for (query, expected) in [
            (
                "request_uri=x&request=x&response_mode=fragment&claims=x&audience=x",
                format!("{own}&scope=read"),
            ),
            ("prompt=consent&scope=openid+other", format!("prompt=consent&{own}&scope=openid read")),
            ("audience=tools&scope=write", format!("{own}&audience=tools&scope=write")),
            ("response_type=code+token", "unsupported_response_type".to_owned()),
            ("code_challenge_method=plain", "invalid_request".to_owned()),
            ("code_challenge=", "invalid_request".to_owned()),
        ] {
            assert_eq!(run(LoginForm::authorization_params, &format!("code_challenge=c&{query}")), expected);
        }
        assert_eq!(run(LoginForm::authorization_params, "response_type=code"), "invalid_request");
    }
}
