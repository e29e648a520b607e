//! API key authentication. A key is a long random string; the file stores only digests, so reading it grants no access.

use super::bearer;
use super::caller::{CallerIdentity, Denied, VerifiedCaller, hash_identity};
use anyhow::Context;
use arc_swap::ArcSwap;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use hyper::header::AUTHORIZATION;
use proto::id::{Fingerprint, Principal};
use ring::digest::{SHA256, digest};
use ringway_http::headers::Headers;
use ringway_os::file_watch::watch_file;
use ringway_os::random;
use ringway_text::{decode_lossy, is_unprintable, join_list};
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;

/// Distinguishes API keys from other tokens, also for secret scanners.
const PREFIX: &str = ringway_config::API_KEY_PREFIX;
const DIGEST_PREFIX: &str = "sha256:";
const REMOVED_MAX: usize = 1_000;
const NAME_LEN_MAX: usize = 64;

/// Maps key digests to callers. A name may have several keys, to allow rotation.
pub type Digests = HashMap<[u8; 32], VerifiedCaller>;

/// The API keys loaded from one file.
#[derive(Debug)]
pub struct ApiKeys {
    file: PathBuf,
    digests: ArcSwap<Digests>,
    /// The keys that reloads have removed, newest first.
    removed: ArcSwap<Vec<RemovedKey>>,
    holders: ArcSwap<Vec<Principal>>,
    fingerprint: ArcSwap<Fingerprint>,
    reloads: watch::Sender<()>,
}

#[derive(Clone, Debug)]
struct RemovedKey {
    digest: [u8; 32],
    holder: Principal,
    /// The holders that the file named before the removal.
    former_holders: Arc<Vec<Principal>>,
}

/// The content of a key file. Each line stands alone, so that a mistake in one line can't delay a revocation.
#[derive(Debug, Default)]
pub struct KeyFile {
    pub digests: Digests,
    pub errors: Vec<KeyFileError>,
}

/// A mistake in a file of API keys. The text never contains a line's content.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    #[error("line {line}: not text in UTF-8 or UTF-16: save the file as UTF-8")]
    Encoding { line: usize },
    #[error("line {line}: this is a key itself: write the line that `ringway api-key NAME` prints")]
    PlainKey { line: usize },
    #[error("line {line}: invalid key name: use 1 to {NAME_LEN_MAX} bytes without spaces or a leading #")]
    Name { line: usize },
    #[error("line {line}: not of the form NAME sha256:DIGEST, as `ringway api-key NAME` prints")]
    Malformed { line: usize },
    #[error(
        "line {line}: lines end with a carriage return (CR) alone: save the file with LF or CRLF line ends"
    )]
    BareCarriageReturn { line: usize },
}

#[derive(Debug, thiserror::Error)]
#[error("invalid key name {0:?}: use 1 to {NAME_LEN_MAX} bytes without spaces or a leading #")]
pub struct BadKeyName(String);

/// Generates a key for `name`. Returns the key and its line for the key file.
pub fn new_key(name: &str) -> anyhow::Result<(String, String)> {
    anyhow::ensure!(is_valid_name(name), BadKeyName(name.to_owned()));
    let bytes: [u8; 32] = random()?;
    let key = format!("{PREFIX}{}", HEXLOWER.encode(&bytes));
    let line = format!("{name} {DIGEST_PREFIX}{}", HEXLOWER.encode(&digest_of(&key)));
    Ok((key, line))
}

/// Parses a key file with one `NAME sha256:DIGEST` per line. Errors include the line number.
pub fn parse(bytes: &[u8]) -> KeyFile {
    let mut file = KeyFile::default();
    for (number, line) in (1..).zip(decode_lossy(bytes).split('\n')) {
        match parse_line(number, line.trim()) {
            Ok(key) => file.digests.extend(key),
            Err(error) => file.errors.push(error),
        }
    }
    file
}

