//! The `takeover_after` setting: how long a node may be silent before other nodes take over its sessions.

use super::raw::{ConfigErrors, ConfigTable};
use super::time::read_duration;
use super::{Config, Route, Upstream};
use proto::protocol::SILENCE_TIMEOUT;
use std::net::IpAddr;
use std::time::Duration;

/// Outlasts a live migration, a route change or a long stall of the host, and stays below clients' usual timeouts.
const WITH_STATE_DEFAULT: Duration = Duration::from_secs(10);
/// The minimum `takeover_after`. A shorter time could pass before the node's lease has expired.
const MIN: Duration = Duration::from_millis(SILENCE_TIMEOUT);
/// The maximum `takeover_after`. Requests for a lost node's sessions wait this long.
const MAX: Duration = Duration::from_secs(300);

pub(super) fn read(table: &mut ConfigTable<'_>, errors: &mut ConfigErrors) -> Option<Duration> {
    let silence = read_duration("takeover_after", table.take_string("takeover_after", errors), errors)?;
    if !(MIN..=MAX).contains(&silence.value) {
        errors.add(silence.location, "takeover_after must be between \"1500ms\" and \"5min\"");
    }
    Some(silence.value)
}

/// Returns whether a takeover may lose something that the route's servers have only in memory.
fn loses_state(route: &Route, has_own_host: bool) -> bool {
    route.upstreams.iter().any(|upstream| match upstream {
        Upstream::Stdio(_) | Upstream::HttpSse(_) => true,
        Upstream::Http(server) => has_own_host && server.url.server().is_local(),
        Upstream::Merged => false, // its members are routes too
    })
}

impl Config {
    /// Returns how long this node may be silent before a takeover, or `None` for the protocol's minimum. `advertise` is
    /// the address that other nodes dial.
    pub fn takeover_delay(&self, advertise: IpAddr) -> Option<Duration> {
        // Nodes with loopback peer addresses share one host, so all of them reach that host's servers.
        let has_own_host = !advertise.is_loopback();
        let has_state = self.routes.iter().any(|route| loses_state(route, has_own_host));
        let silence = self.takeover_after.or(has_state.then_some(WITH_STATE_DEFAULT));
        silence.filter(|silence| *silence > MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Flags;

    const OWN_HOST: [u8; 4] = [192, 0, 2, 1];

    fn load(text: &str) -> Result<Config, ConfigErrors> {
        crate::load(Some(("node.toml".as_ref(), text)), Flags::default())
    }

    fn takeover_after_s(setting: &str, route: &str, advertise: [u8; 4]) -> Option<u64> {
        let config = load(&format!("{setting}\n[[route]]\npath = '/mcp'\n{route}")).expect("valid");
        config.takeover_delay(advertise.into()).map(|silence| silence.as_secs())
    }

    #[test]
    fn takeover_is_delayed_by_default_if_it_loses_state() {
        for (route, expected) in [
            ("command = ['cat']", Some(10)),
            ("command = ['cat', '{state}']\nstate = true", Some(10)),
            ("upstream = 'http://mcp.example/sse'\ntransport = 'sse'", Some(10)),
            ("upstream = 'http://mcp.example/mcp'", None),
            ("upstream = 'http://localhost/mcp'", Some(10)),
            ("upstream = 'http://[::1]:3000/mcp'", Some(10)),
        ] {
            assert_eq!(takeover_after_s("", route, OWN_HOST), expected, "{route}");
        }
        assert_eq!(takeover_after_s("", "upstream = 'http://127.0.0.1:3000/mcp'", [127, 0, 0, 1]), None);
    }

    #[test]
    fn takeover_after_overrides_the_default_within_bounds() {
        assert_eq!(takeover_after_s("takeover_after = '1500ms'", "command = ['cat']", OWN_HOST), None);
        assert_eq!(
            takeover_after_s("takeover_after = '1m'", "upstream = 'http://mcp.example'", OWN_HOST),
            Some(60)
        );
        for bad in ["1s", "1h"] {
            let errors = load(&format!("takeover_after = '{bad}'")).expect_err(bad);
            assert!(errors.to_string().contains("between \"1500ms\" and \"5min\""), "{errors}");
        }
    }
}
