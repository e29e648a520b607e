//! The shop's replicas, which are servers on the Python SDK.

use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::{Upstream, places, prepared};
use futures_util::future::join_all;
use tokio::process::Command;

use super::month::{DEADLINE, DEFAULT_WEIGHT};

const READY: &str = "shop ready ";

/// Dropping a replica kills its process.
pub(super) struct Replica {
    pub(super) server: Upstream,
    pub(super) number: u8,
    pub(super) weight: u32,
}

/// Gives each replica its own loopback address, so that none inherits the URL of a retired one.
#[derive(Default)]
pub(super) struct Hosts {
    used: u8,
}

impl Hosts {
    pub(super) async fn start_replicas(&mut self, count: usize) -> Vec<Replica> {
        let mut starts = Vec::new();
        for _ in 0..count {
            self.used += 1;
            starts.push(Replica::start(self.used));
        }
        join_all(starts).await
    }
}

impl Replica {
    async fn start(number: u8) -> Replica {
        let mut command = Command::new(prepared::python("python-v2").unwrap());
        command.arg(places::client_sources().join("python-v2/shop.py")).arg(format!("127.0.1.{number}"));

        let dir = places::scratch("shop").unwrap();
        let (process, line) =
            Process::spawn("shop", command, &dir, Ready::Stdout(READY), DEADLINE).await.unwrap();
        let server = Upstream { process, url: line[READY.len()..].to_owned() };
        Replica { server, number, weight: DEFAULT_WEIGHT }
    }

    pub(super) fn url(&self) -> &str {
        &self.server.url
    }
}
