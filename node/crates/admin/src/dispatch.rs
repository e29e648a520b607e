//! Checks an admin request, and passes it to the module of its resource.

use super::liveness::liveness_response;
use super::query::QueryError;
use super::respond::{denied_response, error_response, ok_response};
use super::routes::Resource;
use super::{Admin, accounts, backup, drain, events, forget, health, history, lookup, membership, page};
use super::{
    blocks, callers, calls, failures, retired, servers, service, sessions, state, status, stderr, traffic,
    upstreams, users,
};
use crate::guard::Audience;
use hyper::{Method, StatusCode};
use ringway_http::request::Request;
use ringway_http::response::Response;
use ringway_runtime::boxed;
use serde_json::json;
use std::net::IpAddr;

impl Admin {
    pub async fn handle(&self, from: IpAddr, request: Request) -> Response {
        let response = self.dispatch(from, request).await;
        response.unwrap_or_else(|error| error_response(StatusCode::BAD_REQUEST, &error.to_string()))
    }

    async fn dispatch(&self, from: IpAddr, request: Request) -> Result<Response, QueryError> {
        let method = &request.method;
        let path = request.uri.path();
        if matches!(*method, Method::GET | Method::HEAD)
            && let Some(page) = page::dashboard_asset(path)
        {
            return Ok(page);
        }

        let found = Resource::from_path(path);
        let audience = match found {
            Some((Resource::Metrics, _)) => Audience::Anybody,
            Some((Resource::Members | Resource::Ring, _)) => Audience::OwnHost,
            _ => Audience::Operators,
        };
        if found.is_none_or(|(resource, _)| resource.needs_token())
            && let Err(refused) = self.guard.check(audience, from, method, &request.uri, &request.headers)
        {
            return Ok(denied_response(refused, self.guard.generated_file(self.states.store().is_down())));
        }

        let Some((resource, rest)) = found else {
            return Ok(error_response(StatusCode::NOT_FOUND, &Resource::not_found_message()));
        };
        if let Some(response) = resource.check_method(method) {
            return Ok(response);
        }

        let query = request.uri.query().unwrap_or_default();
        Ok(match resource {
            Resource::Livez => liveness_response(self, query),
            Resource::Readyz => health::readiness_response(self),
            Resource::Metrics => {
                status::update_metric(self).await;
                servers::update_metrics(self);
                health::render_metrics(self, &request.headers)
            }
            Resource::Status => ok_response(&json!(boxed(status::of_cluster(self)).await)),
            Resource::Failures => ok_response(&boxed(failures::list_failures(self, query)).await?),
            Resource::Calls => ok_response(&boxed(calls::list_calls(self, query)).await?),
            Resource::Blocks => ok_response(&json!(blocks::list_blocks(self))),
            Resource::Block => boxed(blocks::handle(self, method, rest)).await,
            Resource::Accounts => ok_response(&boxed(accounts::handle(self, method, query)).await?),
            Resource::Users => ok_response(&boxed(users::list_users(self)).await),
            Resource::User => boxed(users::handle(self, method, rest)).await,
            Resource::Members => ok_response(&json!(membership::node_list(self))),
            Resource::Ring => ok_response(&membership::ring_json(self, query)),
            Resource::Lookup => ok_response(&lookup::look_up(self, &lookup::lookup_query(query)?).await),
            Resource::Sessions => {
                ok_response(&sessions::list_sessions(self, &sessions::list_query(query)?).await)
            }
            Resource::Session if *method == Method::DELETE => sessions::end_session(self, rest).await,
            Resource::Session => ok_response(&history::session_history(self, rest).await),
            Resource::Traffic => ok_response(&traffic::traffic_json(self).await),
            Resource::Events => events::stream_events(self, &request.headers),
            Resource::Forget => forget::forget(self, request.body).await,
            Resource::Backups | Resource::Backup => backup::handle(self, method, rest, query).await,
            Resource::BackupRole => backup::handle_role(self, method).await,
            Resource::Routes => ok_response(&service::list_routes(self, query).await),
            Resource::Servers => {
                ok_response(&servers::list_servers(self, &servers::list_query(query)?).await)
            }
            Resource::Stderr => stderr::recent_stderr(self, query).await,
            Resource::Upstreams => {
                ok_response(&upstreams::list_upstreams(self, upstreams::is_cluster_scope(query)?).await)
            }
            Resource::Retired if *method == Method::DELETE => {
                retired::restore(self, retired::parse_restore_query(query))
            }
            Resource::Retired => retired::retire(self, request.body).await,
            Resource::States => {
                let short_id = |nonce| self.cluster.seal_keys().short_id(nonce);
                let mut list = state::list_states(self, short_id).await;
                callers::add_names(self, &mut list["states"]).await;
                ok_response(&list)
            }
            Resource::State => state::handle(self, method, rest, query, request.body).await,
            Resource::StateHistory => state::respond(state::history::handle(self, method, rest, query)).await,
            Resource::StateMove => state::respond(state::moves::handle(self, method, query)).await,
            Resource::Drain if *method == Method::POST => drain::drain(self, query, request.body).await,
            Resource::Drain => drain::status(self),
        })
    }
}
