//! The settings of authentication and of tool access.

use hyper::Uri;
use hyper::header::HeaderName;
use std::collections::BTreeMap;
use std::path::PathBuf;
use wildmatch::WildMatch;

/// How callers are authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Auth {
    Jwt(Jwt),
    /// The header in which a trusted proxy names the caller.
    Header(HeaderName),
    /// A file of API keys. Tokens are accepted too if an issuer is configured.
    ApiKeys(PathBuf, Option<Jwt>),
}

impl Auth {
    /// Returns whether callers may present an issuer's tokens.
    pub fn accepts_tokens(&self) -> bool {
        self.jwt().is_some()
    }

    pub fn jwt(&self) -> Option<&Jwt> {
        match self {
            Self::Jwt(jwt) => Some(jwt),
            Self::ApiKeys(_, jwt) => jwt.as_ref(),
            Self::Header(_) => None,
        }
    }
}

/// Settings for verifying the tokens of one issuer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Jwt {
    pub issuer: String,
    /// A token must be for one of these audiences. A URL among them is the route's URL as clients see it.
    pub audiences: Vec<String>,
    /// Scopes that clients are told to request.
    pub scopes: Vec<String>,
    /// Scopes that every token must have.
    pub required_scopes: Vec<String>,
    /// Claims that every token must have.
    pub required_claims: RequiredClaims,
    /// The claim with a caller's readable name.
    pub caller_claim: Option<String>,
    /// Lent to MCP clients that can't register themselves at the issuer.
    pub client: Option<RegisteredClient>,
    pub jwks: Jwks,
    /// CA file for the issuer's host, if the system's roots don't cover it.
    pub ca: Option<PathBuf>,
}

impl Jwt {
    /// Returns whether callers are identified by ID tokens instead of access tokens.
    pub fn uses_id_token(&self) -> bool {
        self.client.as_ref().is_some_and(|client| client.uses_id_token)
    }
}

/// The accepted values of each claim. A token must have one of the values of every claim.
pub type RequiredClaims = BTreeMap<String, Vec<String>>;

/// A client that an operator has registered at the issuer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisteredClient {
    pub id: String,
    pub secret_file: Option<PathBuf>,
    /// Allowed redirect URIs in addition to loopback, as patterns of `auth::redirects`.
    pub redirects: Vec<String>,
    pub(crate) asks_consent: bool,
    /// Parameters of the issuer's login that override the client's. An empty value removes the parameter.
    pub login_params: BTreeMap<String, String>,
    pub uses_id_token: bool,
    /// Whether clients get the issuer's tokens sealed to the route.
    pub binds_tokens: bool,
    /// The hosts whose client metadata documents are accepted, each with an optional port and path.
    pub client_hosts: Vec<String>,
}

/// The source of the issuer's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Jwks {
    File(PathBuf),
    Url(Uri),
    /// The `jwks_uri` in the metadata of this issuer.
    Discovered(Uri),
}

/// Allows or denies some tools. The first rule that matches the tool and the caller decides; without a match the tool
/// is denied.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ToolRule {
    /// Names, or patterns in which `*` stands for any text.
    pub names: Vec<WildMatch>,
    pub denies: bool,
    /// Patterns for token subjects, API key names or names given by a proxy; `None` matches every caller.
    pub callers: Option<Vec<WildMatch>>,
    /// Scopes that the caller's token must all have.
    pub scopes: Vec<String>,
    /// Claim values that the caller's token must all have, alone or in a list. A nested claim has a dotted name.
    pub claims: BTreeMap<String, String>,
    /// Rate limit per caller and tool.
    pub calls_per_minute: Option<u32>,
}
