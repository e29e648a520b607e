//! Dynamic client registration (RFC 7591) without a store: a client's id contains its registration.
//!
//! The id is not sealed. Anybody may register any name, and each login checks the redirect URI against the route's
//! settings again, so a made-up id gains nothing. A sealed id would stop working when the cluster secret is rotated,
//! and clients don't register again after an error in the browser.

use super::client_documents::DocumentUrl;
use super::forms::{GRANTS, OAuthError};
use super::pages::ShownClient;
use super::{LoginProxy, redirects, responses};
use data_encoding::BASE64URL_NOPAD;
use hyper::StatusCode;
use ringway_http::response::Response;
use ringway_text::{escape_unprintable, join_list};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const ID_PREFIX: &str = "rwc1.";
/// The id is part of a URL, which proxies limit to 8 KiB.
const ID_LEN_MAX: usize = 4_096;
const NAME_CHARS_MAX: usize = 100;

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct ClientRecord {
    pub(super) name: Option<String>,
    pub(super) redirects: Vec<String>,
}

impl ClientRecord {
    fn to_id(&self) -> String {
        format!("{ID_PREFIX}{}", BASE64URL_NOPAD.encode(json!(self).to_string().as_bytes()))
    }

    fn from_id(id: &str) -> Option<Self> {
        serde_json::from_slice(&BASE64URL_NOPAD.decode(id.strip_prefix(ID_PREFIX)?.as_bytes()).ok()?).ok()
    }
}

impl LoginProxy<'_> {
    /// Registers a client with those of its redirect URIs that the route allows.
    pub(super) fn register(&self, body: &[u8]) -> Result<Response, OAuthError> {
        let metadata: Value = serde_json::from_slice(body)
            .map_err(|_| OAuthError("invalid_client_metadata", "the body is not JSON".to_owned()))?;
        let listed = metadata["redirect_uris"].as_array().into_iter().flatten();
        let uris = listed.map(|uri| uri.as_str().map_or_else(|| uri.to_string(), str::to_owned));
        let (redirects, refused): (Vec<_>, Vec<_>) = uris.partition(|uri| self.allows_redirect(uri));
        if !refused.is_empty() {
            let why = describe_refused(&join_list(refused));
            if redirects.is_empty() {
                return Err(OAuthError("invalid_redirect_uri", why));
            }
            tracing::info!(why, "a client is registered without some of its redirect URIs");
        }

        let record = ClientRecord { name: metadata["client_name"].as_str().and_then(shown_name), redirects };
        let id = if self.asks_consent { record.to_id() } else { self.client.settings.id.clone() };
        if self.asks_consent && (record.redirects.is_empty() || id.len() > ID_LEN_MAX) {
            let why = "redirect_uris must be a list of URIs, of up to 2,500 bytes in total";
            return Err(OAuthError("invalid_redirect_uri", why.to_owned()));
        }
        let mut client = json!({
            "client_id": id,
            "redirect_uris": record.redirects,
            "grant_types": GRANTS.map(|(grant, _)| grant),
            "response_types": ["code"],
            "token_endpoint_auth_method": "none",
        });
        if let Some(name) = record.name {
            client["client_name"] = name.into();
        }
        Ok(responses::json(StatusCode::CREATED, &client))
    }

    /// Checks that a client has registered or published `redirect`.
    pub(super) async fn identify_client(&self, id: &str, redirect: &str) -> Result<ShownClient, OAuthError> {
        // Clients that registered while the route had no consent all have the operator's id.
        if id == self.client.settings.id {
            return Ok(ShownClient::default());
        }
        let (ClientRecord { name, redirects }, host) = if let Some(record) = ClientRecord::from_id(id) {
            (record, None)
        } else if id.contains("://") {
            let url = DocumentUrl::parse(id, &self.client.settings.client_hosts)?;
            // A node may have no way to the internet, and a client that has chosen its document never registers. As a
            // nameless client, it gets no more than anybody can register.
            let Some(record) = self.client.documents.get(&url).await? else {
                return Ok(ShownClient::default());
            };
            (record, url.host())
        } else {
            let why = "this client_id is not registered here: remove the server from your application, and add it again";
            return Err(OAuthError("invalid_client", why.to_owned()));
        };
        if !redirects.iter().any(|registered| redirects::is_same(registered, redirect)) {
            return Err(OAuthError::invalid_request(format!(
                "the client has not registered the redirect URI {redirect}"
            )));
        }
        Ok(ShownClient { name: name.as_deref().and_then(shown_name), host })
    }

    pub(super) fn check_redirect(&self, uri: &str) -> Result<(), OAuthError> {
        if self.allows_redirect(uri) {
            Ok(())
        } else {
            Err(OAuthError::invalid_request(describe_refused(uri)))
        }
    }

    /// Returns whether a login may redirect to `uri`. The receiver of the code can get a token in the user's name.
    fn allows_redirect(&self, uri: &str) -> bool {
        redirects::is_allowed(&self.client.settings.redirects, uri)
    }
}

/// Shortens a name, so that it can't push the redirect URI off the consent page.
fn shown_name(name: &str) -> Option<String> {
    Some(format!("{:.NAME_CHARS_MAX$}", name.trim())).filter(|name| !name.is_empty())
}

fn describe_refused(uris: &str) -> String {
    let uris = escape_unprintable(uris);
    format!("the redirect URI is not on the user's machine, and not in the route's redirects: {uris:.500}")
}