fn parse_line(line: usize, text: &str) -> Result<Option<([u8; 32], VerifiedCaller)>, KeyFileError> {
    // Before the test for a comment, which would hide all keys of such a file.
    if text.contains('\r') && text.contains(DIGEST_PREFIX) {
        return Err(KeyFileError::BareCarriageReturn { line });
    }
    if text.is_empty() || text.starts_with('#') {
        return Ok(None);
    }

    // Different names would otherwise become one caller.
    if text.contains(char::REPLACEMENT_CHARACTER) {
        return Err(KeyFileError::Encoding { line });
    }

    let (name, digest_text) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    if name.starts_with(PREFIX) || digest_text.contains(PREFIX) {
        return Err(KeyFileError::PlainKey { line });
    }
    if !is_valid_name(name) {
        return Err(KeyFileError::Name { line });
    }
    let digest = digest_text.trim().strip_prefix(DIGEST_PREFIX);
    let digest = digest.and_then(|hex| HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok()?.try_into().ok());
    let digest = digest.ok_or(KeyFileError::Malformed { line })?;
    let principal = principal_of(name.as_bytes());
    Ok(Some((digest, VerifiedCaller { principal, identity: CallerIdentity::named(name) })))
}

fn principal_of(name: &[u8]) -> Principal {
    hash_identity("api key", [name, b""])
}

/// Returns the callers whose names begin a line, even a faulty one.
fn find_holders(bytes: &[u8]) -> Vec<Principal> {
    let text = decode_lossy(bytes);
    let names = text.lines().filter_map(|line| line.split_whitespace().next());
    names.filter(|name| is_valid_name(name)).map(|name| principal_of(name.as_bytes())).collect()
}

fn is_valid_name(name: &str) -> bool {
    let is_plain = |c: char| !c.is_whitespace() && !is_unprintable(c);
    !name.is_empty() && name.len() <= NAME_LEN_MAX && !name.starts_with('#') && name.chars().all(is_plain)
}

fn digest_of(key: &str) -> [u8; 32] {
    *digest(&SHA256, key.as_bytes()).as_ref().first_chunk().expect("a SHA-256 digest has 32 bytes")
}

fn fingerprint_of(digests: &Digests) -> Fingerprint {
    let mut keys: Vec<_> =
        digests.iter().map(|(digest, caller)| [&digest[..], &caller.principal.0].concat()).collect();
    keys.sort();
    Fingerprint::from_bytes(&keys.concat())
}

impl ApiKeys {
    pub fn read(file: &Path) -> anyhow::Result<Self> {
        let content = std::fs::read(file)?;
        let digests = parse(&content).digests; // `watch` reports the mistakes
        let fingerprint = ArcSwap::from_pointee(fingerprint_of(&digests));
        Ok(Self {
            file: file.to_owned(),
            holders: ArcSwap::from_pointee(find_holders(&content)),
            removed: ArcSwap::default(),
            fingerprint,
            digests: ArcSwap::from_pointee(digests),
            reloads: watch::Sender::default(),
        })
    }

    /// Authenticates a request by its API key. Returns `None` if it carries no API key.
    pub fn check(&self, headers: &Headers) -> Option<Result<VerifiedCaller, Denied>> {
        let key = bearer::extract_token(headers).ok().filter(|token| token.starts_with(PREFIX))?;
        let digests = self.digests.load();
        Some(digests.get(&digest_of(key)).cloned().ok_or(Denied::BadCredentials("The API key is not known")))
    }

    /// Returns whose key a request has, even if the key was removed. Only for reports.
    pub fn holder_of(&self, headers: &Headers) -> Option<Principal> {
        let digest =
            digest_of(bearer::extract_token(headers).ok().filter(|token| token.starts_with(PREFIX))?);
        let present = self.digests.load().get(&digest).map(|caller| caller.principal);
        present.or_else(|| Some(self.removed.load().iter().find(|key| key.digest == digest)?.holder))
    }

    /// Returns whether the operator has removed `caller` from the file, and has kept other holders. A file that has
    /// lost all of its holders may have been overwritten by mistake. Only for reports.
    pub fn has_dismissed(&self, caller: Principal) -> bool {
        let (holders, removed) = (self.holders.load(), self.removed.load());
        let key = removed.iter().find(|key| key.holder == caller);
        !holders.contains(&caller)
            && key.is_some_and(|key| key.former_holders.iter().any(|former| holders.contains(former)))
    }

    /// Finds a caller that another node has authenticated, unless its keys have been revoked since.
    pub fn find(&self, principal: Principal) -> Option<VerifiedCaller> {
        self.digests.load().values().find(|caller| caller.principal == principal).cloned()
    }

