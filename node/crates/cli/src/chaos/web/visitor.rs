//! A web user, who gets a route's page from every node in turn.

use super::binding::{self, Binding};
use super::browser::{Browser, CookieValues, is_unsent};
use super::site::{self, REPLICA_COOKIE_PREFIX, SessionCheck, Site};
use crate::chaos::tally::{Outcome, Seen};
use crate::chaos::traffic::Traffic;
use crate::survey::Gateway;
use anyhow::{Context, anyhow, ensure};
use ringway_chaos::dice::SeededRng;
use ringway_client::Error;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use tokio::time::Instant;

pub(in crate::chaos) struct Visitor {
    pub(in crate::chaos) index: usize,
    /// Set if the cookies can't show a loss.
    pub(in crate::chaos) binding: Option<Binding>,
    site: Site,
    browser: Browser,
    traffic: Arc<Traffic>,
    rng: SeededRng,
}

impl Visitor {
    /// Makes the first visit, which starts the session.
    pub(in crate::chaos) async fn arrive(
        gateway: &Gateway,
        site: &Site,
        traffic: Arc<Traffic>,
        rng: SeededRng,
    ) -> anyhow::Result<Self> {
        let caller = traffic.tally.locked().sessions.len();
        let mut browser = Browser::new(gateway, &site.path, caller);
        let binding = start_session(gateway, site, &mut browser).await;
        let binding = binding.with_context(|| format!("{}: a new visitor gets no session", site.path))?;
        let index = traffic.tally.locked().add_visitor(&site.path);
        Ok(Self { index, binding, site: site.clone(), browser, traffic, rng })
    }

    pub(in crate::chaos) async fn run_round(&mut self) {
        let began = Instant::now();
        let outcome = Box::pin(self.visit_all_nodes()).await;
        self.traffic.end_round(self.index, began, outcome);
    }

    async fn visit_all_nodes(&mut self) -> Outcome {
        let mut nodes = self.traffic.entry_nodes();
        self.rng.shuffle(&mut nodes);
        let mut is_served = false;
        for entry in nodes {
            // The node may have left during this round.
            let Some(origin) = self.traffic.rotation.locked().get(&entry).cloned() else { continue };
            let began = Instant::now();
            match self.visit(&entry, &origin).await {
                Ok(()) => {
                    self.traffic.observe(self.index, began, Seen::Result { owner: None });
                    is_served = true;
                }
                // A browser would try the name's next address.
                Err(error) if is_unsent(&error) => {}
                Err(error) => return self.traffic.observe(self.index, began, Seen::Error { entry, error }),
            }
        }

        if is_served {
            return Outcome::Served;
        }
        let error = Error::Transport(anyhow!("no node is running"));
        self.traffic.observe(self.index, Instant::now(), Seen::Error { entry: String::new(), error })
    }

    async fn visit(&mut self, entry: &str, origin: &str) -> Result<(), Error> {
        let before = self.browser.cookies();
        let page = self.traffic.await_response(entry, self.browser.get(origin)).await;

        // A response that breaks may have set cookies too.
        let after = self.browser.cookies();
        if let SessionCheck::Cookies(names) = &self.site.check
            && let Some(name) =
                names.iter().find(|name| lasting_part(&before, name) != lasting_part(&after, name))
        {
            let evidence = if name.starts_with(REPLICA_COOKIE_PREFIX) {
                format!("{entry} has sent a visitor to another replica")
            } else {
                format!("the application has replaced its cookie {name} in a visit through {entry}")
            };
            self.traffic.observe(self.index, Instant::now(), Seen::VisitorLost { evidence });
        }
        self.site.check_status(page?.status)
    }
}

/// Returns the part of a cookie that changes only with a loss. In Ringway's cookie, the rest follows the application's id.
fn lasting_part<'a>(cookies: &'a CookieValues, name: &str) -> Option<&'a str> {
    let value = cookies.get(name)?;
    if name.starts_with(REPLICA_COOKIE_PREFIX) { value.split('.').next() } else { Some(value) }
}

/// Fails unless the visitor gets what the site's check needs.
async fn start_session(
    gateway: &Gateway,
    site: &Site,
    browser: &mut Browser,
) -> anyhow::Result<Option<Binding>> {
    site.check_status(site::get(gateway, browser).await?.status)?;
    match &site.check {
        SessionCheck::Cookies(names) => {
            let cookies = browser.cookies();
            for name in names {
                ensure!(cookies.contains_key(name), "the cookie {name} was not set");
            }
            Ok(None)
        }
        SessionCheck::Binding => {
            let binding = binding::find(gateway, &site.path, browser).await?;
            binding.context("the cluster has not recorded its replica").map(Some)
        }
        SessionCheck::Needless | SessionCheck::Impossible => Ok(None),
    }
}
