//! Opens routes and lists their tools, for `tools`, `call` and `chaos`.

use crate::admin::AdminClient;
use crate::connector::{Connector, McpClient, close, explain, with_timeout};
use crate::runtime::CliError;
use crate::timers::{RELIST_EVERY, SETTLE_POLL_EVERY};
use crate::tool_call::UnresolvedCall;
use hyper::Method;
use ringway_admin_api::{self as api, ServerList};
use ringway_client::{Error, Tool};
use ringway_config::Route;
use ringway_text::{escape_unprintable, join_list};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A node at which routes can be opened.
pub(crate) struct Gateway {
    pub(crate) origin: String,
    pub(crate) connector: Connector,
    pub(crate) admin: Option<AdminClient>,
    /// Empty unless this command has started the node.
    pub(crate) routes: Vec<Arc<Route>>,
}

/// What a route offers, or why it has failed.
#[derive(Clone, Default)]
pub(crate) struct Listing {
    pub(crate) path: String,
    pub(crate) revision: Option<String>,
    /// The time for the handshake and the first list.
    pub(crate) start_time: Duration,
    pub(crate) tools: Vec<Tool>,
    pub(crate) error: Option<String>,
    pub(crate) members: Vec<Member>,
}

#[derive(Clone)]
pub(crate) struct Member {
    prefix: String,
    pub(crate) listing: Listing,
}

impl Member {
    fn provides(&self, merged: &Tool) -> bool {
        self.listing.tools.iter().any(|own| merged.name().strip_prefix(&self.prefix) == Some(own.name()))
    }
}

impl Listing {
    /// Returns the paths of the members that list a tool of this merged route.
    pub(crate) fn providers(&self, tool: &Tool) -> Vec<&str> {
        self.members
            .iter()
            .filter(|member| member.provides(tool))
            .map(|member| member.listing.path.as_str())
            .collect()
    }

    /// Describes the tools that this merged route lists but refuses to call, since no longest prefix selects a member.
    pub(crate) fn conflicts(&self) -> impl Iterator<Item = String> {
        self.tools.iter().filter_map(|tool| {
            let mut members: Vec<_> = self.members.iter().filter(|member| member.provides(tool)).collect();
            let longest = members.iter().map(|member| member.prefix.len()).max()?;
            members.retain(|member| member.prefix.len() == longest);

            let paths = join_list(members.iter().map(|member| &member.listing.path));
            (members.len() > 1).then(|| {
                format!(
                    "{} can't be called, because several members have it ({paths}): set a prefix",
                    tool.name()
                )
            })
        })
    }

    /// Describes the failures of the route and its members.
    pub(crate) fn failures(&self) -> impl Iterator<Item = String> {
        let all = self.members.iter().map(|member| &member.listing).chain([self]);
        all.filter_map(|listing| Some(format!("{}: {}", listing.path, listing.error.as_ref()?)))
    }

    /// Lists the tools of a session. A merged route omits members that are still starting, so this retries for up to
    /// twice each member's measured start time.
    pub(crate) async fn await_members(
        &self,
        client: &mut McpClient,
        timeout: Duration,
    ) -> Result<Vec<Tool>, Error> {
        let began = Instant::now();
        loop {
            let tools = with_timeout(timeout, client.list_tools()).await?;
            let is_awaited = |member: &Member| {
                !member.listing.tools.is_empty()
                    && began.elapsed() < member.listing.start_time * 2
                    && !tools.iter().any(|tool| member.provides(tool))
            };
            if !self.members.iter().any(is_awaited) {
                return Ok(tools);
            }
            sleep(RELIST_EVERY).await;
        }
    }
}

impl fmt::Display for Listing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = match &self.error {
            Some(error) => format!("FAILED: {error}"),
            None => format!(
                "{}, started in {:.1} s (MCP {})",
                crate::table::count(self.tools.len(), "tool"),
                self.start_time.as_secs_f64(),
                self.revision.as_deref().unwrap_or_default()
            ),
        };
        f.write_str(&escape_unprintable(&format!("{}: {outcome}", self.path)))
    }
}

impl Gateway {
    pub(crate) fn route(&self, path: &str) -> Option<&Route> {
        self.routes.iter().find(|route| route.path == path).map(Arc::as_ref)
    }

    pub(crate) async fn explain(&self, error: &Error, path: &str) -> String {
        explain(error, path, self.admin.as_ref()).await
    }

    /// Lists the routes one at a time, so that their start times don't affect each other.
    pub(crate) async fn survey(
        &self,
        paths: &[String],
        mut on_listing: impl FnMut(&Listing),
    ) -> Vec<Listing> {
        let mut paths = paths.to_vec();
        paths.sort_by_key(|path| self.route(path).is_some_and(Route::is_merged));
        let mut listings = Vec::new();
        for path in &paths {
            let listing = self.list(path, &listings).await;
            on_listing(&listing);
            listings.push(listing);
        }
        listings
    }

