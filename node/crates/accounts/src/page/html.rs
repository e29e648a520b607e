//! Renders the page, which has no script.

use super::{Page, PageError, Visitor};
use crate::account::Condition;
use hyper::StatusCode;
use ringway_auth::login::pages::{escape, page};
use ringway_config::{Auth, Route};
use ringway_http::response::Response;
use ringway_runtime::{BoxFuture, boxed};

const TITLE: &str = "Your accounts";

impl Page<'_> {
    pub fn show_sign_in(&self, status: StatusCode) -> Response {
        let field =
            |label| form("", &format!("{}{}", secret_field("key", label), button("sign-in", "Sign in")));
        let login = self.route.jwt().map(|jwt| match jwt.client {
            Some(_) => form("", &button("log-in", "Log in with your company account")),
            None => field("Your access token for this URL"),
        });
        let other = match self.route.auth.as_deref() {
            Some(Auth::ApiKeys(..)) => field("Your Ringway API key"),
            Some(Auth::Header(_)) => "<p>Open this page through your company's login proxy.</p>".to_owned(),
            Some(Auth::Jwt(_)) | None => String::new(),
        };
        let intro =
            format!("<p>Sign in to connect your own accounts to <code>{}</code>.</p>", self.client_url());
        page(status, TITLE, &format!("{intro}{}{other}", login.unwrap_or_default()))
    }

    pub fn show<'f>(&'f self, visitor: &'f Visitor, can_sign_out: bool) -> BoxFuture<'f, Response> {
        boxed(async move {
            let name = escape(visitor.name.alias.as_ref().map_or(&visitor.name.name, |alias| &alias.text));
            let mut content = format!(
                "<p>You are signed in as <strong>{name}</strong>. Add this URL to your MCP client:</p>\n<p class=url><code>{}</code></p>\n",
                self.client_url()
            );
            for server in self.servers().filter(|server| visitor.servers.contains(&server.id)) {
                let path = escape(&server.path);
                content += &format!(
                    "<section aria-label=\"{path}\"><h2>{path}</h2>{}</section>\n",
                    self.describe(visitor, server).await
                );
            }
            if can_sign_out {
                content += &form("", &button("sign-out", "Sign out"));
            }
            page(StatusCode::OK, TITLE, &content)
        })
    }

    async fn describe(&self, visitor: &Visitor, server: &Route) -> String {
        let Some(scope) = server.account() else {
            return "<p>Ready. This server needs no account.</p>".to_owned();
        };
        let condition = match self.accounts.current(scope, visitor.caller).await {
            Ok(account) => account.map(|account| account.condition(Some(scope))),
            Err(obstacle) => return format!("<p>{}</p>", escape(&obstacle.explain(&server.path, ""))),
        };
        let state = match condition {
            None => "Not connected.",
            Some(Condition::Connected) => "<strong>Connected.</strong>",
            Some(Condition::Lapsed) => "The connection has lapsed. Connect again.",
            Some(Condition::OtherServer) => {
                "The server has changed, and does not get your former token. Connect again."
            }
        };
        let controls = match (&scope.oauth, condition) {
            (Some(_), None) => button("connect", "Connect"),
            (Some(_), Some(_)) => button("connect", "Reconnect"),
            (None, None) => secret_field("token", "Your token") + &button("connect", "Connect"),
            (None, Some(_)) => {
                secret_field("token", "A new token, with which the server starts afresh")
                    + &button("connect", "Replace")
            }
        };
        let hidden = format!(
            r#"<input type="hidden" name="server" value="{}"><input type="hidden" name="user" value="{}">"#,
            escape(&server.path),
            visitor.caller
        );
        let disconnect =
            condition.map(|_| form(&hidden, &button("disconnect", "Disconnect"))).unwrap_or_default();
        format!(
            "<p><small>{}</small></p><p>{state}</p>{}{disconnect}",
            escape(&scope.server_name),
            form(&hidden, &controls)
        )
    }

    pub fn show_error(&self, error: &PageError) -> Response {
        let status = match error {
            PageError::Request(_) => StatusCode::BAD_REQUEST,
            PageError::Forbidden(_) => StatusCode::FORBIDDEN,
            PageError::Vendor(_) => StatusCode::BAD_GATEWAY,
            PageError::State(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        let content = format!(
            r#"<p>Cause: {}</p><p><a href="{}">Back to your accounts</a></p>"#,
            escape(&error.to_string()),
            escape(&self.url())
        );
        page(status, "That did not work", &content)
    }

    fn client_url(&self) -> String {
        escape(&format!("{}{}", self.base, self.route.path))
    }
}

fn form(hidden: &str, controls: &str) -> String {
    format!(r#"<form method="post">{hidden}{controls}</form>"#)
}

fn button(action: &str, label: &str) -> String {
    format!(r#"<button name="action" value="{action}">{label}</button>"#)
}

/// A password manager must not fill in the API key where a vendor's token belongs.
fn secret_field(name: &str, label: &str) -> String {
    format!(
        r#"<label>{label}<input type="password" name="{name}" autocomplete="new-password" required></label>"#
    )
}
