//! Judges a server's response on a plain HTTP route, where one method or path can fail while the rest works.

use crate::failures::{Attempt, Failure, FailureReason, Step};
use crate::front::calls::history;
use crate::front::record::RequestRecord;
use crate::front::state::Front;
use crate::web::is_own_cookie;
use hyper::header::{LOCATION, SET_COOKIE};
use hyper::http::uri::PathAndQuery;
use hyper::{Method, StatusCode, Uri};
use ringway_config::Route;
use ringway_http::response::Response;
use ringway_log::request_context;
use ringway_metrics::CallOutcome;
use ringway_metrics::call_history::Operation;
use std::time::Duration;

pub(super) fn record(response: &Response, route: &Route, target: &PathAndQuery, request: &RequestRecord<'_>) {
    let feature = [request.method.as_str(), section(&route.path, target.path())].join(" ");
    let caller = || request_context::current()?.caller();
    let failure = |reason| Failure::from_status(response.status()).with_reason(reason).with_feature(&feature);
    let same_path = || redirect_to_same_path(response, target).filter(|_| request.method == Method::GET);
    let reason = match response.status().as_u16() {
        421 | 500.. => FailureReason::ServerError,
        400.. if caller().is_some() => FailureReason::InvalidRequest,
        403 => return request.failures.record_stranger(&failure(FailureReason::Forbidden).without_user()),
        // Crawlers get these from a healthy application.
        400.. => return,
        300.. if same_path().is_some_and(|to| to.host().is_none() || caller().is_some()) => {
            FailureReason::ServerError
        }
        // A stranger may rightly be sent to the same path under another scheme or host, but not for ever.
        300.. if same_path().is_some() => {
            return request.failures.record_stranger(&failure(FailureReason::InvalidRequest).without_user());
        }
        _ => {
            request.failures.record_success(route.id, Step::Enter, Some(&feature), request_context::current);
            return;
        }
    };
    let attempt = Attempt { method: Some(&feature), tool: None, took: request.started.elapsed() };
    request.failures.record(&failure(reason), attempt);
}

impl Front {
    /// Counts a request to a plain HTTP route as a call. `refusal` is Ringway's reason if it has answered by itself.
    pub(super) fn count_plain_call(
        &self,
        request: &RequestRecord<'_>,
        status: StatusCode,
        refusal: Option<FailureReason>,
        took: Duration,
    ) {
        let Some((index, target)) = request.route_index.zip(request.plain_target.as_ref()) else { return };
        let failure = refusal.or(status.is_server_error().then_some(FailureReason::ServerError));
        self.requests.count_plain_call(index, took, failure.is_some());

        let Some(context) = request_context::current() else { return };
        let route = &self.routes[index];
        // Scanners try countless paths.
        let section =
            if status.is_client_error() { &route.path } else { section(&route.path, target.path()) };
        let operation = Operation::Http { method: request.method.as_str(), section };
        let outcome = failure.map_or(Ok(CallOutcome::Success), Err);
        history::record(&self.metrics.tool_calls.history, route, &context, operation, outcome, took);
    }
}

/// Returns the path up to its first segment below the route. Later segments often hold ids or secrets.
fn section<'a>(route: &str, path: &'a str) -> &'a str {
    let start = route.trim_end_matches('/').len() + 1;
    path.get(start..).and_then(|rest| rest.find('/')).map_or(path, |len| &path[..start + len])
}

/// Returns a redirect's location if it has the request's own path. A new cookie could change the next response.
fn redirect_to_same_path(response: &Response, target: &PathAndQuery) -> Option<Uri> {
    let headers = response.headers();
    let location = Uri::try_from(headers.get(LOCATION)?.as_bytes()).ok()?;
    let sets_cookie = headers.get_all(SET_COOKIE).any(|line| !is_own_cookie(line.as_bytes()));
    (location.path_and_query() == Some(target) && !sets_cookie).then_some(location)
}

#[test]
fn section_leaves_ids_out() {
    for (route, path, expected) in
        [("/", "/jobs/17", "/jobs"), ("/app/", "/app/jobs/17", "/app/jobs"), ("/app", "/app", "/app")]
    {
        assert_eq!(section(route, path), expected);
    }
}
