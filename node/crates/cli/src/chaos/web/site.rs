//! Tries a web route on the healthy cluster, and chooses how to tell whether a visitor has kept its session.

use super::binding;
use super::browser::{Browser, Page};
use crate::chaos::selection::WebRoute;
use crate::connector::with_timeout;
use crate::survey::Gateway;
use hyper::StatusCode;
use ringway_client::Error;
use ringway_text::join_list;
use std::collections::BTreeSet;
use std::fmt;

pub(super) const REPLICA_COOKIE_PREFIX: &str = "ringway-replica-";
/// Enough for a visitor without affinity to meet another replica.
const RETURN_VISITS: usize = 6;

/// A web route that answers.
#[derive(Clone)]
pub(in crate::chaos) struct Site {
    pub(in crate::chaos) path: String,
    /// The status of a healthy answer. Many applications have a redirect or nothing at their own path.
    status: StatusCode,
    pub(in crate::chaos) check: SessionCheck,
}

#[derive(Clone, PartialEq, Eq)]
pub(in crate::chaos) enum SessionCheck {
    /// These cookies keep their values unless the session or the replica is lost.
    Cookies(Vec<String>),
    /// The cluster's record of the visitor's replica stays the same.
    Binding,
    /// The route has no affinity, and so no session to keep.
    Needless,
    /// A lost session would not show.
    Impossible,
}

#[derive(Debug, thiserror::Error)]
pub(in crate::chaos) enum SurveyError {
    #[error("it answers {0}; --key-file or --header gives credentials")]
    Refused(StatusCode),
    #[error("it answers {0}")]
    Failing(StatusCode),
    #[error(transparent)]
    Request(#[from] Error),
    #[error("{0:#}")]
    Admin(anyhow::Error),
}

impl Site {
    pub(in crate::chaos) async fn survey(gateway: &Gateway, route: &WebRoute) -> Result<Self, SurveyError> {
        let mut browser = Browser::new(gateway, &route.path, 0);
        let status = get(gateway, &mut browser).await?.status;
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            return Err(SurveyError::Refused(status));
        }
        if status.is_server_error() {
            return Err(SurveyError::Failing(status));
        }

        let mut names = find_session_cookies(gateway, &route.path, &mut browser).await?;
        names.extend(browser.cookies().into_keys().filter(|name| name.starts_with(REPLICA_COOKIE_PREFIX)));
        let check = if !names.is_empty() {
            SessionCheck::Cookies(names)
        } else if !route.has_affinity {
            SessionCheck::Needless
        } else if binding::find(gateway, &route.path, &browser).await.map_err(SurveyError::Admin)?.is_some() {
            SessionCheck::Binding
        } else {
            SessionCheck::Impossible
        };
        Ok(Self { path: route.path.clone(), status, check })
    }

    pub(in crate::chaos) fn shows_losses(&self) -> bool {
        matches!(self.check, SessionCheck::Cookies(_) | SessionCheck::Binding)
    }

    pub(in crate::chaos) fn has_replica_cookie(&self) -> bool {
        let SessionCheck::Cookies(names) = &self.check else { return false };
        names.iter().any(|name| name.starts_with(REPLICA_COOKIE_PREFIX))
    }

    /// Fails for an error status that the healthy route did not have.
    pub(super) fn check_status(&self, status: StatusCode) -> Result<(), Error> {
        if status.is_server_error() {
            let message = status.canonical_reason().unwrap_or_default().to_owned();
            return Err(Error::Status { status: status.as_u16(), message });
        }
        // Not an `Error::Status`, whose 404 ends an MCP session.
        if status.is_client_error() && status != self.status {
            return Err(Error::Invalid(format!("HTTP {status} instead of {}", self.status)));
        }
        Ok(())
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: a web route, which answers {}; ", self.path, self.status)?;
        match &self.check {
            SessionCheck::Cookies(names) => {
                write!(f, "visitors must keep their cookies ({})", join_list(names))
            }
            SessionCheck::Binding => f.write_str("visitors must stay bound to their replicas"),
            SessionCheck::Needless => f.write_str("it has no affinity"),
            SessionCheck::Impossible => f.write_str("a lost session would not show"),
        }
    }
}

pub(super) async fn get(gateway: &Gateway, browser: &mut Browser) -> Result<Page, Error> {
    with_timeout(gateway.connector.timeout, browser.get(&gateway.origin)).await
}

/// Returns the application's cookies that it sets if, and only if, it does not know the visitor. Other cookies stay the
/// same after a loss, or change without one.
async fn find_session_cookies(
    gateway: &Gateway,
    path: &str,
    browser: &mut Browser,
) -> Result<Vec<String>, Error> {
    let issued = browser.cookies();
    let of_stranger = get(gateway, &mut Browser::new(gateway, path, 0)).await?.set_cookies;
    let mut set_again = BTreeSet::new();
    for _ in 0..RETURN_VISITS {
        set_again.extend(get(gateway, browser).await?.set_cookies.into_keys());
    }

    let mut names = Vec::new();
    for (name, value) in issued {
        let is_personal = of_stranger.get(&name).is_some_and(|other| *other != value);
        if !is_personal || set_again.contains(&name) || name.starts_with(REPLICA_COOKIE_PREFIX) {
            continue;
        }
        // Some applications adopt any id, as PHP does by default.
        let unknown = alter(&value);
        let mut forgotten = browser.with_cookie(&name, unknown.clone());
        get(gateway, &mut forgotten).await?;
        if forgotten.cookies().get(&name) != Some(&unknown) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Returns an id that was never issued, but has the same form. Its start and end are often a prefix or padding.
fn alter(id: &str) -> String {
    let mut characters = Vec::from_iter(id.chars());
    let middle = characters.len() / 2;
    if let Some(character) = characters[middle..].iter_mut().find(|it| it.is_ascii_alphanumeric()) {
        *character = match *character {
            '0' => '1',
            '1'..='9' => '0',
            'A' => 'B',
            'B'..='Z' => 'A',
            'a' => 'b',
            _ => 'a',
        };
    }
    String::from_iter(characters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn altered_id_keeps_its_form() {
        assert_eq!(["00ff", "ab-7", "s:QQ==", ""].map(alter), ["00af", "ab-0", "s:QA==", ""]);
    }

    #[test]
    fn only_new_error_statuses_fail() {
        let site =
            Site { path: "/".to_owned(), status: StatusCode::NOT_FOUND, check: SessionCheck::Needless };
        let passes = |code| site.check_status(StatusCode::from_u16(code).expect("a status")).is_ok();
        assert_eq!([200, 302, 404, 401, 429, 503].map(passes), [true, true, true, false, false, false]);
    }
}
