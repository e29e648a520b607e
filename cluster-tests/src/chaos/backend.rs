//! Replicas behind a sticky balancer, and the faults injected into them.

use std::net::SocketAddr;
use std::sync::Arc;

use super::load::Load;
use crate::real::balancer::Balancer;
use crate::real::cluster::Cluster;
use crate::real::route::Route;
use crate::real::upstream::Upstream;
use ringway_chaos::schedule::UpstreamFault;

#[derive(Debug)]
pub(super) struct Backend {
    /// The replicas, oldest first.
    replicas: Vec<Upstream>,
    balancer: Balancer,
    /// A header value in the route, incremented to force a config reload.
    revision: u32,
}

impl Backend {
    pub(super) fn start(replicas: Vec<Upstream>) -> anyhow::Result<Backend> {
        let balancer = Balancer::sticky(addresses(&replicas)?)?;
        Ok(Backend { balancer, replicas, revision: 0 })
    }

    pub(super) fn route(&self) -> Route {
        Route::upstreams(&[self.balancer.url("/mcp")])
            .table("headers", &[("x-revision", &self.revision.to_string())])
    }

    pub(super) async fn inject(
        &mut self,
        fault: UpstreamFault,
        cluster: &Cluster,
        load: &Arc<Load>,
    ) -> anyhow::Result<()> {
        match fault {
            UpstreamFault::BalancerReload => self.balancer.reload().await,
            UpstreamFault::BalancerRestart => self.balancer.restart().await?,
            UpstreamFault::ReplicaKill => self.kill_oldest(load).await?,
            UpstreamFault::ReplicaRollout => {
                for _ in 0..self.replicas.len() {
                    self.kill_oldest(load).await?;
                    self.replace_oldest().await?;
                }
            }
            UpstreamFault::AddressChange => {
                let old =
                    std::mem::replace(&mut self.balancer, Balancer::sticky(addresses(&self.replicas)?)?);
                self.reconfigure(cluster).await?;
                drop(old);
            }
            UpstreamFault::ConfigReload => {
                self.revision += 1;
                self.reconfigure(cluster).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn revert(&mut self, fault: UpstreamFault) -> anyhow::Result<()> {
        if fault == UpstreamFault::ReplicaKill {
            self.replace_oldest().await?;
        }
        Ok(())
    }

    async fn kill_oldest(&mut self, load: &Arc<Load>) -> anyhow::Result<()> {
        let process = &mut self.replicas[0].process;
        load.expect_loss_of(process.pid()).await?;
        process.kill().await.map(drop)
    }

    async fn replace_oldest(&mut self) -> anyhow::Result<()> {
        let host = self.replicas[0].address()?.ip();
        self.replicas[0] = Upstream::fixture_at(&[], &format!("{host}:0")).await?;
        self.replicas.rotate_left(1);
        self.balancer.set_targets(addresses(&self.replicas)?);
        Ok(())
    }

    /// Writes the route, and waits until every node has loaded it.
    async fn reconfigure(&self, cluster: &Cluster) -> anyhow::Result<()> {
        cluster.reload(&self.route().to_string()).await
    }
}

fn addresses(replicas: &[Upstream]) -> anyhow::Result<Vec<SocketAddr>> {
    replicas.iter().map(Upstream::address).collect()
}
