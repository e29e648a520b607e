//! Validates the `Host` header against DNS rebinding. A web page whose name resolves to loopback has the node's origin,
//! so browsers let it read every response, and send no `Origin` with a GET. Only `Host` reveals such a request.
//!
//! The check is on if the node listens on loopback. Other nodes are called by public names, which a sidecar may forward
//! over loopback, so they check only if `allowed_hosts` is set.

use hyper::http::uri::Authority;
use ringway_http::headers::name;
use ringway_http::request::Request;
use std::net::{IpAddr, SocketAddr};

#[derive(Clone, Debug)]
pub struct AllowedHosts {
    /// The most common local hosts, compared first to avoid parsing.
    common: [String; 2],
    /// The node's port. A rebinding page must use it, whereas a local proxy forwards its own host and port.
    port: u16,
    listens_on_loopback: bool,
    /// The configured `allowed_hosts`, with or without a port.
    names: Vec<String>,
}

impl AllowedHosts {
    pub fn new(listen: SocketAddr, names: Vec<String>) -> Self {
        let port = listen.port();
        let listens_on_loopback = listen.ip().to_canonical().is_loopback();
        Self {
            common: ["127.0.0.1", "localhost"].map(|name| format!("{name}:{port}")),
            port,
            listens_on_loopback,
            names,
        }
    }

    /// Returns a copy with other configured names.
    pub(in crate::front) fn with_names(&self, names: Vec<String>) -> Self {
        Self { names, ..self.clone() }
    }

    /// Returns whether the request's host is allowed from `peer`. Over TLS the certificate has already verified the
    /// host.
    pub fn allows_request(&self, request: &Request, peer: IpAddr, is_tls: bool) -> bool {
        let is_enabled = self.listens_on_loopback || !self.names.is_empty();
        if !is_enabled || is_tls || !peer.to_canonical().is_loopback() {
            return true;
        }
        match request.uri.authority() {
            Some(authority) => self.is_allowed_host(authority),
            None => match request.headers.get(name::HOST) {
                // Browsers always send `Host`.
                None => true,
                Some(host) if self.common.iter().any(|common| host == common) => true,
                Some(host) => {
                    let host = host.to_str().ok().and_then(|host| host.parse().ok());
                    host.is_some_and(|host| self.is_allowed_host(&host))
                }
            },
        }
    }

    fn is_allowed_host(&self, host: &Authority) -> bool {
        let name = host.host().trim_end_matches('.').to_ascii_lowercase();
        let is_address = || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        // No public site has a name without a dot.
        let is_local_name = || !name.contains('.') || name.ends_with(".localhost") || is_address();
        let is_listed =
            || self.names.iter().any(|listed| *listed == name || listed.eq_ignore_ascii_case(host.as_str()));
        host.port_u16().unwrap_or(80) != self.port || is_local_name() || is_listed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header;
    use hyper::header::HeaderValue;
    use hyper::{Method, Uri};
    use ringway_http::headers::Headers;

    fn request(host: Option<&str>) -> Request {
        let host = host.map(|host| (header::HOST, HeaderValue::from_str(host).expect("a value")));
        Request::for_test(Method::GET, "/mcp", Headers::from_iter(host))
    }

    #[test]
    fn rejects_dns_rebinding_hosts() {
        let listed = vec!["mcp.test".to_owned(), "gw.example:8080".to_owned()];
        let hosts = AllowedHosts::new(([127, 0, 0, 1], 8080).into(), listed);
        let [here, elsewhere] = [IpAddr::from([127, 0, 0, 1]), IpAddr::from([10, 0, 0, 1])];
        for (host, expected) in [
            ("evil.example:8080", false),
            ("evil.example.:8080", false),
            ("a\"b.evil.example:8080", false),
            ("127.0.0.1.evil.example:8080", false),
            ("localhost.evil.example:8080", false),
            ("localhost:8080", true),
            ("app.localhost:8080", true),
            ("127.0.0.1:8080", true),
            ("[::1]:8080", true),
            ("ringway:8080", true),
            ("mcp.test:8080", true),
            ("MCP.test:8080", true),
            ("gw.example:8080", true),
            // A local proxy that listens on another port.
            ("gw.example", true),
            ("gw.example:8443", true),
        ] {
            assert_eq!(hosts.allows_request(&request(Some(host)), here, false), expected, "{host}");
            let is_allowed = hosts.allows_request(&request(Some(host)), elsewhere, false);
            assert!(is_allowed, "{host} from another machine");
            assert!(hosts.allows_request(&request(Some(host)), here, true), "{host} over TLS");
        }

        assert!(hosts.allows_request(&request(None), here, false));
        let mut http_2 = request(None);
        http_2.uri = Uri::from_static("http://evil.example:8080/mcp");
        assert!(!hosts.allows_request(&http_2, here, false));
    }

    #[test]
    fn guards_loopback_listeners_and_listed_hosts() {
        let allows = |hosts: &AllowedHosts, host| {
            hosts.allows_request(&request(Some(host)), [127, 0, 0, 6].into(), false)
        };
        for (address, is_open) in [
            ("127.0.0.2", false),
            ("[::1]", false),
            ("[::ffff:127.0.0.1]", false),
            ("0.0.0.0", true),
            ("[::]", true),
            ("10.0.0.1", true),
        ] {
            let default =
                AllowedHosts::new(format!("{address}:8080").parse().expect("an address"), Vec::new());
            assert_eq!(allows(&default, "gw.example:8080"), is_open, "{address}");
            let listed = default.with_names(vec!["gw.example".to_owned()]);
            assert!(
                allows(&listed, "gw.example:8080") && !allows(&listed, "other.example:8080"),
                "{address}"
            );
            assert_eq!(allows(&listed.with_names(Vec::new()), "other.example:8080"), is_open, "{address}");
        }
    }
}
