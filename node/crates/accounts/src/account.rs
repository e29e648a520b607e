//! What is kept of an account. The JSON form is stored, so fields keep their names. No type here prints a secret.

use crate::revocation::Revocation;
use crate::setback::Setback;
use crate::timers::RENEWAL_LEAD_MS;
use crate::vendor::{OAuthClient, Tokens};
use proto::id::Principal;
use ringway_config::AccountScope;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

const NO_REFRESH_TOKEN: &str =
    "the vendor has issued no refresh token; it may need other scopes or login_params in the route's account";

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AccountKey {
    /// The route's path.
    pub route: String,
    pub caller: Principal,
}

/// Identifies one act of connecting. A refresh keeps the enrollment, so sessions and processes continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrollment(pub u64);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Account {
    /// [`Enrollment::UNCONNECTED`] if only `revocations` are left.
    #[serde(rename = "epoch")]
    pub(crate) enrollment: Enrollment,
    /// The [server](AccountScope::server) that the user has trusted with the account.
    pub(crate) server: String,
    pub(crate) connected_s: u64,
    /// `None` once the account has lapsed.
    pub(crate) token: Option<Arc<str>>,
    /// `None` for a pasted token.
    pub(crate) grant: Option<Grant>,
    /// The user's former grants that their vendors have yet to revoke.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) revocations: Vec<Revocation>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Grant {
    pub(crate) client: OAuthClient,
    /// Removed before it is sent to the vendor, so that no node can send it again.
    pub(crate) refresh_token: Option<String>,
    /// Identifies the refresh that has taken the refresh token, and may still save its result.
    pub(crate) attempt: Option<u64>,
    /// Whether the vendor has left the refresh token unchanged at the last refresh, so that a use does not spend it.
    pub(crate) is_reusable: bool,
    pub(crate) lifetime: Option<Lifetime>,
    /// The scopes of the login, and those that the server has asked for since.
    pub(crate) scopes: Vec<String>,
    /// Set if the last refresh has failed. Without a refresh token, this is why the grant has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) setback: Option<Setback>,
}

/// In Unix time.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Lifetime {
    renews_ms: u64,
    expires_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    Connected,
    /// The vendor has ended or refuses the grant, or a new token was lost.
    Lapsed,
    /// The route is gone, or has another server or kind of account.
    OtherServer,
    /// The account is disconnected, but the vendor has not revoked its grant yet.
    Revoking,
}

/// What the operator is told of an account.
pub struct Description {
    pub condition: Condition,
    pub connected_s: u64,
    pub detail: Option<String>,
}

impl AccountKey {
    pub fn new(scope: &AccountScope, caller: Principal) -> Self {
        Self { route: scope.path.clone(), caller }
    }
}

impl Enrollment {
    pub const UNCONNECTED: Self = Self(0);
}

impl Account {
    pub(crate) fn with_token(scope: &AccountScope, token: &str) -> Self {
        Self {
            enrollment: Enrollment(random_id()),
            server: scope.server.clone(),
            connected_s: now_ms() / 1_000,
            token: Some(token.into()),
            grant: None,
            revocations: Vec::new(),
        }
    }

    pub(crate) fn with_grant(
        scope: &AccountScope,
        client: OAuthClient,
        scopes: Vec<String>,
        tokens: Tokens,
    ) -> Self {
        let Tokens { access, refresh, lifetime } = tokens;
        let grant = Grant {
            client,
            refresh_token: refresh,
            attempt: None,
            is_reusable: false,
            lifetime,
            scopes,
            setback: None,
        };
        Self { grant: Some(grant), ..Self::with_token(scope, &access) }
    }

    /// The only place that decides whether a route may use this account.
    pub(crate) fn token_for(&self, scope: &AccountScope) -> Option<&Arc<str>> {
        self.token.as_ref().filter(|_| self.is_for(scope))
    }

    pub(crate) fn is_for(&self, scope: &AccountScope) -> bool {
        scope.has_server(&self.server) && self.grant.is_some() == scope.oauth.is_some()
    }

    pub(crate) fn condition(&self, scope: Option<&AccountScope>) -> Condition {
        let is_refused = self.setback().is_some_and(|setback| setback.is_refusal);
        match &self.token {
            _ if !self.is_enrolled() => Condition::Revoking,
            _ if !scope.is_some_and(|scope| self.is_for(scope)) => Condition::OtherServer,
            Some(_) if !is_refused && (!self.is_expired() || self.may_renew()) => Condition::Connected,
            Some(_) | None => Condition::Lapsed,
        }
    }

    pub(crate) fn describe(&self, scope: Option<&AccountScope>) -> Description {
        let detail = self.trouble().or_else(|| self.revocations.first().map(Revocation::to_string));
        Description { condition: self.condition(scope), connected_s: self.connected_s, detail }
    }

    /// Returns why the account has lapsed, or may lapse.
    pub(crate) fn trouble(&self) -> Option<String> {
        let grant = self.grant.as_ref()?;
        match &grant.setback {
            Some(setback) if grant.refresh_token.is_some() => {
                Some(format!("the last refresh has failed: {}", setback.cause))
            }
            Some(setback) => Some(setback.cause.clone()),
            None if self.token.is_some() && self.lifetime().is_some() && !self.may_renew() => {
                Some(NO_REFRESH_TOKEN.to_owned())
            }
            None => None,
        }
    }

    pub(crate) fn is_enrolled(&self) -> bool {
        self.enrollment != Enrollment::UNCONNECTED
    }

    /// Returns the failure after which the vendor must not be asked for a refresh yet.
    pub(crate) fn backoff(&self) -> Option<&Setback> {
        self.setback().filter(|setback| setback.lasts() && self.may_renew())
    }

    fn setback(&self) -> Option<&Setback> {
        self.grant.as_ref()?.setback.as_ref()
    }

    /// Returns whether the account's owner must act before the token is used.
    pub(crate) fn needs_renewal(&self, rejected: Option<&str>) -> bool {
        let is_due = self.renews_ms().is_some_and(|due| now_ms() >= due);
        self.token.as_deref().is_some_and(|token| is_due || rejected == Some(token))
            && (self.may_renew() || self.is_expired())
    }

    pub(crate) fn renews_ms(&self) -> Option<u64> {
        Some(self.lifetime()?.renews_ms)
    }

    /// Returns whether the access token may still work.
    pub(crate) fn is_valid(&self, rejected: Option<&str>) -> bool {
        !self.is_expired() && self.token.as_deref().is_some_and(|token| rejected != Some(token))
    }

    fn is_expired(&self) -> bool {
        self.lifetime().is_some_and(|lifetime| now_ms() >= lifetime.expires_ms)
    }

    fn may_renew(&self) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.refresh_token.is_some() || grant.attempt.is_some())
    }

    fn lifetime(&self) -> Option<Lifetime> {
        self.grant.as_ref()?.lifetime
    }
}

impl Lifetime {
    pub(crate) fn new(requested_ms: u64, seconds: u64) -> Self {
        let life_ms = seconds.saturating_mul(1_000);
        let expires_ms = requested_ms.saturating_add(life_ms);
        Self { renews_ms: expires_ms - RENEWAL_LEAD_MS.min(life_ms / 5), expires_ms }
    }
}

pub(crate) fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Never zero.
pub(crate) fn random_id() -> u64 {
    u64::from_le_bytes(ringway_os::random().expect("the system's random source works after start-up")) | 1
}
