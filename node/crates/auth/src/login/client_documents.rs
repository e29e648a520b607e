//! Client ID metadata documents: a client's id is the URL at which its maker publishes its name and redirect URIs.
//!
//! Anybody can ask for a fetch, so only listed hosts are contacted, a few at a time, and redirects are not followed.

use super::forms::OAuthError;
use super::redirects;
use super::registration::ClientRecord;
use crate::timers::{CLIENT_DOCUMENT_TTL, FETCH_TIME_MAX};
use anyhow::Context;
use bytes::Bytes;
use hyper::{Request, StatusCode, Uri, header};
use lru::LruCache;
use ringway_http::body::full;
use ringway_http::client;
use ringway_runtime::MutexExt;
use ringway_text::escape_unprintable;
use serde::Deserialize;
use std::num::NonZeroUsize;
use std::sync::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// Real documents have under 1 KB.
const DOCUMENT_LEN_MAX: usize = 8 * 1024;
/// 2 MiB of the largest documents.
const CACHED_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
const FETCHES_MAX: usize = 4;

/// A client id that may be fetched.
pub(super) struct DocumentUrl<'a> {
    id: &'a str,
    uri: Uri,
}

#[derive(Debug)]
pub(super) struct ClientDocuments {
    cached: Mutex<LruCache<String, (Instant, ClientRecord)>>,
    fetches: Semaphore,
}

#[derive(Deserialize)]
struct Document {
    client_id: String,
    client_name: Option<String>,
    redirect_uris: Vec<String>,
}

impl<'a> DocumentUrl<'a> {
    pub(super) fn parse(id: &'a str, hosts: &[String]) -> Result<Self, OAuthError> {
        let is_listed =
            ringway_config::is_protected_url(id) && hosts.iter().any(|host| redirects::is_below(host, id));
        let uri = id.parse().ok().filter(|_| is_listed);
        Ok(Self { id, uri: uri.ok_or_else(|| invalid(id, "is not at one of the route's client_hosts"))? })
    }

    pub(super) fn host(&self) -> Option<String> {
        self.uri.host().map(str::to_owned)
    }
}

impl ClientDocuments {
    pub(super) fn new() -> Self {
        Self { cached: Mutex::new(LruCache::new(CACHED_MAX)), fetches: Semaphore::new(FETCHES_MAX) }
    }

    /// Returns what the document says. While the document is unavailable, returns what it last said, if anything.
    pub(super) async fn get(&self, url: &DocumentUrl<'_>) -> Result<Option<ClientRecord>, OAuthError> {
        let (fetched_at, known) = self.cached.locked().get(url.id).cloned().unzip();
        if fetched_at.is_some_and(|time| time.elapsed() < CLIENT_DOCUMENT_TTL) {
            return Ok(known);
        }

        let (status, body) = match self.fetch(&url.uri).await {
            Ok(response) => response,
            Err(error) => {
                tracing::info!(url = url.id, %error, "can't fetch a client's metadata document");
                return Ok(known);
            }
        };
        self.cached.locked().pop(url.id);
        let record = read_document(url.id, status, &body)?;
        self.cached.locked().put(url.id.to_owned(), (Instant::now(), record.clone()));
        Ok(Some(record))
    }

    async fn fetch(&self, uri: &Uri) -> anyhow::Result<(StatusCode, Bytes)> {
        let _permit = timeout(FETCH_TIME_MAX, self.fetches.acquire()).await.context("too many fetches")??;
        let request =
            Request::get(uri).header(header::ACCEPT, "application/json").body(full(Bytes::new()))?;
        let (status, body) = client::fetch(request, None, DOCUMENT_LEN_MAX, FETCH_TIME_MAX).await?;
        // Firewalls and bot filters answer in the host's place.
        let is_blocked = matches!(status, StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS);
        anyhow::ensure!(!is_blocked && !status.is_server_error(), "answered {status}");
        Ok((status, body))
    }
}

fn read_document(id: &str, status: StatusCode, body: &[u8]) -> Result<ClientRecord, OAuthError> {
    if status != StatusCode::OK {
        return Err(invalid(id, &format!("has the status {status}")));
    }
    // The parser's message could quote a page that only this node can read.
    let document: Document = serde_json::from_slice(body)
        .map_err(|_| invalid(id, "is not JSON with client_id and redirect_uris"))?;
    if document.client_id != id {
        return Err(invalid(id, "names another client_id"));
    }
    Ok(ClientRecord { name: document.client_name, redirects: document.redirect_uris })
}

fn invalid(id: &str, problem: &str) -> OAuthError {
    OAuthError(
        "invalid_client",
        format!("the client's metadata document {problem}: {:.500}", escape_unprintable(id)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_urls_below_listed_hosts_are_fetched() {
        let hosts = ["app.test", "shared.test/maker"].map(str::to_owned);
        for id in ["https://app.test/c.json", "https://app.test:443/a/c?v=1", "https://shared.test/maker/c"] {
            assert!(DocumentUrl::parse(id, &hosts).is_ok(), "{id}");
        }
        let refused = "http://app.test/c https://app.test https://app.test/ https://app.test:8443/c https://a.app.test/c \
                       https://app.test.other.test/c https://app.test@other.test/c https://a@app.test/c https://app.test/c#x \
                       https://shared.test/makers/c https://shared.test/maker/%2e%2e/c http://127.0.0.1/c";
        for id in refused.split(' ') {
            assert!(DocumentUrl::parse(id, &hosts).is_err(), "{id}");
        }
    }
}
