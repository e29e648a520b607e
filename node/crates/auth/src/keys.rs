//! Keeps an issuer's keys up to date. A file is reloaded when it changes; a URL is fetched every few minutes and when
//! no key verifies a token. Concurrent requests share one fetch. Cached keys stay valid while the issuer is
//! unreachable.

use super::discovery::discover_keys;
use super::fetch::{Authorities, fetch};
use super::key_set::{KeySet, KeySetError};
use super::saved_keys::SavedKeys;
use crate::timers::{FETCH_EVERY, FETCH_RETRY, FETCH_TIME_MAX, REFILL_EVERY};
use anyhow::Context;
use hyper::Uri;
use proto::id::Fingerprint;
use ringway_config::Jwks;
use ringway_os::Fault;
use ringway_os::file_watch::watch_file;
use ringway_runtime::MutexExt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Rate limit of fetches for unknown keys, since anyone can invent key ids: a burst of five, then one every 10 s.
const FETCH_BURST: u32 = 5;

/// A snapshot of the issuer's keys and of the fetch counters.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeySnapshot {
    pub set: Option<Arc<KeySet>>,
    /// Incremented on every change; tokens verified with an older version must be verified again.
    pub version: u64,
    /// Why the latest fetch has failed. The issuer may then have other keys.
    pub failure: Option<Arc<str>>,
    /// Counts of fetches, successful or not. One runs at a time: `finished <= started <= requested <= finished + 1`.
    requested: u64,
    started: u64,
    finished: u64,
}

/// Why the cached keys did not verify a token. Each cause has its own fetch rate limit.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyMiss {
    UnknownKey,
    /// The signature did not match a cached key. Some issuers replace a key under the same id, or use no ids.
    Signature,
}

/// The keys of one issuer, and their source.
#[derive(Debug)]
pub struct IssuerKeys {
    source: KeySource,
    snapshot: watch::Sender<KeySnapshot>,
    limiters: Mutex<[FetchLimiter; 2]>,
}

#[derive(Debug)]
enum KeySource {
    File(PathBuf),
    /// With `is_issuer`, the metadata below `uri` names the keys' URL.
    Url {
        uri: Uri,
        is_issuer: bool,
        authorities: Authorities,
        ca: Option<PathBuf>,
    },
}

impl IssuerKeys {
    /// # Errors
    /// If a file can't be read. A URL is fetched later.
    pub fn new(jwks: &Jwks, ca: Option<&PathBuf>) -> anyhow::Result<Self> {
        let mut snapshot = KeySnapshot::default();
        let source = match jwks {
            Jwks::File(path) => {
                let set = KeySet::parse(&std::fs::read(path)?)?;
                snapshot.set = Some(Arc::new(set));
                KeySource::File(path.clone())
            }
            Jwks::Url(uri) | Jwks::Discovered(uri) => {
                snapshot.requested = 1; // `refresh` starts with a fetch
                let authorities = match ca {
                    Some(path) => Authorities::read(path)?,
                    None => Authorities::system_roots(),
                };
                let is_issuer = matches!(jwks, Jwks::Discovered(_));
                KeySource::Url { uri: uri.clone(), is_issuer, authorities, ca: ca.cloned() }
            }
        };
        Ok(Self::from_source(source, snapshot))
    }

    fn from_source(source: KeySource, snapshot: KeySnapshot) -> Self {
        Self {
            source,
            snapshot: watch::Sender::new(snapshot),
            limiters: Mutex::new([FetchLimiter::new(Instant::now()); 2]),
        }
    }

    /// Identifies each key that was loaded from a file. Keys from a URL are omitted, since every node fetches them at
    /// its own time.
    pub fn file_fingerprints(&self) -> Vec<Fingerprint> {
        let set = self.snapshot().set.filter(|_| matches!(self.source, KeySource::File(_)));
        set.map(|set| set.fingerprints()).unwrap_or_default()
    }

    /// Returns why the latest fetch has failed, and whether earlier keys are still in use.
    pub fn fetch_failure(&self) -> Option<(Arc<str>, bool)> {
        let KeySnapshot { failure, set, .. } = self.snapshot();
        Some((failure?, set.is_some_and(|set| set.len() > 0)))
    }

    pub(crate) fn snapshot(&self) -> KeySnapshot {
        self.snapshot.borrow().clone()
    }

    pub(crate) fn version(&self) -> u64 {
        self.snapshot.borrow().version
    }

