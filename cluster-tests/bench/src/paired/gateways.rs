//! Lines up Ringway and proxies in front of one backend, for each size of result, with and without a second hop.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::{Entry, Lineup};
use crate::children;
use crate::context::{Bench, progress};
use crate::cores::CoreSet;
use crate::guards::Guards;
use crate::load::{self, Expect, Load, Order};
use crate::nodes;
use crate::peers::{POOL_SIZE, Product, Proxies};
use crate::process;
use crate::shape::{SIZES, Shape, format_size};
use crate::users::User;
use cluster_tests::real::Upstream;

/// The load for one size of result.
#[derive(Clone, Copy)]
struct Level {
    len: usize,
    /// Few enough that each makes several calls in a turn.
    connections: usize,
    /// Calls per second, far below any product's limit.
    rate: u32,
}

const LEVELS: [Level; SIZES.len()] = [
    Level { len: SIZES[0], connections: POOL_SIZE, rate: 1_000 },
    Level { len: SIZES[1], connections: POOL_SIZE, rate: 1_000 },
    Level { len: SIZES[2], connections: 16, rate: 200 },
];

/// The way that a call takes to the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Local,
    Forwarded,
}

impl Way {
    pub(super) fn setting(self, len: usize) -> String {
        format!("{}, {}", format_size(len), if self == Way::Local { "local" } else { "forwarded" })
    }
}

/// A running gateway, as its clients see it.
struct Gateway<'a> {
    name: &'a str,
    guards: Guards<'a>,
    way: Way,
    at: SocketAddr,
    /// The expected `ringway-hops` header.
    hops: Option<&'static str>,
    pids: Vec<libc::pid_t>,
}

/// Builds a [`Lineup`].
pub(super) struct Gateways<'a> {
    bench: &'a Bench,
    backend: Upstream,
    /// The users of the last cluster. Proxies get their requests too, so that all heads have the same size.
    users: Vec<User>,
    lineup: Lineup,
}

impl<'a> Gateways<'a> {
    pub(super) async fn new(bench: &'a Bench) -> anyhow::Result<Self> {
        let mut lineup = Lineup::default();
        lineup.keep(bench.cores.pin_to_load_core()?);
        Ok(Self { bench, backend: children::backend().await?, users: Vec::new(), lineup })
    }

    pub(super) async fn add_ringway(
        &mut self,
        name: &str,
        program: PathBuf,
        guards: Guards<'_>,
    ) -> anyhow::Result<()> {
        progress(&format!("starting {name}"));
        let size = self.bench.size;
        let config = guards.config(&self.backend.url)?;
        let plan = nodes::plan(self.bench, CoreSet::AllCores, size.nodes_or(2), config);
        let cluster = plan.program(program).name_edition().start().await?;
        guards.connect_accounts(cluster.listen("a")).await?;
        for (way, hops, nodes) in [(Way::Local, "0", &["a"][..]), (Way::Forwarded, "1", &["b", "a"])] {
            self.users = User::open_all(&cluster, nodes[0], guards, size.users).await?;
            guards.check_refusals(cluster.listen("a"), &self.users[0]).await?;
            let pids = nodes.iter().map(|node| cluster.node(node).process.pid()).collect();
            let gateway = Gateway { name, guards, way, at: cluster.listen("a"), hops: Some(hops), pids };
            for level in LEVELS {
                self.add(&gateway, level);
            }
        }
        self.lineup.keep(cluster);
        Ok(())
    }

    /// Adds a proxy, if it is installed. Each size gets its own processes, whose buffers fit a response.
    pub(super) async fn add_proxy(
        &mut self,
        name: &str,
        product: Product,
        guards: Guards<'_>,
    ) -> anyhow::Result<()> {
        for level in LEVELS {
            let backend = self.backend.address()?;
            let proxies = Proxies { backend, allowed: CoreSet::AllCores, response_len: level.len, guards };
            let Some((at, processes)) = proxies.start(product, self.bench).await? else { break };
            let way = if processes.len() == 1 { Way::Local } else { Way::Forwarded };
            let pids = processes.iter().map(|process| process.pid()).collect();
            let gateway = Gateway { name, guards, way, at, hops: None, pids };
            guards.check_refusals(at, &self.users[0]).await?;
            self.add(&gateway, level);
            self.lineup.keep(processes);
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Lineup {
        self.lineup.keep(self.backend);
        self.lineup
    }

    fn add(&mut self, gateway: &Gateway<'_>, Level { len, connections, rate }: Level) {
        let Gateway { name, guards, way, at, hops, .. } = *gateway;
        let shapes: Vec<_> = Shape::all()
            .filter(|shape| shape.len == len && (shape.has_session || way == Way::Local))
            .collect();
        let call =
            |(user, shape): (&User, &Shape)| user.authorize(&load::shaped_call(at, &user.session, *shape));
        let load = Load {
            at,
            tls: guards.tls_client(),
            requests: self.users.iter().zip(shapes.iter().cycle()).map(call).collect(),
            order: Order::InTurn { connections: connections.min(self.users.len()) },
            expect: Expect::FramedResult { len, hops },
        };
        self.lineup.entries.push(Entry {
            setting: way.setting(len),
            peer: name.to_owned(),
            load,
            rate: Some(rate),
            pids: gateway.pids.clone(),
            cpu_time: process::total_cpu_time,
        });
    }
}
