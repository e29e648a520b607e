//! The `bare` case: calls without TLS or guards, beside nginx and HAProxy.

use super::gateways::{Gateways, Way};
use super::{Lineup, cpu_at_full_load, instances};
use crate::context::Bench;
use crate::guards::Guards;
use crate::peers::Product;
use crate::report::{Goal, RINGWAY, Report};
use crate::shape::SIZES;

pub(crate) const CASE: &str = "bare";

/// Each proxy alone, and two of them in a row.
const PROXIES: [[Product; 2]; 2] =
    [[Product::Nginx, Product::NginxHop], [Product::Haproxy, Product::HaproxyHopH2]];

pub(super) async fn start(bench: &Bench) -> anyhow::Result<Lineup> {
    let mut gateways = Gateways::new(bench).await?;
    for (name, program) in instances(bench).await? {
        gateways.add_ringway(&name, program, Guards::None).await?;
    }
    for [single, pair] in PROXIES {
        gateways.add_proxy(single.name(), single, Guards::None).await?;
        gateways.add_proxy(single.name(), pair, Guards::None).await?;
    }
    Ok(gateways.finish())
}

pub(crate) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    start(bench).await?.measure(CASE, bench.size, report).await?;
    for len in &SIZES[..2] {
        let cpu = cpu_at_full_load(CASE, &Way::Local.setting(*len));
        for [proxy, _] in PROXIES {
            report.ratio_goal(&cpu, RINGWAY, proxy.name(), Goal::AtMost(1.1));
        }
    }
    Ok(())
}