    /// Returns keys newer than `tried`, for a token that arrived when `arrival` was current. Returns `None` once the
    /// token was tried with keys fetched after its arrival; a fetch already in flight may have missed the new key.
    pub(crate) async fn wait_for_newer_keys(
        &self,
        arrival: &KeySnapshot,
        tried: &KeySnapshot,
        miss: KeyMiss,
    ) -> Option<KeySnapshot> {
        if tried.finished > arrival.started {
            return None;
        }
        match &self.source {
            KeySource::Url { .. } => {
                self.next_fetch(tried, miss).await.filter(|snapshot| snapshot.version > tried.version)
            }
            // `refresh` applies a change only once the file is stable. These keys get a version that never matches the
            // current one, so that the cache does not trust the result.
            KeySource::File(path) => {
                let set = KeySet::parse(&tokio::fs::read(path).await.ok()?).ok()?;
                Some(KeySnapshot {
                    set: Some(Arc::new(set)),
                    version: u64::MAX,
                    requested: 1,
                    started: 1,
                    finished: 1,
                    failure: None,
                })
            }
        }
    }

    /// Waits for the fetch after `tried`, requesting it if necessary. Returns `None` if rate-limited.
    async fn next_fetch(&self, tried: &KeySnapshot, miss: KeyMiss) -> Option<KeySnapshot> {
        self.snapshot.send_if_modified(|snapshot| {
            let requests = snapshot.requested == tried.finished
                && self.limiters.locked()[miss as usize].try_acquire(Instant::now());
            snapshot.requested += u64::from(requests);
            requests
        });
        let mut snapshot = self.snapshot.subscribe();
        if snapshot.borrow().requested == tried.finished {
            return None;
        }
        let fetched = snapshot.wait_for(|snapshot| snapshot.finished > tried.finished);
        // A configuration reload restarts the fetch.
        Some(tokio::time::timeout(2 * FETCH_TIME_MAX, fetched).await.ok()?.ok()?.clone())
    }

    /// Keeps the keys up to date. Fetched keys are saved in `state_dir`. Never returns.
    pub async fn refresh(&self, state_dir: Option<&Path>) {
        match &self.source {
            KeySource::File(path) => {
                watch_file("jwks", path, |content| self.reload(content, &path.display())).await
            }
            KeySource::Url { uri, is_issuer, authorities, ca } => {
                let saved = state_dir.map(|dir| SavedKeys::new(dir, uri));
                self.refresh_from_url(uri, *is_issuer, authorities.clone(), ca.as_deref(), saved).await;
            }
        }
    }

    async fn refresh_from_url(
        &self,
        uri: &Uri,
        is_issuer: bool,
        mut authorities: Authorities,
        ca: Option<&Path>,
        saved: Option<SavedKeys>,
    ) {
        let (mut is_healthy, mut ca_fault) = (true, None);
        // Saves run one at a time and in the background, so that a hung disk can't delay new keys.
        let mut saving = JoinSet::new();
        loop {
            // The CA file may have been replaced.
            if let Some(ca) = ca {
                let read = Authorities::read(ca).map(|read| authorities = read);
                let report = |error| {
                    Fault::report(
                        "ca",
                        format!("{}: keeping the previous authorities: {error}", ca.display()),
                    )
                };
                ca_fault = read.err().map(|error| ca_fault.take().unwrap_or_else(|| report(error)));
            }
            self.snapshot.send_modify(|snapshot| {
                snapshot.started = snapshot.finished + 1;
                snapshot.requested = snapshot.started;
            });
            let fetched = if is_issuer {
                discover_keys(uri, &authorities).await
            } else {
                fetch(uri, &authorities).await
            };
            let parsed = fetched.and_then(|bytes| match KeySet::parse(&bytes) {
                Err(KeySetError::NoUsableKey) => Ok((KeySet::default(), bytes)), // the known keys are withdrawn
                set => Ok((set?, bytes)),
            });
            let has_keys = parsed.as_ref().is_ok_and(|(set, _)| set.len() > 0);
            let failure = match &parsed {
                Ok(_) => (!has_keys).then(|| KeySetError::NoUsableKey.to_string()),
                Err(error) => Some(error.to_string()),
            };
            let was_healthy = std::mem::replace(&mut is_healthy, has_keys);
            let set = match parsed {
                Ok((set, json)) => {
                    if was_healthy && !has_keys {
                        // `fetch_failure` reports how long the fault lasts.
                        let _ = Fault::report(
                            "jwks",
                            format!("{uri}: refusing all tokens: {}", KeySetError::NoUsableKey),
                        );
                    } else if !was_healthy && has_keys {
                        tracing::info!(%uri, "fetching the issuer's keys works again");
                    }
                    if let Some(saved) = saved.clone()
                        && (saving.is_empty() || saving.try_join_next().is_some())
                    {
                        saving.spawn(async move {
                            if let Err(error) = saved.store(&json).await {
                                tracing::warn!(%error, "can't save the issuer's keys in state_dir");
                            }
                        });
                    }
                    Some(set)
                }
                Err(error) if was_healthy => {
                    tracing::warn!(%uri, %error, "can't fetch the issuer's keys; keeping the known ones");
                    self.fall_back(uri, saved.as_ref()).await
                }
                Err(_) => None,
            };
            self.snapshot.send_modify(|snapshot| {
                snapshot.finished += 1;
                snapshot.failure = failure.map(Arc::from);
                if let Some(set) = set {
                    snapshot.set = Some(Arc::new(set));
                    snapshot.version += 1;
                }
            });
            let pause = if is_healthy { FETCH_EVERY } else { FETCH_RETRY };
            let mut snapshot = self.snapshot.subscribe();
            let _ = tokio::time::timeout(
                pause,
                snapshot.wait_for(|snapshot| snapshot.requested > snapshot.finished),
            )
            .await;
        }
    }

