//! The route setting `weights`, which gives replicas unequal shares of the new sessions and callers.

use super::Upstream;
use super::raw::{ConfigErrors, ConfigTable};
use std::sync::Arc;

/// Leaves room for smaller shares in whole numbers.
pub const WEIGHT_DEFAULT: u16 = 100;

/// Gives the upstreams their weights. `urls` are the upstreams as they are written, which is how `weights` names them.
pub(super) fn read(
    table: &mut ConfigTable<'_>,
    urls: &[String],
    upstreams: &mut [Upstream],
    errors: &mut ConfigErrors,
) {
    let Some(weights) = table.take_integer_table("weights", errors) else { return };
    let location = weights.location;
    for (url, value) in weights.value {
        let Some(weight) = value.and_then(|value| u16::try_from(value).ok()) else {
            let expected = format!("a whole number from 0 to {}, without quotes", u16::MAX);
            errors.add(location, format!("weights: expected {expected}, for {url:?}"));
            continue;
        };
        if !urls.contains(&url) {
            errors.add(location, format!("weights: {url:?} is not among the route's upstreams"));
        }
        for (_, upstream) in urls.iter().zip(&mut *upstreams).filter(|(written, _)| **written == url) {
            if let Upstream::Http(server) | Upstream::HttpSse(server) = upstream {
                Arc::make_mut(&mut server.settings).weight = weight;
            }
        }
    }

    let mut servers = upstreams.iter().filter_map(Upstream::server).peekable();
    if servers.peek().is_some() && servers.all(|server| server.settings.weight == 0) {
        errors.add(location, "weights: at least one upstream needs a weight above 0");
    }
}

#[cfg(test)]
mod tests {
    use crate::{Flags, load};

    fn weights(setting: &str) -> Result<Vec<u16>, String> {
        let text = format!(
            "[[route]]\npath = '/mcp'\nupstream = ['http://a/mcp', 'http://b/mcp']\nweights = {setting}"
        );
        let config = load(Some(("ringway.toml".as_ref(), &text)), Flags::default());
        let config = config.map_err(|errors| errors.0[0].message.clone())?;
        let servers = config.routes[0].upstreams.iter().filter_map(|upstream| upstream.server());
        Ok(servers.map(|server| server.settings.weight).collect())
    }

    #[test]
    fn unnamed_upstream_has_the_default_weight() {
        assert_eq!(weights("{ 'http://b/mcp' = 10 }"), Ok(vec![100, 10]));
        assert_eq!(weights("{ 'http://a/mcp' = 0 }"), Ok(vec![0, 100]));
    }

    #[test]
    fn mistakes_are_named() {
        for (setting, expected) in [
            ("{ 'http://c/mcp' = 10 }", "\"http://c/mcp\" is not among the route's upstreams"),
            ("{ 'http://a/mcp' = 0, 'http://b/mcp' = 0 }", "needs a weight above 0"),
            ("{ 'http://a/mcp' = 70000 }", "from 0 to 65535"),
            ("{ 'http://a/mcp' = '10%' }", "without quotes, for \"http://a/mcp"),
            ("{ 'http://a/mcp' = -1 }", "without quotes, for \"http://a/mcp"),
            ("[10, 90]", "a table"),
        ] {
            let error = weights(setting).expect_err(setting);
            assert!(error.contains(expected), "{error}");
        }
    }
}
