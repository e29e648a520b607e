//! The `otlp` setting: the collector that spans are sent to.

use super::UpstreamUrl;
use super::url::{ServerAddress, UrlError, UrlProblem};

/// A collector for OTLP over HTTP.
#[derive(Clone, Debug, derive_more::Display)]
#[display("{url}")]
pub struct Collector {
    url: UpstreamUrl,
    uri: String,
}

impl Collector {
    /// Parses a collector's base URL, and appends the standard OTLP path unless it is there.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let Self { url, uri } = Self::parse_endpoint(text)?;
        let (base, query) = uri.split_at(uri.find('?').unwrap_or(uri.len()));
        let base = base.trim_end_matches('/');
        let uri = format!("{}/v1/traces{query}", base.strip_suffix("/v1/traces").unwrap_or(base));
        Ok(Self { url, uri })
    }

    /// Parses the complete URL for exports.
    pub fn parse_endpoint(text: &str) -> Result<Self, UrlError> {
        let url = UpstreamUrl::parse(text).map_err(UrlError::for_collector)?;
        if matches!(url.server(), ServerAddress::Unix(_)) {
            return Err(UrlError::new(&url.to_string(), UrlProblem::NotHttp).for_collector());
        }
        let scheme = if url.is_tls() { "https" } else { "http" };
        let uri = format!("{scheme}://{}{}", url.host().to_str().unwrap_or_default(), url.target("/", "/"));
        Ok(Self { url, uri })
    }

    /// Returns the URL that exports are posted to.
    pub fn uri(&self) -> &str {
        &self.uri
    }
}

/// Reads the variable `OTEL_{name}`. An empty one counts as unset.
pub fn otel_variable(name: &str) -> Option<String> {
    let value = std::env::var(format!("OTEL_{name}")).ok()?;
    Some(value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// Returns the sampling rate that `OTEL_TRACES_SAMPLER` selects, if any.
pub(super) fn sample_from_env() -> Option<f64> {
    match otel_variable("TRACES_SAMPLER")?.trim_start_matches("parentbased_") {
        "always_on" => Some(1.0),
        "always_off" => Some(0.0),
        "traceidratio" => {
            let rate = otel_variable("TRACES_SAMPLER_ARG").map_or(Some(1.0), |rate| rate.parse().ok());
            rate.filter(|rate| (0.0..=1.0).contains(rate))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_otlp_traces_path() {
        for (url, target) in [
            ("http://127.0.0.1:4318", "/v1/traces"),
            ("http://collector:4318/", "/v1/traces"),
            ("http://collector/otlp", "/otlp/v1/traces"),
            ("http://collector/otlp/", "/otlp/v1/traces"),
            ("https://collector/v1/traces", "/v1/traces"),
            ("https://collector/otlp?key=1", "/otlp/v1/traces?key=1"),
        ] {
            let uri: hyper::Uri = Collector::parse(url).expect("a URL").uri().parse().expect("a URI");
            assert_eq!(uri.path_and_query().expect("a path"), target, "{url}");
        }
        assert_eq!(Collector::parse_endpoint("https://a/spans").expect("a URL").uri(), "https://a/spans");
        let error = Collector::parse("unix:/collector").expect_err("a socket").to_string();
        assert!(error.starts_with("otlp \"unix:/collector\"") && error.contains("http://"), "{error}");
    }
}
