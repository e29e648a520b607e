//! Renders the page, which has no script.

use super::{Page, PageError, Visitor};
use crate::account::Condition;
use hyper::StatusCode;
use ringway_auth::login::pages::{escape, page};
use ringway_config::{AccountScope, Auth, Route};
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
            let mut content = format!("<p>You are signed in as <strong>{name}</strong>.</p>\n");
            let (mut cards, mut others) = (Vec::new(), Vec::new());
            for server in self.servers().filter(|server| visitor.servers.contains(&server.id)) {
                let Some(scope) = server.account() else {
                    others.push(title(server));
                    continue;
                };
                let account = self.accounts.current(scope, visitor.caller).await;
                let condition = account.map(|account| account.map(|account| account.condition(Some(scope))));
                let is_ready = condition == Ok(Some(Condition::Connected));
                let body = condition.map_or_else(
                    |_| "<p>Your account can't be read now. Reload this page in a moment.</p>".to_owned(),
                    |condition| describe(visitor, server, scope, condition),
                );
                let (path, title) = (escape(&server.path), title(server));
                cards.push((is_ready, format!("<section id=\"{path}\"><h2>{title}</h2>{body}</section>\n")));
            }
            cards.sort_by_key(|(is_ready, _)| *is_ready);
            content.extend(cards.into_iter().map(|(_, card)| card));
            if !others.is_empty() {
                content += &format!("<p>No account is needed for {}.</p>\n", others.join(", "));
            }
            content += &format!(
                "<p>Add this URL to your MCP client:</p>\n<p class=url><code>{}</code></p>\n",
                self.client_url()
            );
            if can_sign_out {
                content += &form("", &button("sign-out", "Sign out"));
            }
            page(StatusCode::OK, TITLE, &content)
        })
    }

    /// Causes that only the operator can act on stay in `ringway failures`.
    pub fn show_error(&self, error: &PageError) -> Response {
        let (status, text) = match error {
            PageError::Request(cause) => (StatusCode::BAD_REQUEST, &*format!("Cause: {cause}")),
            PageError::Forbidden(cause) => (StatusCode::FORBIDDEN, &*format!("Cause: {cause}")),
            PageError::Declined(_) => {
                (StatusCode::BAD_REQUEST, "The login was cancelled, or the service has denied access.")
            }
            PageError::Vendor(_) => (
                StatusCode::BAD_GATEWAY,
                "The login at this service has failed. If that happens again, tell the gateway's operator, who can see the cause.",
            ),
            PageError::State(_) => (
                StatusCode::SERVICE_UNAVAILABLE,
                "The gateway can't confirm the change now. Try again in a moment.",
            ),
        };
        self.show_notice(status, "That did not work", text)
    }

    pub(super) fn show_pending_revocation(&self) -> Response {
        let text = "The gateway no longer uses your account. The service has not confirmed that the access is revoked, and will be asked again. You can also revoke it in the service's own settings.";
        self.show_notice(StatusCode::ACCEPTED, "Disconnected", text)
    }

    fn show_notice(&self, status: StatusCode, title: &str, text: &str) -> Response {
        let [text, url] = [text, &self.url()].map(escape);
        page(status, title, &format!(r#"<p>{text}</p><p><a href="{url}">Back to your accounts</a></p>"#))
    }

    fn client_url(&self) -> String {
        escape(&format!("{}{}", self.base, self.route.path))
    }
}

/// Without `title`, `/team-wiki/mcp` is "Team wiki".
fn title(server: &Route) -> String {
    if let Some(title) = &server.account_texts.title {
        return escape(title);
    }
    let words = server.path.split(['/', '-', '_']).filter(|word| !["", "mcp"].contains(word));
    let name = Vec::from_iter(words).join(" ");
    let mut letters = name.chars();
    match letters.next() {
        Some(first) => escape(&format!("{}{}", first.to_uppercase(), letters.as_str())),
        None => "MCP server".to_owned(),
    }
}

fn describe(visitor: &Visitor, server: &Route, scope: &AccountScope, condition: Option<Condition>) -> String {
    let state = match condition {
        None | Some(Condition::Revoking) => "Not connected.",
        Some(Condition::Connected) => "<strong>Connected.</strong>",
        Some(Condition::Lapsed) => "The connection has lapsed. Connect again.",
        Some(Condition::OtherServer) => {
            "The server has changed, and does not get your former token. Connect again."
        }
    };
    let texts = &server.account_texts;
    let mut help = texts.help.as_ref().map(|help| format!("<p>{}</p>", escape(help))).unwrap_or_default();
    if let Some(url) = &texts.help_url {
        let label = if scope.oauth.is_some() { "Help" } else { "Get a token" };
        help += &format!(r#"<p><a href="{}" target="_blank">{label}</a></p>"#, escape(url));
    }
    let variable = server.token_variable().map(|name| format!(" <small>({})</small>", escape(name)));
    let wanted = format!("token for {}{}", title(server), variable.unwrap_or_default());
    let controls = match (&scope.oauth, condition) {
        (Some(_), None) => button("connect", "Connect"),
        (Some(_), Some(_)) => button("connect", "Reconnect"),
        (None, None) => {
            secret_field("token", &format!("Your personal {wanted}")) + &button("connect", "Connect")
        }
        (None, Some(_)) => secret_field("token", &format!("A new {wanted}")) + &button("connect", "Replace"),
    };
    let hidden = format!(
        r#"<input type="hidden" name="server" value="{}"><input type="hidden" name="user" value="{}">"#,
        escape(&server.path),
        visitor.caller
    );
    let disconnect =
        condition.map(|_| form(&hidden, &button("disconnect", "Disconnect"))).unwrap_or_default();
    format!("<p>{state}</p>{help}{}{disconnect}", form(&hidden, &controls))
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
