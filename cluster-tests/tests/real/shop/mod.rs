//! A shop that keeps its carts in memory lives through the same month behind Ringway and behind HAProxy.
//! The README's comparison gives both results, which `--nocapture` prints.

mod cart;
mod crowd;
mod customer;
mod entry;
mod haproxy;
mod month;
mod replica;
mod report;
mod ringway;

use cluster_tests::real::Cost;

use self::customer::Sdk;
use self::haproxy::Haproxies;
use self::report::Event;
use self::ringway::Ringway;

#[tokio::test(flavor = "local")]
#[ignore = "needs Node.js and Python"]
async fn month_behind_ringway_loses_no_cart_silently() {
    let _cpu = Cost::Core.reserve().await;
    let report = month::live::<Ringway>().await;
    println!("Ringway\n{report}");

    assert_eq!(report.events_with_losses(), [Event::LostHost], "{report}");
    assert_eq!(report.of(Event::LostHost).lost_and_told, report.at_lost_replica, "{report}");
    for (event, tally) in &report.events {
        assert!(tally.lost_silently.is_empty() && tally.told_needlessly.is_empty(), "{event:?}: {tally:#?}");
    }
}

#[tokio::test(flavor = "local")]
#[ignore = "needs HAProxy, Node.js and Python"]
async fn month_behind_haproxy_loses_carts_silently() {
    let _cpu = Cost::Core.reserve().await;
    let report = month::live::<Haproxies>().await;
    println!("HAProxy\n{report}");

    assert_eq!(report.events_with_losses(), [Event::LostHost], "{report}");
    let (with_session, without_session) =
        report.at_lost_replica.iter().partition(|name| name.sdk == Sdk::TypeScript);
    assert_eq!(report.of(Event::LostHost).lost_and_told, with_session, "{report}");
    assert_eq!(report.of(Event::LostHost).lost_silently, without_session, "{report}");
}
