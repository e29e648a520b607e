//! Tests the service view, and the warning about nodes that differ.

use cluster_tests::real::browser::{Browser, Viewport};
use cluster_tests::real::{Cost, places};

use super::{
    CLUSTER_LINK, SERVICE_LINK, assert_fits_and_is_accessible, assert_no_page_errors, figures, wait_for_text,
};
use crate::service::{BOB, Team};

const VISIBLE_SESSIONS: &str = "document.querySelectorAll('#sessions tr:not([hidden])').length";

#[tokio::test]
#[ignore = "needs Chromium"]
async fn shows_service_view_and_config_drift() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let team = Team::start().await;
    team.revoke_bob("a");
    team.revoke_bob("b");
    for (name, viewport) in
        [("light", Viewport::DESKTOP), ("phone", Viewport { dark: true, ..Viewport::PHONE })]
    {
        let viewport = Viewport { height: 1_600, scale: 1, ..viewport };
        browser.open(&team.cluster.node("c").admin_url("/"), viewport).await.unwrap();
        wait_for_text(&mut browser, "#health.warn", "Nodes differ in their keys").await;
        wait_for_text(&mut browser, "#differences", "[a, b] and [c]").await;
        assert_eq!(browser.text("#routes-title").await.unwrap(), None);

        browser.click(SERVICE_LINK).await.unwrap();
        assert_service_view(&mut browser).await;
        assert_fits_and_is_accessible(&mut browser, viewport).await;
        browser.screenshot(&places::target().join(format!("service-{name}.png"))).await.unwrap();

        browser.click(CLUSTER_LINK).await.unwrap();
        wait_for_text(&mut browser, "[data-node=c]", "keys differ").await;
        assert_no_page_errors(&mut browser).await;
    }
}

async fn assert_service_view(browser: &mut Browser) {
    for (selector, text) in [
        ("#routes", "API keys (2)"),
        ("#routes", "deny whoami for ann"),
        ("#sessions", BOB),
        ("#sessions", "2 members"),
        ("#memory", "MiB"),
        ("#servers", BOB),
        ("#states", BOB),
        ("#states [data-figure=copies]", ", "),
        ("#stderr", "<i>ready</i>"),
    ] {
        wait_for_text(browser, selector, text).await;
    }
    assert_eq!(browser.text("#members").await.unwrap(), None);
    assert_eq!(
        browser.evaluate("document.querySelectorAll('#service-view :is(b, i)').length").await.unwrap(),
        0
    );
    figures::check_rendered(&browser.figures().await.unwrap()).unwrap();

    assert_eq!(browser.evaluate(VISIBLE_SESSIONS).await.unwrap(), 2);
    browser.click("#sessions .fold").await.unwrap();
    assert_eq!(browser.evaluate(VISIBLE_SESSIONS).await.unwrap(), 4);
}
