//! Lets a caller keep its replica when the server's own login renews its token.
//!
//! Two opaque access tokens have nothing in common, but the refresh token leads from one to the next. Each is seen once, at
//! the token endpoint, so the caller's calls pay nothing for this.

use super::{BoundCallers, CallerKey, lifetime};
use crate::backends::results::{READ_LEN_MAX, read_ahead};
use crate::events::now_ms;
use crate::routed_request::RoutedRequest;
use crate::routed_request::key::credential_position;
use crate::web::bindings::{Binding, Lookup};
use hyper::StatusCode;
use proto::wire::Refusal;
use ringway_cluster::table::{self, Entry, Place, Request};
use ringway_cluster::version::Feature;
use ringway_decisions::ring::Position;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use serde::{Deserialize, Serialize};

/// Names the latest access token of a refresh token. Both are secret, so the entry has only their positions.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct TokenGrant {
    refresh: u64,
    access: u64,
    issued_ms: u64,
}

impl Entry for TokenGrant {
    type Message = Request<Self>;
    const NAME: &'static str = "token_grants";
    const SINCE: Feature = Feature::since(0, 9);
    const PLACE: Place = Binding::PLACE;
    const LEN_MAX: usize = Binding::LEN_MAX;

    fn key(&self) -> u64 {
        self.refresh
    }

    fn time(&self) -> u64 {
        self.issued_ms
    }
}

/// RFC 6749, 5.1.
#[derive(Deserialize)]
struct IssuedTokens {
    access_token: String,
    refresh_token: Option<String>,
}

impl BoundCallers {
    /// Gives a renewed token the bindings of the former one, before the client sees the `response` of the token endpoint.
    pub(crate) async fn follow_renewal(
        &self,
        request: &RoutedRequest,
        response: Response,
    ) -> Result<Response, Refusal> {
        let RequestBody::Buffered(form) = &request.body else { return Ok(response) };
        let field =
            |name| form_urlencoded::parse(form).find_map(|(key, value)| (key == name).then_some(value));
        if response.status() != StatusCode::OK || field("grant_type").is_none() {
            return Ok(response);
        }
        let (response, json) = read_ahead(response, READ_LEN_MAX, |_| false).await?;
        let Ok(issued) = serde_json::from_slice::<IssuedTokens>(&json) else { return Ok(response) };

        let access = bearer_position(&issued.access_token);
        let redeemed = field("refresh_token");
        if let Some(redeemed) = &redeemed
            && let table::Lookup::Found(grants) = self.grants.find(bearer_position(redeemed).0).await
            && let Some(former) = grants.first().filter(|former| former.access != access.0)
        {
            self.copy_bindings(Position(former.access), access).await;
        }
        // A server that does not rotate refresh tokens leaves them out.
        if let Some(refresh) = issued.refresh_token.as_deref().or(redeemed.as_deref()) {
            let grant =
                TokenGrant { refresh: bearer_position(refresh).0, access: access.0, issued_ms: now_ms() };
            self.grants.put(grant).first().await;
        }
        Ok(response)
    }

    /// One login serves all routes to its server.
    async fn copy_bindings(&self, from: Position, to: Position) {
        let routes = self.backends.served_routes();
        for route in routes.iter().filter(|route| route.binds_callers() && route.auth.is_none()) {
            if let Lookup::Bound(former) = self.search(route, CallerKey::new(route, from)).await
                && let Some(caller) = former.caller
            {
                let copy = Binding::new(
                    route,
                    Position(CallerKey::new(route, to).0),
                    former.place(),
                    lifetime(route),
                );
                self.put(route, copy.with_caller(caller, None)).first().await;
            }
        }
    }
}

fn bearer_position(token: &str) -> Position {
    credential_position(format!("Bearer {token}").as_bytes())
}
