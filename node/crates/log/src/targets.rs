//! Log targets. Users write them as `ringway::peer::link`, whichever crate holds the module.

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;

/// Names below `ringway::`, and the paths of their modules. A name may cover several crates.
const MODULES: &[(&str, &str)] = &[
    ("admin", "ringway_admin"),
    ("auth", "ringway_auth"),
    ("authenticator", "ringway_gateway::callers::authenticator"),
    ("backends", "ringway_gateway::backends"),
    ("bridge", "ringway_bridge"),
    ("bridge", "ringway_host"),
    ("clock", "ringway_os::clock"),
    ("cluster", "ringway_cluster"),
    ("cluster", "ringway_gateway::cluster_queries"),
    ("cluster_queries", "ringway_gateway::cluster_queries"),
    ("config", "ringway_config"),
    ("config", "ringway_admin::config_drift"),
    ("config_drift", "ringway_admin::config_drift"),
    ("dns", "ringway_dns"),
    ("drain_signal", "ringway_gateway::front::drain_signal"),
    ("events", "ringway_gateway::events"),
    ("failures", "ringway_gateway::failures"),
    ("file_watch", "ringway_os::file_watch"),
    ("front", "ringway_gateway::front"),
    ("gateway", "ringway_gateway"),
    ("gossip", "ringway_gossip"),
    ("host", "ringway_host"),
    ("http", "ringway_http"),
    ("known_lists", "ringway_gateway::member_lists"),
    ("lifecycle", "ringway_lifecycle"),
    ("lifecycle", "ringway_gateway::front::client_port"),
    ("log", "ringway_log"),
    ("mcp", "ringway_mcp"),
    ("membership", "ringway_lifecycle::membership"),
    ("merge", "ringway_merge"),
    ("newer_version", "ringway_cluster::version"),
    ("offsite", "ringway_lifecycle::offsite"),
    ("os", "ringway_os"),
    ("peer", "ringway_peer"),
    ("peer", "ringway_gateway::peer_requests"),
    ("peer_requests", "ringway_gateway::peer_requests"),
    ("routed_request", "ringway_gateway::routed_request"),
    ("router", "ringway_gateway::router"),
    ("sessions", "ringway_gateway::sessions"),
    ("shared", "ringway_os"),
    ("state", "ringway_host"),
    ("state::server", "ringway_host"),
    ("state", "ringway_state"),
    ("state_names", "ringway_admin::orphans"),
    ("stream_credential", "ringway_gateway::callers::stream_credential"),
    ("sys", "ringway_os::sys"),
    ("telemetry", "ringway_log"),
    ("telemetry", "ringway_traces"),
    ("tls", "ringway_http::tls"),
    ("traces", "ringway_traces"),
    ("upstream::durable", "ringway_host"),
    ("upstream", "ringway_host"),
    ("upstream", "ringway_bridge"),
    ("upstream", "ringway_upstream"),
];

/// Whether the target belongs to Ringway rather than to a library.
pub(crate) fn is_ringway(target: &str) -> bool {
    target.starts_with("ringway")
}

/// Parses the `log` setting. Directives match by prefix, so `ringway=debug` covers every crate of the node.
pub(crate) fn env_filter(filter: &str) -> Result<EnvFilter, ParseError> {
    let aliases =
        filter.split(',').filter_map(|directive| directive.strip_prefix("ringway::")).flat_map(|path| {
            MODULES.iter().filter_map(|(name, module)| Some(format!(",{module}{}", path.strip_prefix(name)?)))
        });
    EnvFilter::try_new(aliases.fold(filter.to_owned(), |filter, alias| filter + &alias))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;
    use tracing_subscriber::layer::SubscriberExt;

    #[test]
    fn one_log_target_selects_several_crates() {
        let filter = env_filter("ringway::upstream=debug,ringway::telemetry::otlp=debug").expect("valid");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
            assert!(tracing::enabled!(target: "ringway_upstream::http", Level::DEBUG));
            assert!(tracing::enabled!(target: "ringway_host::stdio", Level::DEBUG));
            assert!(tracing::enabled!(target: "ringway_traces::otlp", Level::DEBUG));
            assert!(!tracing::enabled!(target: "ringway_log::audit", Level::DEBUG));
        });
    }

    #[test]
    fn filters_select_modules_of_all_crates() {
        for (filter, expected) in [
            ("ringway=debug", [true, true, true]),
            ("warn,ringway::peer=debug", [true, false, false]),
            ("ringway=debug,ringway::peer::link=warn", [false, true, true]),
            ("ringway::tls,ringway::front", [false, true, true]),
        ] {
            let subscriber = tracing_subscriber::registry().with(env_filter(filter).expect("valid"));
            let enabled = tracing::subscriber::with_default(subscriber, || {
                [
                    tracing::enabled!(target: "ringway_peer::link", Level::DEBUG),
                    tracing::enabled!(target: "ringway_http::tls::server", Level::DEBUG),
                    tracing::enabled!(target: "ringway_gateway::front", Level::DEBUG),
                ]
            });
            assert_eq!(enabled, expected, "{filter}");
        }
    }
}
