//! SeaweedFS as an S3 server on loopback, with one bucket and one user.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use tokio::process::Command;

use super::process::{Process, Ready};
use super::{http, places, ports, prepared, wait};

pub const BUCKET: &str = "backups";
pub const ACCESS_KEY_ID: &str = "test-id";
pub const SECRET_ACCESS_KEY: &str = "test-password";
const START_DEADLINE: Duration = Duration::from_secs(90);

#[derive(Debug)]
pub struct SeaweedFs {
    pub process: Process,
    pub s3: SocketAddr,
}

impl SeaweedFs {
    pub async fn start() -> anyhow::Result<SeaweedFs> {
        let dir = places::scratch("seaweedfs")?;
        let credentials = [json!({"accessKey": ACCESS_KEY_ID, "secretKey": SECRET_ACCESS_KEY})];
        let user = json!({"name": "test", "credentials": credentials, "actions": ["Read", "Write", "List"]});
        std::fs::write(dir.join("s3.json"), json!({"identities": [user]}).to_string())?;

        let (s3, filer) = (ports::free_address()?, ports::free_address()?);
        let mut command = Command::new(prepared::program("weed")?);
        command.current_dir(&dir).args(["server", "-dir=.", "-ip=127.0.0.1", "-master.telemetry=false"]);
        command.args([
            "-master.peers=none",
            "-master.volumeSizeLimitMB=64",
            "-volume.max=32",
            "-volume.minFreeSpace=0",
        ]);
        command.args(["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]);
        command.args(["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]);
        let services = [
            ("master", ports::free_port()?),
            ("volume", ports::free_port()?),
            ("filer", filer.port()),
            ("s3", s3.port()),
        ];
        for (service, port) in services {
            command
                .arg(format!("-{service}.port={port}"))
                .arg(format!("-{service}.port.grpc={}", ports::free_port()?));
        }
        let (process, _) =
            Process::spawn("weed", command, &dir, Ready::Listening(s3), START_DEADLINE).await?;

        // Uploading a file creates the bucket.
        wait::try_wait_for("SeaweedFS stores a file", START_DEADLINE, async || {
            let url = format!("http://{filer}/buckets/{BUCKET}/ready");
            let response = http::request("PUT", &url, &[], "ready".to_owned()).await?;
            ensure!(response.status < 300, "{}", response.text());
            Ok(())
        })
        .await?;
        Ok(SeaweedFs { process, s3 })
    }
}
