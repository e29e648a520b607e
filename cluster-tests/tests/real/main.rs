//! Tests with real processes: clusters, upstreams and SDK clients on this machine. All in one program, which
//! is linked once.
//!
//! A test that needs Node.js, Python or a package registry and can't have it prints `LEFT OUT` and passes,
//! unless `RINGWAY_REQUIRE_CLIENTS=1`.

#![allow(clippy::unwrap_used)] // a test that can't prepare itself has failed

mod admin;
mod admin_token;
mod api_keys;
mod audit;
mod bad_input;
mod bare;
mod buffers;
mod chaos;
mod cli;
mod conformance;
mod container;
mod dashboard;
mod discreet;
mod drain;
mod end_session;
mod events;
mod first_minute;
mod forged;
mod get_streams;
mod http_sse;
mod http_sse_servers;
mod http_versions;
mod isolated;
mod join;
mod join_names;
mod join_refused;
mod kubernetes;
mod large_answers;
mod limits;
mod logins;
mod lost_and_found;
mod manual;
mod many_nodes;
mod marked_secrets;
mod modern;
mod orphans;
mod packages;
mod plain_routes;
mod prepare;
mod principals;
mod promtool;
mod proxies;
mod released;
mod reload;
mod remote_servers;
mod replicas;
mod rolling;
mod rotation;
mod saved_state;
mod sdk_clients;
mod server_itself;
mod sessions;
mod sessions_listing;
mod slow_clients;
mod standing_streams;
mod stdio;
mod stdio_limits;
mod stdio_loss;
mod stdio_state;
mod stdio_streams;
mod storm;
mod stranger;
mod streams;
mod stuck_log;
mod takeover;
mod tcp_only;
mod tidy;
mod tls;
mod tool_access;
mod traces;
mod training;
mod transports;
mod twins;
mod upgrades;
mod upstreams;
mod upstreams_seen;
mod versions;