    /// Returns the saved keys if no others are known.
    async fn fall_back(&self, uri: &Uri, saved: Option<&SavedKeys>) -> Option<KeySet> {
        let loaded = saved.filter(|_| self.snapshot.borrow().set.is_none())?.load().await;
        match &loaded {
            Ok(_) => tracing::info!(%uri, "using the issuer's keys that are saved in state_dir"),
            Err(error) => {
                tracing::warn!(%uri, %error, "no saved keys either: this node refuses tokens until the issuer is back")
            }
        }
        loaded.ok()
    }

    /// Trusts only the keys that the file is known to list. An empty file, as a failed `command > file` leaves it,
    /// changes nothing.
    fn reload(&self, content: io::Result<Vec<u8>>, from: &dyn std::fmt::Display) -> anyhow::Result<()> {
        let is_empty = content.as_ref().is_ok_and(|bytes| bytes.trim_ascii().is_empty());
        anyhow::ensure!(!is_empty, "keeping the previous keys: the file is empty");

        let set = content.map_err(anyhow::Error::from).and_then(|bytes| Ok(Arc::new(KeySet::parse(&bytes)?)));
        self.snapshot.send_modify(|snapshot| {
            snapshot.set = set.as_ref().ok().cloned();
            snapshot.version += 1;
        });
        let keys = set.context("refusing all tokens")?.len();
        tracing::info!(%from, keys, "the issuer's keys were loaded");
        Ok(())
    }
}

/// A token bucket that limits on-demand fetches.
#[derive(Clone, Copy, Debug)]
struct FetchLimiter {
    left: u32,
    since: Instant,
}

impl FetchLimiter {
    fn new(now: Instant) -> Self {
        Self { left: FETCH_BURST, since: now }
    }

