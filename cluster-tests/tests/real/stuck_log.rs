//! A node whose log is blocked goes on serving, and ends when it is told to.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::real::binaries::{self, run_ringway};
use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::mcp::Session;
use cluster_tests::real::process::{die_with_parent, without_settings};
use cluster_tests::real::upstream::Upstream;
use cluster_tests::real::{places, wait::wait_for};
use tokio::process::Command;

const SOON: Duration = Duration::from_secs(20);

/// A named pipe that is full and that nobody reads.
struct FullPipe {
    path: PathBuf,
    _open: File,
}

impl FullPipe {
    fn new() -> FullPipe {
        let path = places::scratch("log").unwrap().join("unread");
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let mut file =
            File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(&path).unwrap();
        let error = file.write_all(&vec![0; 4 << 20]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
        FullPipe { path, _open: file }
    }

    /// A command prefix that sends stderr into the pipe.
    fn as_stderr(&self) -> Vec<String> {
        ["sh", "-c", "exec \"$@\" 2>\"$0\"", self.path.to_str().unwrap()].map(str::to_owned).to_vec()
    }
}

/// One node that logs each request, and answers some.
async fn serving(upstream: &Upstream, under: Vec<String>) -> Cluster {
    let plan = Plan::nodes(1).upstreams(std::slice::from_ref(&upstream.url)).flags(&["--log", "debug"]);
    let cluster = plan.under("a", under).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    for number in 1..=50 {
        assert_eq!(session.count(&url, number).await.unwrap(), number);
    }
    cluster
}

#[tokio::test]
async fn a_log_that_nobody_reads_stops_neither_calls_nor_the_end() {
    let upstream = Upstream::fixture().await.unwrap();
    let pipe = FullPipe::new();
    let mut cluster = serving(&upstream, pipe.as_stderr()).await;
    assert!(cluster.terminate("a", SOON).await.unwrap().success());
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
async fn what_a_full_disk_does_not_take_is_counted() {
    let upstream = Upstream::fixture().await.unwrap();
    let under = ["sh", "-c", "exec \"$@\" 2>/dev/full", "sh"].map(str::to_owned).to_vec();
    let cluster = serving(&upstream, under).await;
    wait_for("lines are counted as dropped", SOON, async || {
        let dropped = cluster.metric("a", "ringway_log_lines_dropped_total", &[]).await?;
        anyhow::ensure!(dropped > 50.0, "{dropped}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn an_exit_with_an_error_says_why_and_waits_for_nobody() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = taken.local_addr().unwrap().to_string();
    let node = ["node", "--name", "a", "--listen", &listen, "--upstream", "http://127.0.0.1:1/mcp"];
    let node = [&node[..], &["--peer", "127.0.0.1:0", "--admin", "127.0.0.1:0"]].concat();
    let said = run_ringway(&node).await.unwrap();
    assert!(said.code == Some(1) && said.stderr.contains(&listen), "{said:?}");
    for (arguments, code) in [(&node[..], 1), (&["node", "--listen", "nonsense"][..], 2)] {
        let pipe = FullPipe::new();
        let under = pipe.as_stderr();
        let mut command = Command::new(&under[0]);
        command.args(&under[1..]).arg(binaries::ringway().await.unwrap()).args(arguments);
        without_settings(&mut command);
        die_with_parent(&mut command);
        let status = tokio::time::timeout(SOON, command.status()).await.expect("it waits for a reader");
        assert_eq!(status.unwrap().code(), Some(code), "{arguments:?}");
    }
}
