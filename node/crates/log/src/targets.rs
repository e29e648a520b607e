//! Log targets. Users write them as `ringway::peer::link`, whichever crate holds the module.

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;

/// Names below `ringway::`, and the paths of their modules. A name may cover several crates.
const MODULES: &[(&str, &str)] = &[
    ("auth", "ringway_auth"),
    ("bridge", "ringway_bridge"),
    ("bridge", "ringway_host"),
    ("clock", "ringway_os::clock"),
    ("config", "ringway_config"),
    ("file_watch", "ringway_os::file_watch"),
    ("gossip", "ringway_gossip"),
    ("host", "ringway_host"),
    ("http", "ringway_http"),
    ("log", "ringway_log"),
    ("mcp", "ringway_mcp"),
    ("merge", "ringway_merge"),
    ("os", "ringway_os"),
    ("peer", "ringway_peer"),
    ("shared", "ringway_os"),
    ("state", "ringway_host"),
    ("state::server", "ringway_host"),
    ("state", "ringway_state"),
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
                    tracing::enabled!(target: "ringway::front", Level::DEBUG),
                ]
            });
            assert_eq!(enabled, expected, "{filter}");
        }
    }
}
