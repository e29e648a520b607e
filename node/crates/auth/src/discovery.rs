//! Fetches an issuer's metadata (OpenID Connect Discovery; RFC 8414).

use crate::fetch::{Authorities, IssuerError, fetch};
use bytes::Bytes;
use hyper::Uri;
use serde::Deserialize;
use serde::de::DeserializeOwned;

#[derive(Deserialize)]
struct KeysMetadata {
    issuer: String,
    jwks_uri: Option<String>,
}

impl KeysMetadata {
    fn keys_url(self, issuer: &str) -> Result<String, IssuerError> {
        if self.issuer.trim_end_matches('/') != issuer.trim_end_matches('/') {
            return Err(IssuerError::OtherIssuer(self.issuer));
        }
        self.jwks_uri.filter(|url| ringway_config::is_protected_url(url)).ok_or(IssuerError::NoKeysUrl)
    }
}

pub(crate) async fn discover<T: DeserializeOwned>(
    issuer: &str,
    authorities: &Authorities,
) -> Result<T, IssuerError> {
    let [openid_url, oauth_url] = metadata_urls(issuer);
    let error = match fetch_json(&openid_url, authorities).await {
        Ok(metadata) => return Ok(metadata),
        Err(error) => IssuerError::at_url(openid_url, error),
    };
    fetch_json(&oauth_url, authorities).await.map_err(|_| error)
}

/// Fetches the key set that the issuer's metadata names.
pub(crate) async fn discover_keys(issuer: &Uri, authorities: &Authorities) -> Result<Bytes, IssuerError> {
    let issuer = issuer.to_string();
    let url = discover::<KeysMetadata>(&issuer, authorities).await?.keys_url(&issuer)?;
    fetch(&url.parse()?, authorities).await.map_err(|error| IssuerError::at_url(url, error))
}

async fn fetch_json<T: DeserializeOwned>(url: &str, authorities: &Authorities) -> Result<T, IssuerError> {
    Ok(serde_json::from_slice(&fetch(&url.parse()?, authorities).await?)?)
}

/// Returns the URLs of the issuer's OpenID metadata and of its OAuth metadata.
fn metadata_urls(issuer: &str) -> [String; 2] {
    let issuer = issuer.trim_end_matches('/');
    let after_scheme = issuer.find("://").map_or(0, |index| index + 3);
    let (origin, path) = match issuer[after_scheme..].find('/') {
        Some(index) => issuer.split_at(after_scheme + index),
        None => (issuer, ""),
    };
    [
        format!("{issuer}/.well-known/openid-configuration"),
        format!("{origin}/.well-known/oauth-authorization-server{path}"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_has_two_well_known_urls() {
        let with_path = metadata_urls("https://login.example/tenant/v2.0");
        assert_eq!(with_path[0], "https://login.example/tenant/v2.0/.well-known/openid-configuration");
        assert_eq!(with_path[1], "https://login.example/.well-known/oauth-authorization-server/tenant/v2.0");
        let expected = "https://id.example/.well-known/oauth-authorization-server";
        assert_eq!(metadata_urls("https://id.example/")[1], expected);
    }

    #[test]
    fn keys_url_is_the_issuers_own_and_protected() {
        for (issuer, url, is_accepted) in [
            ("https://id.test", Some("https://keys.test/k"), true),
            ("https://other.test", Some("https://keys.test/k"), false),
            ("https://id.test", Some("http://keys.test/k"), false),
            ("https://id.test", None, false),
        ] {
            let metadata = KeysMetadata { issuer: issuer.to_owned(), jwks_uri: url.map(str::to_owned) };
            assert_eq!(metadata.keys_url("https://id.test/").is_ok(), is_accepted, "{issuer} {url:?}");
        }
    }
}
