//! A client's request to a token endpoint (RFC 6749, 3.2), for the company's issuer and for vendors alike.

use super::error::IssuerFailure;
use super::forms::Pairs;
use crate::fetch::IssuerError;
use data_encoding::BASE64;
use hyper::{Request, StatusCode, header};
use ringway_http::body::{BodyStream, full};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// A shorter value is no real code or token, and may be part of any word.
const GRANT_LEN_MIN: usize = 8;

/// Where a client puts its secret (RFC 6749, 2.3.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecretMethod {
    #[serde(rename = "client_secret_post")]
    Post,
    #[serde(rename = "client_secret_basic")]
    Basic,
}

pub struct TokenRequest<'a> {
    pub endpoint: &'a str,
    /// Includes `client_id`.
    pub form: Pairs<'a>,
    pub secret: Option<(SecretMethod, String)>,
}

impl TokenRequest<'_> {
    pub fn to_http(&self) -> Result<Request<BodyStream>, hyper::http::Error> {
        let mut request = Request::post(self.endpoint)
            .header(header::ACCEPT, "application/json")
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let mut form = self.form.clone();
        match &self.secret {
            None => {}
            Some((SecretMethod::Post, secret)) => form.push(("client_secret", secret.clone())),
            Some((SecretMethod::Basic, secret)) => {
                request = request
                    .header(header::AUTHORIZATION, format!("Basic {}", self.basic_credentials(secret)));
                form.retain(|(name, _)| *name != "client_id"); // Okta refuses an id in both places
            }
        }
        request.body(full(form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish()))
    }

    /// Returns the fields of a successful response.
    pub fn read_response(
        &self,
        status: StatusCode,
        body: &[u8],
    ) -> Result<Map<String, Value>, IssuerFailure> {
        let fields: Map<_, _> = serde_json::from_slice(body).unwrap_or_default();
        let text = |name| fields.get(name).and_then(Value::as_str).map(|text| self.redact(text));
        match text("error") {
            Some(code) => Err(IssuerFailure::from_token_error(status, code, text("error_description"))),
            None if status.is_success() && fields.contains_key("access_token") => Ok(fields),
            None => Err(self.unreachable(IssuerError::NoToken(status))),
        }
    }

    pub(super) fn unreachable(&self, cause: IssuerError) -> IssuerFailure {
        IssuerFailure::Unreachable(IssuerError::at_url(self.endpoint.to_owned(), cause).into())
    }

    fn basic_credentials(&self, secret: &str) -> String {
        BASE64.encode(
            format!("{}:{}", encode(self.param("client_id").unwrap_or_default()), encode(secret)).as_bytes(),
        )
    }

    fn param(&self, name: &str) -> Option<&str> {
        self.form.iter().find(|(other, _)| *other == name).map(|(_, value)| value.as_str())
    }

    /// Removes this request's secrets from the issuer's text, which may quote them.
    fn redact(&self, text: &str) -> String {
        // The client secret comes first, since a client could choose its own values to overlap the secret.
        let secrets =
            self.secret.iter().flat_map(|(_, secret)| [self.basic_credentials(secret), secret.clone()]);
        let grants =
            ["refresh_token", "code", "code_verifier"].into_iter().filter_map(|name| self.param(name));
        let grants = grants.filter(|grant| grant.len() >= GRANT_LEN_MIN).map(str::to_owned);
        secrets.chain(grants).fold(text.to_owned(), |text, secret| {
            text.replace(&secret, "***").replace(&encode(&secret), "***")
        })
    }
}

fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}
