//! The keys of `auth`, for the node and for routes.

use super::Shape::{AnyTable, Boolean, Table, Text, TextTable, Texts};
use super::{Key, key};

pub(super) const AUTH: &[Key] = &[
    key("api_keys", Text, "The file with the lines that `ringway api-key` prints."),
    key("jwt", Table(JWT), "The issuer whose tokens are accepted."),
    key("header", Text, "The header in which a trusted proxy names the caller."),
];

const JWT: &[Key] = &[
    key("issuer", Text, "The issuer that tokens must name."),
    key("audience", Texts, "A token must be for one of these audiences."),
    key("jwks", Text, "The URL or file with the issuer's keys, if not the URL in the issuer's metadata."),
    key("ca", Text, "The PEM file with the CA of the issuer's host."),
    key("scopes", Texts, "The scopes that clients are told to request."),
    key("required_scopes", Texts, "The scopes that every token must have."),
    key("require", AnyTable, "The claims that every token must have."),
    key("caller_claim", Text, "The claim with a caller's readable name, such as email."),
    key("client_id", Text, "A client at the issuer, lent to MCP clients that can't register there."),
    key("client_secret_file", Text, "The file with the secret of `client_id`."),
    key("redirects", Texts, "The allowed redirect URIs, besides loopback ones."),
    key("consent", Boolean, "Whether users must approve each application."),
    key("bind_tokens", Boolean, "Whether tokens work only for the approved route and application."),
    key("client_hosts", Texts, "The hosts whose client metadata documents are accepted."),
    key("login_params", TextTable, "Parameters of the issuer's login that override the client's."),
    key("use_id_token", Boolean, "Identify callers by ID tokens instead of access tokens."),
];
