//! Judges a server's response on a plain HTTP route, where one method or path can fail while the rest works.

use crate::failures::{Attempt, Failure, FailureReason, Step};
use crate::front::record::RequestRecord;
use hyper::header::{LOCATION, SET_COOKIE};
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Uri};
use ringway_config::Route;
use ringway_http::response::Response;
use ringway_log::request_context;

pub(super) fn record(response: &Response, route: &Route, target: &PathAndQuery, request: &RequestRecord<'_>) {
    let feature = [request.method.as_str(), section(&route.path, target.path())].join(" ");
    let caller = || request_context::current()?.caller();
    let reason = match response.status().as_u16() {
        421 | 500.. => FailureReason::ServerError,
        400.. if caller().is_some() => FailureReason::InvalidRequest,
        // Crawlers get these from a healthy application.
        400.. => return,
        300.. if request.method == Method::GET && leads_to_itself(response, target, caller().is_some()) => {
            FailureReason::ServerError
        }
        _ => {
            request.failures.record_success(route.id, Step::Enter, Some(&feature), request_context::current);
            return;
        }
    };
    let failure = Failure::from_status(response.status()).with_reason(reason).with_feature(&feature);
    request.failures.record(&failure, Attempt { took: request.started.elapsed(), ..Attempt::default() });
}

/// Returns the path up to its first segment below the route. Later segments often hold ids or secrets.
fn section<'a>(route: &str, path: &'a str) -> &'a str {
    let start = route.trim_end_matches('/').len() + 1;
    path.get(start..).and_then(|rest| rest.find('/')).map_or(path, |len| &path[..start + len])
}

/// A stranger may rightly be sent to the same path under another scheme or host.
fn leads_to_itself(response: &Response, target: &PathAndQuery, is_of_user: bool) -> bool {
    let headers = response.headers();
    let location = headers.get(LOCATION).and_then(|location| Uri::try_from(location.as_bytes()).ok());
    !headers.contains_key(SET_COOKIE)
        && location
            .is_some_and(|to| to.path_and_query() == Some(target) && (is_of_user || to.host().is_none()))
}

#[test]
fn section_leaves_ids_out() {
    for (route, path, expected) in
        [("/", "/jobs/17", "/jobs"), ("/app/", "/app/jobs/17", "/app/jobs"), ("/app", "/app", "/app")]
    {
        assert_eq!(section(route, path), expected);
    }
}
