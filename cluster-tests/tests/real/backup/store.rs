//! The object store of the slow tests: SeaweedFS, or Azurite if `AZURITE_BLOB` names that program.

use std::ffi::OsString;
use std::net::SocketAddr;

use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::seaweedfs::{ACCESS_KEY_ID, BUCKET, SECRET_ACCESS_KEY, SeaweedFs};
use cluster_tests::real::{http, places, ports};
use tokio::process::Command;

use super::{TIMEOUT, backup_table};

const ACCOUNT: &str = "test";
const ACCOUNT_KEY: &str = "dGVzdC1wYXNzd29yZA==";
/// A signature by [`ACCOUNT_KEY`] that allows the creation of containers.
const SIGNATURE: &str = "sv=2019-12-12&ss=b&srt=c&sp=c&se=2099-01-01T00:00:00Z&sig=QBEilWf4K%2FCndMlFKZNi6%2B5BYpfkoJCRvGG0IGjjInI%3D";

pub(super) struct Store {
    pub(super) process: Process,
    pub(super) address: SocketAddr,
    is_azure: bool,
}

impl Store {
    pub(super) async fn start() -> Store {
        if let Some(program) = std::env::var_os("AZURITE_BLOB") {
            return Self::start_azurite(program).await;
        }
        let SeaweedFs { process, s3 } = SeaweedFs::start().await.unwrap();
        Store { process, address: s3, is_azure: false }
    }

    async fn start_azurite(program: OsString) -> Store {
        let (dir, address) = (places::scratch("azurite").unwrap(), ports::free_address().unwrap());
        let mut command = Command::new(program);
        command.current_dir(&dir).env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{ACCOUNT_KEY}"));
        command.args(["--blobHost", &address.ip().to_string(), "--blobPort", &address.port().to_string()]);
        command.args(["--disableTelemetry", "--skipApiVersionCheck"]);
        let (process, _) =
            Process::spawn("azurite", command, &dir, Ready::Listening(address), TIMEOUT).await.unwrap();

        let url = format!("http://{address}/{ACCOUNT}/{BUCKET}?restype=container&{SIGNATURE}");
        let response = http::request("PUT", &url, &[], String::new()).await.unwrap();
        assert_eq!(response.status, 201, "{}", response.text());
        Store { process, address, is_azure: true }
    }

    /// Returns the `[backup]` table for nodes that reach the store at `address`.
    pub(super) fn table(&self, address: SocketAddr) -> String {
        let (scheme, options) = if self.is_azure {
            (
                "az",
                format!(
                    "endpoint = 'http://{address}/{ACCOUNT}', account_name = '{ACCOUNT}', access_key = '{ACCOUNT_KEY}'"
                ),
            )
        } else {
            (
                "s3",
                format!(
                    "endpoint = 'http://{address}', access_key_id = '{ACCESS_KEY_ID}', secret_access_key = '{SECRET_ACCESS_KEY}'"
                ),
            )
        };
        format!("{}options = {{ {options} }}\n", backup_table(&format!("{scheme}://{BUCKET}/ringway"), 1))
    }

    /// Returns parts of the table, each with a wrong replacement and a part of the resulting error.
    pub(super) fn mistakes(&self) -> [(&'static str, &'static str, &'static str); 3] {
        [
            (
                if self.is_azure { ACCOUNT_KEY } else { SECRET_ACCESS_KEY },
                "wrongkey",
                "rejects the credentials",
            ),
            (BUCKET, "absent", "does not exist"),
            ("/ringway", "/other", "no backup at this url"),
        ]
    }
}