    fn try_acquire(&mut self, now: Instant) -> bool {
        let refills = now.saturating_duration_since(self.since).as_secs() / REFILL_EVERY.as_secs();
        if refills > 0 {
            self.left = FETCH_BURST.min(self.left.saturating_add(u32::try_from(refills).unwrap_or(u32::MAX)));
            self.since = now;
        }
        let has_token = self.left > 0;
        self.left = self.left.saturating_sub(1);
        has_token
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::key_set::tests::ED;
    use jsonwebtoken::Algorithm;
    use serde_json::json;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    pub(crate) fn fixed(set: &serde_json::Value) -> IssuerKeys {
        let set = KeySet::parse(set.to_string().as_bytes()).expect("a key set");
        let snapshot = KeySnapshot { set: Some(Arc::new(set)), ..KeySnapshot::default() };
        IssuerKeys::from_source(KeySource::File("fixed".into()), snapshot)
    }

    impl IssuerKeys {
        pub(crate) fn replace(&self, set: &serde_json::Value) {
            self.reload(Ok(set.to_string().into()), &"a test").expect("a key set");
        }
    }

    #[test]
    fn fetches_for_unknown_keys_are_limited() {
        let start = Instant::now();
        let mut limiter = FetchLimiter::new(start);
        let after = |s: u64| start + Duration::from_secs(s);
        assert_eq!((0..100).filter(|_| limiter.try_acquire(start)).count(), 5);
        assert!(!limiter.try_acquire(after(9)));
        assert!(limiter.try_acquire(after(10)));
        assert!(!limiter.try_acquire(after(11)));
        assert_eq!((0..100).filter(|_| limiter.try_acquire(after(3_600))).count(), 5);
    }

    pub(crate) fn key_set(kid: &str) -> String {
        json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": ED, "kid": kid}]}).to_string()
    }

    /// Looks up a key as if for a token that arrives now.
    fn find(keys: &Arc<IssuerKeys>, kid: &'static str) -> impl Future<Output = bool> + use<> {
        let (keys, arrival) = (keys.clone(), keys.snapshot());
        let task = ringway_runtime::spawn(async move {
            let mut snapshot = arrival.clone();
            while snapshot
                .set
                .as_ref()
                .is_none_or(|set| set.candidates(Some(kid), Algorithm::EdDSA).count() == 0)
            {
                snapshot = keys.wait_for_newer_keys(&arrival, &snapshot, KeyMiss::UnknownKey).await?;
            }
            Some(())
        });
        async { task.await.expect("no panic").is_some() }
    }

    async fn issuer() -> (TcpListener, Arc<IssuerKeys>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let uri = format!("http://{}/jwks", listener.local_addr().expect("bound")).parse().expect("a URL");
        let keys = Arc::new(IssuerKeys::new(&Jwks::Url(uri), None).expect("nothing is read yet"));
        let refreshed = keys.clone();
        ringway_runtime::spawn(async move { refreshed.refresh(None).await });
        (listener, keys)
    }

    async fn accept(listener: &TcpListener) -> TcpStream {
        let accepted = tokio::time::timeout(Duration::from_secs(30), listener.accept()).await;
        let mut connection = accepted.expect("a fetch").expect("a connection").0;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            assert_ne!(connection.read_buf(&mut head).await.expect("a request"), 0);
        }
        assert!(String::from_utf8_lossy(&head).contains("user-agent: ringway/"));
        connection
    }

    async fn publish(mut connection: TcpStream, kid: &str) {
        let response = format!("HTTP/1.0 200 OK\r\n\r\n{}", key_set(kid));
        connection.write_all(response.as_bytes()).await.expect("sent");
    }

    #[tokio::test]
    async fn tokens_with_a_new_key_share_a_fetch() {
        let (listener, keys) = issuer().await;
        let stale = accept(&listener).await;
        let mut calls: Vec<_> = (0..30).map(|_| find(&keys, "new")).collect();
        publish(stale, "old").await;
        let fresh = accept(&listener).await;
        calls.extend((0..30).map(|_| find(&keys, "new")));
        publish(fresh, "new").await;
        for call in calls {
            assert!(call.await);
        }
        assert_eq!(keys.snapshot().requested, 2);
    }

    #[tokio::test]
    async fn cached_keys_survive_failed_fetch() {
        let (listener, keys) = issuer().await;
        publish(accept(&listener).await, "old").await;
        assert!(find(&keys, "old").await);
        let call = find(&keys, "new");
        drop(accept(&listener).await);
        assert!(!call.await);
        assert!(find(&keys, "old").await);
    }

    #[tokio::test]
    async fn new_key_file_applies_at_once_unless_empty() {
        let file = std::env::temp_dir().join(format!("ringway-jwks-{}", std::process::id()));
        std::fs::write(&file, key_set("old")).expect("a temporary file");
        let keys = Arc::new(IssuerKeys::new(&Jwks::File(file.clone()), None).expect("keys"));
        std::fs::write(&file, key_set("new")).expect("a temporary file");
        assert!(find(&keys, "new").await && !find(&keys, "other").await);
        std::fs::remove_file(&file).expect("it exists");
        assert!(keys.reload(Ok(Vec::new()), &"a test").is_err());
        assert!(find(&keys, "old").await);
    }

    #[tokio::test]
    async fn faulty_key_file_keeps_no_key() {
        for content in [Ok(r#"{"keys":[]}"#), Ok(r#"{"keys":[,]}"#), Err(io::ErrorKind::NotFound.into())] {
            let keys = Arc::new(fixed(&key_set("old").parse().expect("JSON")));
            assert!(keys.reload(content.map(Vec::from), &"a test").is_err());
            assert!(!find(&keys, "old").await && keys.version() > 0);
        }
    }

    #[tokio::test]
    async fn issuer_can_withdraw_its_last_key() {
        let (listener, keys) = issuer().await;
        publish(accept(&listener).await, "old").await;
        assert!(find(&keys, "old").await);
        let call = find(&keys, "new");
        accept(&listener).await.write_all(b"HTTP/1.0 200 OK\r\n\r\n{\"keys\":[]}").await.expect("sent");
        drop(listener);
        assert!(!call.await && !find(&keys, "old").await);
    }
}
