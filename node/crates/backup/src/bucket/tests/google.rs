//! Google Cloud Storage.

use super::mock::{Fault, Store, header, refuse, response};
use super::{BackupError, Environment, check_operations, open, open_in};
use bytes::Bytes;
use data_encoding::{BASE64, BASE64URL_NOPAD};
use hyper::{Method, Request};
use ring::signature::{RSA_PKCS1_2048_8192_SHA256, RsaKeyPair, UnparsedPublicKey};
use std::process::Command;

/// Tells the child process of [`workload_identity_asks_the_metadata_server`] the address of the mock.
const ADDRESS_VARIABLE: &str = "RINGWAY_TEST_STORE";

/// Refuses a request without a valid token, and a request that relies on a feature that only S3 has.
fn imitate_google(request: &Request<Bytes>, is_valid: impl Fn(&str) -> bool) -> Option<Fault> {
    let token = header(request, "authorization").and_then(|value| value.strip_prefix("Bearer "));
    if !token.is_some_and(is_valid) {
        return Some(refuse(401, "AuthenticationRequired", "No valid token."));
    }
    let needs_s3 = request.method() == Method::POST || header(request, "if-none-match").is_some();
    needs_s3.then(|| refuse(400, "InvalidArgument", "Only S3 has this."))
}

/// Returns a new key as PEM and as a key pair. `ring` can't generate RSA keys.
fn generate_key() -> (String, RsaKeyPair) {
    let arguments = ["genpkey", "-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048"];
    let output = Command::new("openssl").args(arguments).output().expect("openssl is installed");
    let pem = String::from_utf8(output.stdout).expect("PEM");
    let base64: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    let der = BASE64.decode(base64.as_bytes()).expect("base64");
    (pem, RsaKeyPair::from_pkcs8(&der).expect("an RSA key"))
}

#[tokio::test]
async fn service_account_signs_its_token() {
    let (pem, pair) = generate_key();
    let public_key = UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, pair.public().as_ref().to_vec());
    let is_signed = move |token: &str| {
        let (message, signature) = token.rsplit_once('.').unwrap_or_default();
        let signature = BASE64URL_NOPAD.decode(signature.as_bytes()).unwrap_or_default();
        public_key.verify(message.as_bytes(), &signature).is_ok()
    };
    let file = tempfile::NamedTempFile::new().expect("a file");
    let account = serde_json::json!({
        "type": "service_account", "private_key": pem, "private_key_id": "1", "client_email": "a@example.com",
    });
    std::fs::write(&file, format!("{account:#}")).expect("a writable file");

    let path = file.path().display();
    for option in [
        format!("service_account_key = '${{file:{path}}}'"),
        format!("service_account = '{path}'"),
        format!("application_credentials = '{path}'"),
    ] {
        let is_signed = is_signed.clone();
        let store = Store::start(move |request| imitate_google(request, &is_signed)).await;
        let options = format!("options = {{ base_url = 'http://{}/', {option} }}", store.address);
        check_operations(&open("gs://bucket/prefix", &options).expect("valid options")).await;
    }
}

/// Only variables can name the metadata server, so the test runs itself as a child process.
#[tokio::test]
async fn workload_identity_asks_the_metadata_server() {
    if let Ok(address) = std::env::var(ADDRESS_VARIABLE) {
        let options = format!("options = {{ base_url = 'http://{address}' }}");
        let bucket = open_in(&Environment::of_process(), "gs://bucket/prefix", &options);
        return check_operations(&bucket.expect("valid options")).await;
    }

    let store = Store::start(|request| match header(request, "metadata-flavor") {
        Some(_) => Some(Fault::Respond(response(200, r#"{"access_token": "issued", "expires_in": 3600}"#))),
        None => imitate_google(request, |token| token == "issued"),
    });
    let store = store.await;
    let mut child = tokio::process::Command::new(std::env::current_exe().expect("the test program"));
    child.arg("workload_identity_asks_the_metadata_server").env_clear().env("SERVICE_ACCOUNT", "a-name");
    for name in [ADDRESS_VARIABLE, "GCE_METADATA_HOST", "GCE_METADATA_IP"] {
        child.env(name, store.address.to_string());
    }
    let output = child.output().await.expect("a child process");
    assert!(output.status.success() && store.requests() > 0, "{output:?}");
}

#[test]
fn s3_endpoint_is_refused_for_writing() {
    let options = "options = { endpoint = 'https://storage.googleapis.com' }";
    let opened = open("s3://bucket", options);
    assert!(matches!(opened, Err(BackupError::Unsupported(text)) if text.contains("gs://BUCKET")));
    assert!(open("s3://bucket", &format!("read_only = true\n{options}")).is_ok());
}

#[test]
fn option_errors_quote_no_key() {
    for option in [
        r#"service_account = '{"private_key": "SECRET"}'"#,
        r#"service_account_key = '"SECRET"'"#,
        r#"service_account_key = '{"private_key": "SECRET", "private_key_id": "1", "client_email": "a"}'"#,
        "bearer_token = 'SECRET token'",
    ] {
        let error = open("gs://bucket", &format!("options = {{ {option} }}")).err().expect(option);
        assert!(matches!(&error, BackupError::Options(text) if !text.contains("SECRET")), "{error}");
    }
}
