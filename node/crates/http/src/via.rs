//! The `Via` header on requests to upstreams (RFC 9110, 7.6.3). It detects loops: if an upstream's URL leads back to
//! the cluster, a request would circulate until connections run out.
//!
//! nginx and IIS don't compress the response to a request with `Via`, so web applications get `CDN-Loop` (RFC 8586) instead.

use super::headers::{FieldValue, Headers, KnownName, name};
use hyper::Version;
use hyper::header::HeaderValue;

const CDN_LOOP: KnownName = KnownName::new("cdn-loop");

/// A cluster's `Via` entry, precomputed for each HTTP version.
#[derive(Debug)]
pub struct Via {
    pseudonym: String,
    http_1_0: HeaderValue,
    http_1_1: HeaderValue,
    http_2: HeaderValue,
}

impl Via {
    /// `cluster` identifies this cluster, and is visible to upstreams.
    pub fn new(cluster: &str) -> Self {
        let pseudonym = format!("ringway-{cluster}");
        let line = |version: &str| {
            HeaderValue::from_str(&format!("{version} {pseudonym}")).expect("hexadecimal digits are text")
        };
        Self { http_1_0: line("1.0"), http_1_1: line("1.1"), http_2: line("2.0"), pseudonym }
    }

    /// Appends the entry for a request received with HTTP version `received`.
    #[inline]
    pub fn add(&self, headers: &mut Headers, received: Version) {
        let line = match received {
            Version::HTTP_2 => &self.http_2,
            Version::HTTP_10 => &self.http_1_0,
            _ => &self.http_1_1,
        };
        headers.append(name::VIA, line);
    }

    /// Appends the entry to `CDN-Loop` instead.
    pub fn add_cdn_loop(&self, headers: &mut Headers) {
        headers.append(CDN_LOOP, FieldValue::from_valid(self.pseudonym.as_bytes()));
    }

    /// Returns whether a request has already passed through this cluster.
    #[inline]
    pub fn is_loop(&self, headers: &Headers) -> bool {
        let lines = headers.get_all(name::VIA).filter_map(|line| line.to_str().ok());
        let mut entries = lines.flat_map(|line| line.split(','));
        entries.any(|entry| entry.split_ascii_whitespace().nth(1) == Some(&self.pseudonym))
            || (headers.contains_key(CDN_LOOP) && self.is_in_cdn_loop(headers))
    }

    fn is_in_cdn_loop(&self, headers: &Headers) -> bool {
        let mut entries =
            headers.get_all(CDN_LOOP).flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
        entries.any(|entry| entry.trim_ascii() == self.pseudonym.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header;

    #[test]
    fn detects_own_via_entry_among_other_proxies() {
        let (own, other) = (Via::new("0123abcd"), Via::new("4567abcd"));
        let mut headers =
            Headers::from_iter([(header::VIA, HeaderValue::from_static("1.0 fred, 1.1 p.example"))]);
        other.add(&mut headers, Version::HTTP_2);
        assert!(!own.is_loop(&headers) && other.is_loop(&headers));
        own.add(&mut headers, Version::HTTP_11);
        assert!(own.is_loop(&headers));
        // A proxy may join the entries into one line.
        let joined = HeaderValue::from_static("1.0 fred, 1.1 ringway-0123abcd (x),2.0 ringway-4567abcd");
        let headers = Headers::from_iter([(header::VIA, joined)]);
        assert!(own.is_loop(&headers) && other.is_loop(&headers));
    }
}
