//! A company's npm registry on loopback, which requires a token.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cluster_tests::real::{places, server};
use http_body_util::Full;
use hyper::Response;
use serde_json::{Value, json};

use crate::sandbox::SHELL;

pub(super) const TOKEN: &str = "registry-4f9a27c1e8b3";
pub(super) const PACKAGE: &str = "team-shell";
const FAILS_ONCE: &str = "fails-once";

pub(super) struct Registry {
    dir: PathBuf,
    address: SocketAddr,
    versions: Value,
}

impl Registry {
    pub(super) async fn start() -> Registry {
        let dir = places::scratch("registry").unwrap();
        let root = dir.clone();
        let address = server::start(move |request| {
            let has_token =
                request.headers().get("authorization").is_some_and(|it| *it == format!("Bearer {TOKEN}"));
            let (status, body) = match fs::read(root.join(&request.uri().path()[1..])) {
                _ if fs::remove_file(root.join(FAILS_ONCE)).is_ok() => (503, Vec::new()),
                _ if !has_token => (401, Vec::new()),
                Ok(body) => (200, body),
                Err(_) => (404, Vec::new()),
            };
            let response = Response::builder().status(status).header("cache-control", "no-store");
            std::future::ready(response.body(Full::new(Bytes::from(body))).unwrap())
        });
        Registry { dir, address: address.await, versions: json!({}) }
    }

    pub(super) fn npmrc(&self) -> String {
        format!("registry=http://{0}/\n//{0}/:_authToken=${{TEAM_LOGIN}}\n", self.address)
    }

    /// Publishes the latest version of a shell server, which first runs `prelude`.
    pub(super) fn publish(&mut self, version: &str, prelude: &str, install_script: &str) {
        let script = format!("{prelude}\nVERSION={version}{SHELL}");
        let mut manifest = pack(&self.dir.join(format!("{version}.tgz")), version, &script, install_script);
        manifest["dist"] = json!({"tarball": format!("http://{}/{version}.tgz", self.address)});
        self.versions[version] = manifest;
        let index = json!({"name": PACKAGE, "dist-tags": {"latest": version}, "versions": self.versions});
        fs::write(self.dir.join(PACKAGE), index.to_string()).unwrap();
    }

    pub(super) fn archive(&self, version: &str) -> PathBuf {
        self.dir.join(format!("{version}.tgz"))
    }

    pub(super) fn fail_next_request(&self) {
        fs::write(self.dir.join(FAILS_ONCE), "").unwrap();
    }

    pub(super) fn clear(&self) {
        fs::remove_dir_all(&self.dir).unwrap();
    }
}

/// Writes a package whose program is `script`, with its own directory in `CODE`. Returns the manifest.
pub(crate) fn pack(file: &Path, version: &str, script: &str, install_script: &str) -> Value {
    let scripts = json!({"postinstall": install_script});
    let manifest = json!({"name": PACKAGE, "version": version, "bin": {PACKAGE: "main"}, "scripts": scripts});
    let script = format!("#!/usr/bin/env bash\nexport CODE=$(dirname \"$(realpath \"$0\")\")\n{script}\n");
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in [("package/package.json", manifest.to_string()), ("package/main", script)] {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o755);
        archive.append_data(&mut header, name, text.as_bytes()).unwrap();
    }
    fs::write(file, archive.into_inner().unwrap()).unwrap();
    manifest
}
