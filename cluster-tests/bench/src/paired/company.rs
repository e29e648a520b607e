//! The `company` case: calls with TLS, a token for each user, tool rules, a timeout and the audit trail, beside HAProxy.

use super::gateways::{Gateways, Way};
use super::{Lineup, cpu_at_full_load, instances};
use crate::context::Bench;
use crate::guards::{Company, Guards};
use crate::peers::Product;
use crate::report::{Goal, RINGWAY, Report};
use crate::shape::SIZES;
use cluster_tests::real::binaries;

pub(crate) const CASE: &str = "company";

const TLS_ONLY: &str = "Ringway, TLS only";
const WITH_ACCOUNT: &str = "Ringway, with an account";

pub(super) async fn start(bench: &Bench) -> anyhow::Result<Lineup> {
    let company = Company::new(bench.size.users)?;
    let guards = Guards::All(&company);
    let mut gateways = Gateways::new(bench).await?;
    gateways.add_ringway(TLS_ONLY, binaries::ringway().await?, Guards::TlsOnly(&company)).await?;
    gateways.add_ringway(WITH_ACCOUNT, binaries::ringway().await?, Guards::WithAccount(&company)).await?;
    for (name, program) in instances(bench).await? {
        gateways.add_ringway(&name, program, guards).await?;
    }
    gateways.add_proxy(Product::Haproxy.name(), Product::Haproxy, guards).await?;
    gateways.add_proxy(Product::Haproxy.name(), Product::HaproxyHopH2, guards).await?;
    gateways.add_proxy(Product::HaproxyCaching.name(), Product::HaproxyCaching, guards).await?;
    Ok(gateways.finish())
}

pub(crate) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    start(bench).await?.measure(CASE, bench.size, report).await?;
    for way in [Way::Local, Way::Forwarded] {
        let cpu = cpu_at_full_load(CASE, &way.setting(SIZES[1]));
        report.ratio_goal(&cpu, RINGWAY, TLS_ONLY, Goal::AtMost(1.15));
        report.ratio_goal(&cpu, RINGWAY, Product::Haproxy.name(), Goal::AtMost(0.6));
        for len in SIZES {
            let cpu = cpu_at_full_load(CASE, &way.setting(len));
            report.ratio_goal(&cpu, WITH_ACCOUNT, RINGWAY, Goal::AtMost(1.1));
        }
    }
    Ok(())
}
