//! The pages that users see: the request for consent, and errors.

use super::{redirects, responses};
use hyper::StatusCode;
use hyper::header::{self, HeaderValue};
use ringway_http::response::Response;
use ringway_text::escape_unprintable;

/// Has no `form-action`, which browsers would apply to each of the issuer's redirects too.
const CONTENT_POLICY: &str =
    "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; frame-ancestors 'none'";

/// What is known of the client that asks.
#[derive(Default)]
pub(super) struct ShownClient {
    pub(super) name: Option<String>,
    /// The host that has served the client's metadata document.
    pub(super) host: Option<String>,
}

pub(super) struct ConsentPage<'a> {
    pub(super) client: &'a ShownClient,
    pub(super) resource: &'a str,
    pub(super) scopes: Option<&'a str>,
    pub(super) redirect: &'a str,
    /// The sealed request, which the page posts back with the decision.
    pub(super) request: &'a str,
}

impl ConsentPage<'_> {
    pub(super) fn render(&self) -> Response {
        let name = self.client.name.as_deref().map_or_else(|| "<em>no name given</em>".to_owned(), escape);
        let host =
            self.client.host.as_deref().map(|host| format!("<dt>Described by</dt><dd>{}</dd>", escape(host)));
        let host = host.unwrap_or_default();
        let scopes = self.scopes.map_or_else(|| "<em>your login's default scopes</em>".to_owned(), escape);
        let [resource, redirect, request] = [self.resource, self.redirect, self.request].map(escape);
        let place = if redirects::is_loopback(self.redirect) { " (a program on this computer)" } else { "" };
        let [allow, deny] = [("allow", "Allow"), ("deny", "Deny")].map(|(decision, label)| {
            format!(
                r#"<form method="post" action="consent"><input type="hidden" name="request" value="{request}">
<button name="decision" value="{decision}">{label}</button></form>"#
            )
        });
        let content = format!(
            "<p>An application wants to use <strong>{resource}</strong> in your name.</p>
<dl>
<dt>Application</dt><dd>{name}</dd>{host}
<dt>Scopes</dt><dd>{scopes}</dd>
<dt>Access goes to</dt><dd>{redirect}{place}</dd>
</dl>
<p>The application has chosen its own name. Allow access only if you have just started this login in that application.
If somebody has sent you the link, choose Deny.</p>
{allow}
{deny}"
        );
        page(StatusCode::OK, "Allow access?", &content)
    }
}

pub(super) fn error(status: StatusCode, description: &str) -> Response {
    page(status, "The login has failed", &format!("<p>Cause: {}</p>", escape(description)))
}

pub fn page(status: StatusCode, title: &str, content: &str) -> Response {
    let html = format!(
        r#"<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<style>{}</style>
<main>
<h1>{title}</h1>
{content}
</main>
"#,
        include_str!("page.css")
    );
    let mut response = responses::with_body(status, "text/html; charset=utf-8", html);
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

pub fn escape(text: &str) -> String {
    escape_unprintable(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}