    /// Returns the callers that the file named when it was last readable. A fault refuses keys, but does not show that
    /// the operator has removed their callers.
    pub fn holders(&self) -> Arc<Vec<Principal>> {
        self.holders.load_full()
    }

    pub fn file(&self) -> &Path {
        &self.file
    }

    /// Returns the keys in use.
    pub fn snapshot(&self) -> Arc<Digests> {
        self.digests.load_full()
    }

    /// Returns a fingerprint of the keys in use and their names. The file's order and comments don't affect it.
    pub fn fingerprint(&self) -> Fingerprint {
        **self.fingerprint.load()
    }

    /// Returns a receiver that is notified after the keys have changed.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.reloads.subscribe()
    }

    /// Reloads the file whenever it changes. Never returns.
    pub async fn watch(&self) {
        watch_file("api_keys", &self.file, |content| self.reload(content)).await;
    }

    fn remember_removed(&self, remaining: &Digests) {
        let mut removed = Vec::from_iter(self.digests.load().iter().map(|(digest, caller)| RemovedKey {
            digest: *digest,
            holder: caller.principal,
            former_holders: self.holders(),
        }));
        removed.extend_from_slice(&self.removed.load());
        removed.retain(|key| !remaining.contains_key(&key.digest));
        removed.truncate(REMOVED_MAX);
        self.removed.store(removed.into());
    }

    /// Admits only the keys that the file is known to list.
    fn reload(&self, content: io::Result<Vec<u8>>) -> anyhow::Result<()> {
        let KeyFile { digests, errors } = content.as_deref().map(parse).unwrap_or_default();
        tracing::info!(file = %self.file.display(), keys = digests.len(), "the API keys were loaded");
        self.fingerprint.store(fingerprint_of(&digests).into());
        self.remember_removed(&digests);
        self.digests.store(digests.into());
        if let Ok(content) = &content {
            self.holders.store(find_holders(content).into());
        }
        self.reloads.send_replace(());

        content.context("refusing all API keys")?;
        anyhow::ensure!(errors.is_empty(), "only the valid lines apply: {}", join_list(errors));
        Ok(())
    }
}

