//! Checks an admin request, and passes it to the module of its resource.

use super::respond::{denied_response, error_response, json_response, text_response};
use super::routes::Resource;
use super::{Admin, backup, drain, events, forget, health, history, lookup, membership, page};
use super::{callers, retired, servers, service, sessions, state, stderr, traffic, upstreams};
use hyper::{Method, StatusCode};
use ringway_http::request::Request;
use ringway_http::response::Response;

impl Admin {
    pub(crate) async fn handle(&self, request: Request) -> Response {
        let method = &request.method;
        let path = request.uri.path();
        if matches!(*method, Method::GET | Method::HEAD)
            && let Some(page) = page::dashboard_asset(path)
        {
            return page;
        }

        let found = Resource::from_path(path);
        if found.is_none_or(|(resource, _)| resource.needs_token())
            && let Err(refused) = self.guard.check(method, &request.uri, &request.headers)
        {
            return denied_response(refused);
        }

        let Some((resource, rest)) = found else {
            return error_response(StatusCode::NOT_FOUND, &Resource::not_found_message());
        };
        if let Some(response) = resource.check_method(method) {
            return response;
        }

        let query = request.uri.query().unwrap_or_default();
        match resource {
            Resource::Livez => text_response(StatusCode::OK, "text/plain", "ok\n"),
            Resource::Readyz => health::readiness_response(self),
            Resource::Metrics => {
                servers::update_metrics(self);
                health::render_metrics(self, &request.headers)
            }
            Resource::Members => json_response(StatusCode::OK, &membership::membership_json(self).await),
            Resource::Ring => json_response(StatusCode::OK, &membership::ring_json(self, query)),
            Resource::Lookup => match lookup::lookup_query(query) {
                Ok(lookup) => json_response(StatusCode::OK, &lookup::look_up(self, &lookup).await),
                Err(error) => error_response(StatusCode::BAD_REQUEST, &error.to_string()),
            },
            Resource::Sessions => match sessions::list_query(query) {
                Ok(list_query) => {
                    json_response(StatusCode::OK, &sessions::list_sessions(self, &list_query).await)
                }
                Err(error) => error_response(StatusCode::BAD_REQUEST, &error.to_string()),
            },
            Resource::Session if *method == Method::DELETE => sessions::end_session(self, rest).await,
            Resource::Session => json_response(StatusCode::OK, &history::session_history(self, rest).await),
            Resource::Traffic => json_response(StatusCode::OK, &traffic::traffic_json(self).await),
            Resource::Events => events::stream_events(&self.events, &self.listener_permits, &request.headers),
            Resource::Forget => forget::forget(self, request.body).await,
            Resource::Backups | Resource::Backup => backup::handle(self, method, rest, query).await,
            Resource::BackupRole => backup::handle_role(self, method).await,
            Resource::Routes => json_response(StatusCode::OK, &service::list_routes(self).await),
            Resource::Servers => match servers::list_query(query) {
                Ok(query) => json_response(StatusCode::OK, &servers::list_servers(self, &query).await),
                Err(error) => error_response(StatusCode::BAD_REQUEST, &error.to_string()),
            },
            Resource::Stderr => stderr::recent_stderr(self, query).await,
            Resource::Upstreams => match upstreams::is_cluster_scope(query) {
                Ok(is_cluster_scope) => {
                    json_response(StatusCode::OK, &upstreams::list_upstreams(self, is_cluster_scope).await)
                }
                Err(error) => error_response(StatusCode::BAD_REQUEST, &error.to_string()),
            },
            Resource::Retired if *method == Method::DELETE => {
                retired::restore(self, retired::parse_restore_query(query))
            }
            Resource::Retired => retired::retire(self, request.body).await,
            Resource::States => {
                let short_id = |nonce| self.cluster.seal_keys().short_id(nonce);
                let mut list = state::list_states(&self.backends, short_id).await;
                callers::add_names(self, &mut list["states"]).await;
                json_response(StatusCode::OK, &list)
            }
            Resource::State => state::handle(self, method, rest, query, request.body).await,
            Resource::StateHistory => state::respond(state::history::handle(self, method, rest, query)).await,
            Resource::StateMove => state::respond(state::moves::handle(self, method, query)).await,
            Resource::Drain if *method == Method::POST => drain::drain(self, query, request.body).await,
            Resource::Drain => drain::status(self),
        }
    }
}
