//! Explains a start that has failed while another copy of the command was running at this node.
//!
//! A copy may hold a fixed port or a lock. The explanation uses only what the node sees, and no error's text.

use super::Children;
use super::watchdog::WatchedServer;
use ringway_config::{ChildCommand, Route};
use ringway_text::join_list;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::task::spawn_blocking;

/// The copies beside which a command's last start has failed.
#[derive(Debug, PartialEq, Eq)]
pub struct RunningCopies {
    count: usize,
    /// The TCP ports of a single copy, if it still runs.
    ports: Vec<u16>,
}

impl Children {
    /// Returns `None` unless the command's last start has failed beside a running copy.
    pub async fn copies_at_failed_start(&self, route: &Route) -> Option<RunningCopies> {
        let count = self.health(&route.path, route.command()?).copies_at_failed_start();
        let ports = match count {
            0 => return None,
            1 => self.listening_ports(&route.path).await,
            2.. => Vec::new(),
        };
        Some(RunningCopies { count, ports })
    }

    async fn listening_ports(&self, route: &str) -> Vec<u16> {
        let (servers, system) = (self.watchdog.servers_of(route), self.system);
        let reading = spawn_blocking(move || {
            let pids = Vec::from_iter(servers.iter().flat_map(|server| server.processes.list()));
            system.listening_ports(&pids)
        });
        reading.await.unwrap_or_default()
    }
}

/// Counts the servers that work. With `includes_unproven`, those include spares and servers that are still starting.
pub(super) fn count_working(servers: &[Arc<WatchedServer>], includes_unproven: bool) -> usize {
    let is_working = |server: &&Arc<WatchedServer>| {
        let has_failed = server.has_failed.load(Relaxed) || server.overrun.get().is_some();
        !has_failed && (includes_unproven || !server.is_starting())
    };
    servers.iter().filter(is_working).count()
}

impl RunningCopies {
    /// Completes a sentence whose subject is the command.
    pub fn describe(&self) -> String {
        let ports = join_list(&self.ports);
        match (self.count, self.ports.len()) {
            (1, 0) => "starts once, but not while that copy runs".to_owned(),
            (1, 1) => format!("starts once, but not while that copy runs and listens on port {ports}"),
            (1, _) => format!("starts once, but not while that copy runs and listens on the ports {ports}"),
            (count, _) => format!("no longer starts, although {count} copies still run"),
        }
    }

    /// Returns `None` if several copies have run together, so that they are not the cause.
    pub fn remedy(&self, command: &ChildCommand) -> Option<String> {
        if self.count > 1 {
            return None;
        }
        if command.state.is_shared() {
            return Some(
                "the copy has the route's former settings: have the running copy's user reconnect, or restart its node"
                    .to_owned(),
            );
        }

        // One process for all users would work too, but would let them read each other's data.
        let mut run_once = String::new();
        if command.state.saves_homes {
            run_once += "if only one user's sessions collide, set `state = \"caller\"` on the route; or, ";
        }
        run_once += "set `max_sessions = 1` on the route, so that each node serves one user at a time";
        Some(if self.ports.is_empty() {
            format!(
                "if the command has broken since that copy started, repair it. Otherwise the copy may hold a lock: give each its own files, or, {run_once}"
            )
        } else {
            let variable = self.port_variable(command);
            format!(
                "let each copy choose a free port, as many servers do with `{variable} = \"0\"` in the route's env; or, {run_once}"
            )
        })
    }

    /// Returns the route's variable that holds one of the ports, or else the customary name.
    fn port_variable<'a>(&self, command: &'a ChildCommand) -> &'a str {
        let is_port = |value: &str| value.parse().is_ok_and(|port| self.ports.contains(&port));
        command.env.iter().find(|(_, value)| is_port(value)).map_or("PORT", |(name, _)| name)
    }
}