    /// Opens a route and lists its tools. There is a client if the handshake has succeeded.
    pub(crate) async fn open(&self, path: &str, known: &[Listing]) -> (Listing, Option<McpClient>) {
        self.wait_for_installation(path).await;
        // Omit the query, which may hold a token.
        let mut listing =
            Listing { path: path.split('?').next().unwrap_or(path).to_owned(), ..Listing::default() };
        let began = Instant::now();
        let (listed, client) =
            match self.connector.connect(format!("{}{path}", self.origin), self.route(path), 0).await {
                Ok(mut client) => {
                    (self.fill_listing(&mut listing, &mut client, began, known).await, Some(client))
                }
                Err(error) => (Err(error), None),
            };
        if let Err(error) = listed {
            listing.error = Some(self.explain(&error, path).await);
        }
        (listing, client)
    }

    /// The first installation of a package can take far longer than a server's start.
    async fn wait_for_installation(&self, path: &str) {
        if !self.is_installing(path).await {
            return;
        }
        eprintln!("ringway: waiting for the installation of the package of {path}");
        while self.is_installing(path).await {
            sleep(SETTLE_POLL_EVERY).await;
        }
    }

    /// Without an answer, opening the route shows what is wrong.
    async fn is_installing(&self, path: &str) -> bool {
        let has_package = self.route(path).and_then(Route::command).is_some_and(|it| it.package.is_some());
        let Some(admin) = self.admin.as_ref().filter(|_| has_package) else { return false };
        let answer = admin.fetch(Method::GET, "/v1/servers?scope=node", String::new()).await;
        let list = answer.and_then(api::decode::<ServerList>);
        list.is_ok_and(|list| list.installing.iter().any(|route| route == path))
    }

    async fn list(&self, path: &str, known: &[Listing]) -> Listing {
        if let Some(listing) = known.iter().find(|listing| listing.path == path) {
            return listing.clone();
        }
        let (listing, client) = Box::pin(self.open(path, known)).await;
        if let Some(mut client) = client {
            close(&mut client).await;
        }
        listing
    }

    async fn fill_listing(
        &self,
        listing: &mut Listing,
        client: &mut McpClient,
        began: Instant,
        known: &[Listing],
    ) -> Result<(), Error> {
        listing.revision = client.revision().map(str::to_owned);
        listing.tools = with_timeout(self.connector.timeout, client.list_tools()).await?;
        listing.start_time = began.elapsed();
        for (path, prefix) in self.members(&listing.path, client.session_id()).await? {
            listing.members.push(Member { prefix, listing: self.list(&path, known).await });
        }
        if !listing.members.is_empty() {
            listing.tools = listing.await_members(client, self.connector.timeout).await?;
        }
        Ok(())
    }

    /// Returns the path and prefix of each member, from the configuration or else from the admin API.
    async fn members(&self, path: &str, session_id: Option<&str>) -> Result<Vec<(String, String)>, Error> {
        if let Some(route) = self.route(path) {
            return Ok(route
                .members
                .iter()
                .map(|member| (member.route.clone(), member.prefix.clone()))
                .collect());
        }
        let Some((admin, id)) = self.admin.as_ref().zip(session_id) else { return Ok(Vec::new()) };
        let session = admin.fetch(Method::GET, &format!("/v1/sessions/{id}"), String::new()).await;
        let session = session.map_err(|error| Error::Invalid(format!("{error:#}")))?;
        let members = session["members"].as_array().into_iter().flatten();
        Ok(members
            .filter_map(|member| {
                Some((member["route"].as_str()?.to_owned(), member["prefix"].as_str()?.to_owned()))
            })
            .collect())
    }
}

/// Finds the one route that has a tool. A member's own route takes precedence over a merged route.
pub(crate) fn route_with_tool<'a>(
    listings: &'a [Listing],
    call: &UnresolvedCall,
) -> Result<&'a Listing, CliError> {
    let mut found: Vec<_> =
        listings.iter().filter(|listing| listing.tools.iter().any(|tool| tool.name() == call.name)).collect();
    if found.iter().any(|listing| listing.members.is_empty()) {
        found.retain(|listing| listing.members.is_empty());
    }
    match (&found[..], listings.iter().flat_map(Listing::failures).next()) {
        ([listing], _) => Ok(listing),
        ([], Some(failure)) => Err(CliError::failure(failure)),
        ([], None) => Err(call.unknown_tool_error(listings.iter().flat_map(|listing| &listing.tools))),
        _ => {
            let paths = join_list(found.iter().map(|listing| &listing.path));
            Err(CliError::usage(format!(
                "several routes have the tool {}: choose one of {paths} with --route",
                call.name
            )))
        }
    }
}