/// Strips an API key from a request, so that the MCP server can't use it to impersonate the caller.
pub fn strip_key(headers: &mut Headers) -> Option<hyper::header::HeaderValue> {
    let has_key = bearer::extract_token(headers).is_ok_and(|token| token.starts_with(PREFIX));
    has_key.then(|| headers.take(AUTHORIZATION))?
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;
    use std::time::Duration;

    #[test]
    fn key_authenticates_by_its_digest_line() {
        let ((alice, one), (bob, other)) =
            (new_key("alice").expect("a name"), new_key("bob").expect("a name"));
        let (spare, line) = new_key("alice").expect("a name");
        let file = format!("\u{feff}# scripts\r\n{one}\r\n\r\n  {other}  \r\n{line}");
        let digests = ArcSwap::from_pointee(parse(file.as_bytes()).digests);
        let keys = ApiKeys {
            removed: ArcSwap::default(),
            file: PathBuf::new(),
            holders: ArcSwap::default(),
            digests,
            fingerprint: ArcSwap::default(),
            reloads: watch::Sender::default(),
        };
        let headers_with = |text: &str| {
            let value = HeaderValue::from_str(text).expect("a value");
            Headers::from_iter([(AUTHORIZATION, value)])
        };
        let check = |key: &str| keys.check(&headers_with(&format!("Bearer {key}")));
        let caller = check(&alice).expect("a key").expect("known");
        assert_eq!(check(&spare), Some(Ok(caller.clone())), "it is the same caller");
        assert!(check(&bob).expect("a key").expect("known") != caller);
        assert!(check(&alice[..alice.len() - 1]).expect("a key").is_err());
        assert_eq!(check("eyJhbGciOi.x.y"), None, "another token");
        for (text, stays) in [(format!("bearer {alice}"), false), ("Bearer eyJ".to_owned(), true)] {
            let mut headers = headers_with(&text);
            strip_key(&mut headers);
            assert_eq!(headers.contains_key(AUTHORIZATION), stays, "{text}");
        }
    }

    /// Happens when the configuration and the keys are changed together.
    #[tokio::test]
    async fn key_removed_before_watch_starts_is_revoked() {
        let file = std::env::temp_dir().join(format!("ringway-api-keys-{}", std::process::id()));
        let (key, line) = new_key("alice").expect("a name");
        std::fs::write(&file, line).expect("a folder for temporary files");
        let keys = ApiKeys::read(&file).expect("keys");
        let value = HeaderValue::from_str(&format!("Bearer {key}")).expect("a value");
        let headers = Headers::from_iter([(AUTHORIZATION, value)]);
        assert!(matches!(keys.check(&headers), Some(Ok(_))));
        std::fs::write(&file, "").expect("it is ours");
        let removed = async {
            while matches!(keys.check(&headers), Some(Ok(_))) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let watching = async {
            tokio::select! { () = keys.watch() => {}, () = removed => {} }
        };
        let in_time = tokio::time::timeout(Duration::from_secs(20), watching).await;
        std::fs::remove_file(&file).expect("it is ours");
        in_time.expect("the key still counts");
    }

    #[test]
    fn parse_errors_name_cause_without_leaking_key() {
        let (key, line) = new_key("a").expect("a name");
        for (text, cause) in [
            (format!("a {key}"), "line 1: this is a key itself"),
            (key.clone(), "line 1: this is a key itself"),
            (format!("{key:?}"), "line 1: invalid key name"),
            ("\nalice".to_owned(), "line 2: not of the form"),
            (line[..line.len() - 1].to_owned(), "not of the form"),
            (format!("{line}\r{line}\r"), "carriage return"),
            (format!("# team\r{line}\r"), "carriage return"),
            (line.replace("sha256:", "md5:"), "not of the form"),
            (format!("{}{line}", "a".repeat(NAME_LEN_MAX)), "1 to 64"),
        ] {
            let error = join_list(parse(text.as_bytes()).errors);
            assert!(error.contains(cause) && !error.contains(&key[10..]), "{error}");
        }
        assert!(new_key("two words").is_err() && new_key("").is_err());
    }

    #[test]
    fn faulty_file_removes_no_holder() -> anyhow::Result<()> {
        let line = new_key("ann")?.1;
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, &line)?;
        for (content, stays) in [
            (Ok(new_key("ann")?.1.into_bytes()), true),
            (Ok(b"ann sha256:0".to_vec()), true),
            (Ok(b"\xff\xfea\0n\0n\0".to_vec()), true),
            (Err(io::ErrorKind::PermissionDenied.into()), true),
            (Ok(format!("# {line}\nbob sha256:0").into_bytes()), false),
            (Ok(Vec::new()), false),
        ] {
            let keys = ApiKeys::read(file.path())?;
            let _ = keys.reload(content);
            assert_eq!(keys.holders().contains(&principal_of(b"ann")), stays);
        }
        Ok(())
    }

    #[test]
    fn encoding_matters_only_where_it_changes_a_name() -> anyhow::Result<()> {
        let line = new_key("ann")?.1;
        let utf_16 = format!("\u{feff}{line}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [utf_16, [b"# J\xf6rg\n", line.as_bytes()].concat()] {
            let KeyFile { digests, errors } = parse(&content);
            assert_eq!((digests.len(), errors.len()), (1, 0));
        }
        Ok(())
    }

    #[test]
    fn removed_key_ends_despite_other_faults() -> anyhow::Result<()> {
        let (ann, bob) = (new_key("ann")?.1, new_key("bob")?.1);
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, format!("{ann}\n{bob}"))?;
        let before_ann = |line: &[u8]| Ok([line, b"\n", ann.as_bytes()].concat());
        for (content, admitted) in [
            (before_ann(b"dana sha256:0"), "ann"),
            (before_ann(&[b"J\xf6rg", &bob.as_bytes()[3..]].concat()), "ann"),
            (Err(io::ErrorKind::PermissionDenied.into()), ""),
        ] {
            let keys = ApiKeys::read(file.path())?;
            assert!(keys.reload(content).is_err());
            assert_eq!(join_list(keys.snapshot().values().map(|caller| &caller.identity.name)), admitted);
        }
        Ok(())
    }
}
