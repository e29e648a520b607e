//! A mock identity provider that signs JWTs and publishes its JWKS as a file or at a local URL.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use data_encoding::BASE64URL_NOPAD;
use hyper::StatusCode;
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair, RsaPublicKeyComponents};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};

use super::balancer::text_response;
use super::{binaries, places, server};

/// The `iss` claim of issued tokens.
pub const ISSUER: &str = "https://id.example";
/// The `aud` claim of issued tokens.
pub const AUDIENCE: &str = "https://gw.example/mcp";

#[derive(Debug)]
struct Key {
    id: String,
    pair: KeyPair,
}

#[derive(Debug)]
enum KeyPair {
    Ed25519(Ed25519KeyPair),
    Rsa(RsaKeyPair),
}

impl Key {
    fn to_jwk(&self) -> Value {
        let encode = |bytes: &[u8]| BASE64URL_NOPAD.encode(bytes);
        match &self.pair {
            KeyPair::Ed25519(pair) => {
                let x = encode(pair.public_key().as_ref());
                json!({"kty": "OKP", "crv": "Ed25519", "use": "sig", "kid": self.id, "x": x})
            }
            KeyPair::Rsa(pair) => {
                let RsaPublicKeyComponents::<Vec<u8>> { n, e } = pair.public().into();
                json!({"kty": "RSA", "use": "sig", "kid": self.id, "n": encode(&n), "e": encode(&e)})
            }
        }
    }

    fn algorithm(&self) -> &'static str {
        match self.pair {
            KeyPair::Ed25519(_) => "EdDSA",
            KeyPair::Rsa(_) => "RS256",
        }
    }

    fn sign(&self, message: &[u8]) -> Vec<u8> {
        match &self.pair {
            KeyPair::Ed25519(pair) => pair.sign(message).as_ref().to_vec(),
            KeyPair::Rsa(pair) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut signature)
                    .expect("a valid key");
                signature
            }
        }
    }
}

/// A token issuer that signs with its newest key.
#[derive(Debug)]
pub struct Issuer {
    keys: Vec<Key>,
    key_count: usize,
    pub file: PathBuf,
    /// The JWKS served at the URL, or `None` during an outage.
    served: Arc<Mutex<Option<String>>>,
}

impl Issuer {
    /// Creates an issuer with one key and writes its JWKS file.
    pub fn new() -> anyhow::Result<Issuer> {
        let file = places::scratch("issuer")?.join("jwks.json");
        let mut issuer = Issuer { keys: Vec::new(), key_count: 0, file, served: Arc::default() };
        issuer.add_key()?;
        Ok(issuer)
    }

    /// Creates an issuer that signs with RS256. Needs `openssl`, because ring generates no RSA keys.
    pub fn with_rsa() -> anyhow::Result<Issuer> {
        let mut issuer = Issuer::new()?;
        let dir = issuer.file.parent().context("no folder")?;
        for arguments in [
            "genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out private.pem",
            "pkey -in private.pem -pubout -out public.pem",
        ] {
            let output = Command::new("openssl").args(arguments.split(' ')).current_dir(dir).output();
            let output = output.context("starting openssl")?;
            ensure!(output.status.success(), "openssl: {}", String::from_utf8_lossy(&output.stderr));
        }
        let private = PrivatePkcs8KeyDer::from_pem_file(dir.join("private.pem"))?;
        let pair = RsaKeyPair::from_pkcs8(private.secret_pkcs8_der()).ok().context("an invalid RSA key")?;
        issuer.keys[0].pair = KeyPair::Rsa(pair);
        issuer.publish()?;
        Ok(issuer)
    }

    /// Returns the PEM file with the public key of [`Issuer::with_rsa`].
    pub fn public_key_file(&self) -> PathBuf {
        self.file.with_file_name("public.pem")
    }

    /// Adds a new signing key. Older keys stay published.
    pub fn add_key(&mut self) -> anyhow::Result<()> {
        let pkcs8 = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).ok().context("no random bytes")?;
        let pair = Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).ok().context("the generated key is invalid")?;
        self.key_count += 1;
        self.keys.push(Key { id: format!("key-{}", self.key_count), pair: KeyPair::Ed25519(pair) });
        self.publish()
    }

    /// Unpublishes all keys except the signing key.
    pub fn withdraw_old_keys(&mut self) -> anyhow::Result<()> {
        self.keys.drain(..self.keys.len() - 1);
        self.publish()
    }

    fn publish(&self) -> anyhow::Result<()> {
        let keys: Vec<Value> = self.keys.iter().map(Key::to_jwk).collect();
        let set = json!({"keys": keys}).to_string();
        let new = self.file.with_extension("new");
        std::fs::write(&new, &set).context("writing the key set")?;
        std::fs::rename(&new, &self.file).context("publishing the key set")?;
        let mut served = self.served.lock().unwrap_or_else(PoisonError::into_inner);
        if served.is_some() {
            *served = Some(set);
        }
        Ok(())
    }

    /// Serves the JWKS over HTTP and returns its URL.
    pub async fn serve(&self) -> anyhow::Result<String> {
        self.end_outage()?;
        let served = self.served.clone();
        let handler = move |_| {
            let set = served.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let status = if set.is_some() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
            std::future::ready(text_response(status, &set.unwrap_or_default()))
        };
        Ok(format!("http://{}/jwks.json", server::start(handler).await))
    }

    /// Makes the JWKS URL respond with 503.
    pub fn start_outage(&self) {
        *self.served.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Makes the JWKS URL serve the keys again.
    pub fn end_outage(&self) -> anyhow::Result<()> {
        let set = std::fs::read_to_string(&self.file).context("reading the key set")?;
        *self.served.lock().unwrap_or_else(PoisonError::into_inner) = Some(set);
        Ok(())
    }

    /// Returns a token for `subject` that is valid for five minutes.
    pub fn token(&self, subject: &str) -> String {
        self.sign(&json!({"sub": subject}))
    }

    /// Returns a token whose valid default claims are extended or overridden by `claims`.
    pub fn sign(&self, claims: &Value) -> String {
        let key = self.keys.last().expect("an issuer always has a key");
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut all = json!({"iss": ISSUER, "aud": AUDIENCE, "exp": now.as_secs() + 300});
        // Make every token unique, as real issuers do.
        all["jti"] = json!(now.as_nanos().to_string());
        for (name, value) in claims.as_object().into_iter().flatten() {
            all[name] = value.clone();
        }
        let header = json!({"alg": key.algorithm(), "typ": "at+jwt", "kid": key.id});
        let message =
            [&header, &all].map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes())).join(".");
        let signature = BASE64URL_NOPAD.encode(&key.sign(message.as_bytes()));
        format!("{message}.{signature}")
    }
}

/// Generates an API key and returns it with its line for the key file.
pub async fn api_key(name: &str) -> anyhow::Result<(String, String)> {
    let output = binaries::run_ringway(&["api-key", name]).await?;
    ensure!(output.code == Some(0), "no key: {}", output.stderr);
    let key = output.stderr.trim().rsplit(' ').next().unwrap_or_default().to_owned();
    Ok((key, output.stdout))
}

/// Returns the `auth` config line that requires JWTs from this issuer.
pub fn auth_config(jwks: &str) -> String {
    format!("auth = {{ jwt = {{ issuer = \"{ISSUER}\", audience = \"{AUDIENCE}\", jwks = {jwks:?} }} }}\n")
}

/// Like [`auth_config`], for a JWKS file.
pub fn auth_config_for_file(jwks: &Path) -> String {
    auth_config(&jwks.to_string_lossy())
}
