//! Reads a merger's request to a member route, and passes it to that route's [`guards`](super::guards).
//!
//! The caller was authenticated at the merged route, whose `auth` equals the member's unless the member has none.

use super::guards::{EXPIRED, Incoming};
use super::read::ParsedRequest;
use super::rejection::Rejection;
use crate::front::record::RequestRecord;
use crate::front::response::call_ids::Resumption;
use crate::front::state::Front;
use crate::routed_request::Directive;
use crate::routed_request::{Affinity, client_principal};
use hyper::Method;
use proto::id::Principal;
use proto::wire::Caller;
use ringway_config::{Endpoint, Route};
use ringway_host::colocated_members;
use ringway_http::headers::{Headers, LAST_EVENT_ID};
use ringway_mcp::{Json, modern};
use ringway_merge::MemberRequest;

impl Front {
    pub(in crate::front) async fn read_member_request(
        &self,
        request: MemberRequest,
        record: &mut RequestRecord<'_>,
    ) -> Result<ParsedRequest, Rejection> {
        let index = record.route_index.filter(|index| is_valid_member_route(&self.routes[*index], &request));
        let index = index.ok_or_else(|| Rejection::denied("The route is not open to this session"))?;
        let route = &self.routes[index];
        let needs_claims = needs_claims(route, &request);
        let MemberRequest { merged, principal, address, session, client_headers, mut headers, body, .. } =
            request;
        route.caller_values.retain_own_values(&mut headers);
        if body.len() > route.body_len_max {
            return Err(Rejection::TooLarge { len_max: route.body_len_max });
        }
        // Identify the caller again for a subscription, which may be renewed long after the merged route checked the
        // caller.
        let may_be_renewal = merged.auth.is_some()
            && headers.get(modern::METHOD).is_some_and(|method| method == ringway_mcp::Method::Listen.name());
        let identity = if needs_claims || route.tools.is_some() || self.audit.is_some() || may_be_renewal {
            self.auth.identify(&merged, &client_headers, principal).await
        } else {
            None
        };
        if (may_be_renewal || needs_claims) && identity.is_none() {
            return Err(Rejection::denied(EXPIRED));
        }
        if needs_claims && let Some(unmet) = identity.as_ref().and_then(|identity| identity.find_unmet(route))
        {
            return Err(Rejection::Forbidden { why: unmet.why, claim: unmet.claim.into() });
        }
        let incoming = Incoming {
            route,
            via: Some(&merged),
            endpoint: Some(Endpoint::Mcp),
            target: route.path.clone(),
            headers,
            body,
            caller: Ok(if route.auth.is_some() { Caller::Known(principal) } else { Caller::Anyone }),
            identity,
            api_key: None,
        };
        let counted_as = |_: &Headers| match address {
            Some(address) if principal == Principal::ANYONE => client_principal(&client_headers, address),
            Some(_) | None => principal,
        };
        let mut parsed = self.admit(incoming, counted_as, record).await?;
        if self.routes.is_former(index) && !matches!(parsed.request.affinity, Affinity::Session(_)) {
            return Err(Rejection::denied("The route has been removed"));
        }
        if matches!(parsed.request.affinity, Affinity::Open) {
            let leader = session.filter(|_| colocated_members(&merged, &self.routes).contains(&route.id));
            parsed.request.directive =
                Some(leader.map_or(Directive::TranslateIfStateless, Directive::OpenBeside));
        }
        Ok(parsed)
    }
}

/// Returns whether a request needs the claims that its member requires. A running call may finish, and a session must
/// end, even if the caller has lost access.
pub(in crate::front) fn needs_claims(route: &Route, request: &MemberRequest) -> bool {
    let resumes_call =
        || request.headers.get(LAST_EVENT_ID).is_some_and(|id| Resumption::parse(id.as_bytes()).is_some());
    // Answers to the server's questions, and cancellations.
    let has_no_call = || {
        ringway_mcp::peek(Json::valid(&request.body), false)
            .is_ok_and(|message| message.calls.ids().is_empty())
    };
    !(route.required_claims.is_empty() || request.method == Method::DELETE || resumes_call() || has_no_call())
}

/// Repeats the checks of the configuration, which don't cover a merged route that a reload has removed.
fn is_valid_member_route(route: &Route, request: &MemberRequest) -> bool {
    let MemberRequest { merged, principal, .. } = request;
    let is_member = merged.members.iter().any(|member| member.route == route.path) && !route.is_merged();
    let is_admitted =
        route.accepts_callers_of(merged) && (route.auth.is_none() || *principal != Principal::ANYONE);
    route.speaks_mcp() && (request.method == Method::DELETE || (is_member && is_admitted))
}
