//! Asks the cluster which replica a visitor is bound to, as `ringway locate` does.

use super::browser::Browser;
use crate::admin::AdminClient;
use crate::survey::Gateway;
use hyper::{Method, Uri};
use serde::Deserialize;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use tokio::net::UdpSocket;

pub(in crate::chaos) struct Binding {
    /// A cookie's value, or the visitor's address.
    key: String,
    replica: String,
}

/// The part of `GET /v1/ring/lookup` that only a bound key has.
#[derive(Deserialize)]
struct Location {
    route: Option<String>,
    upstream: Option<String>,
}

impl Binding {
    /// Returns how the binding has changed, if it has.
    pub(in crate::chaos) async fn find_change(&self, admin: &AdminClient) -> anyhow::Result<Option<String>> {
        Ok(match locate(admin, &self.key).await?.upstream {
            Some(replica) if replica == self.replica => None,
            Some(replica) => Some(format!("a visitor has moved from {} to {replica}", self.replica)),
            None => Some("the cluster no longer knows a visitor's replica".to_owned()),
        })
    }
}

/// Returns the binding of a browser that has visited the route at `path`.
pub(super) async fn find(
    gateway: &Gateway,
    path: &str,
    browser: &Browser,
) -> anyhow::Result<Option<Binding>> {
    let Some(admin) = &gateway.admin else { return Ok(None) };
    for key in browser.cookies().into_values().filter(|value| !value.is_empty()) {
        if let Some(replica) = locate(admin, &key).await?.upstream {
            return Ok(Some(Binding { key, replica }));
        }
    }

    let Some(key) = own_address(&gateway.origin).await.map(|address| address.to_string()) else {
        return Ok(None);
    };
    // Unlike a cookie's value, the address may be bound by a visit to an unrelated route.
    let Location { route, upstream } = locate(admin, &key).await?;
    Ok(upstream.filter(|_| route.as_deref() == Some(path)).map(|replica| Binding { key, replica }))
}

async fn locate(admin: &AdminClient, key: &str) -> anyhow::Result<Location> {
    let query = form_urlencoded::Serializer::new(String::new()).append_pair("key", key).finish();
    ringway_admin_api::decode(
        admin.fetch(Method::GET, &format!("/v1/ring/lookup?{query}"), String::new()).await?,
    )
}

/// Returns the address from which this host reaches `origin`. Connecting a UDP socket sends nothing.
async fn own_address(origin: &str) -> Option<IpAddr> {
    let uri: Uri = origin.parse().ok()?;
    let node = *ringway_os::names::lookup(uri.host()?, uri.port_u16().unwrap_or(80)).await.ok()?.first()?;
    let any = if node.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await.ok()?;
    socket.connect(node).await.ok()?;
    Some(socket.local_addr().ok()?.ip())
}
