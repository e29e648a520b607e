//! Installs and runs the output of `deploy/package` in real containers. Ignored by default, since it takes minutes:
//! `.ci/prepare && deploy/package && cargo test --workspace --test real -- --ignored packages::`

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use cluster_tests::real::mcp::Session;
use cluster_tests::real::wait::wait_for;
use cluster_tests::real::{binaries, places, prepared};
use tokio::process::Command;
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(30);
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Runs a program, asserts that it succeeded and returns its stdout.
async fn stdout_of(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).kill_on_drop(true).output().await.unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{program} {args:?}: {}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout).trim().to_owned()
}

/// A container that is removed on drop.
struct Container(String);

impl Container {
    async fn run(args: &[&str]) -> Self {
        Self(stdout_of("podman", &[&["run", "--detach"], args].concat()).await)
    }

    /// Returns the URL of the container's `/mcp` route on the host.
    async fn url(&self) -> String {
        format!(
            "http://{}/mcp",
            stdout_of("podman", &["port", &self.0, "8080/tcp"]).await.replace("0.0.0.0", "127.0.0.1")
        )
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = std::process::Command::new("podman")
            .args(["rm", "--force", "--volumes", "--time", "0", &self.0])
            .output();
    }
}

#[tokio::test]
#[ignore = "needs podman and what deploy/package makes"]
async fn archive_and_debian_package_install_correctly() {
    let packages = places::workspace().join("target/packages");
    let packages = packages.to_str().unwrap();
    stdout_of("sh", &["-c", &format!("cd {packages} && sha256sum --check --strict SHA256SUMS")]).await;
    let unpacked = places::scratch("archive").unwrap();
    let unpack = format!(
        "tar -C {} -xzf {packages}/ringway-*.tar.gz && {0}/ringway-*/ringway --version",
        unpacked.display()
    );
    assert!(stdout_of("sh", &["-c", &unpack]).await.starts_with(&format!("ringway {VERSION}")));
    let deb = stdout_of("sh", &["-c", &format!("dpkg-deb --contents {packages}/*.deb")]).await;
    for file in
        ["man1/ringway.1.gz", "completions/ringway", "_ringway", "ringway.fish", "THIRD-PARTY-LICENSES"]
    {
        assert!(deb.contains(file), "{file} is missing:\n{deb}");
    }

    // Install twice, like an upgrade, which must keep the secret.
    let install = "dpkg -i /packages/*.deb >&2 && sha256sum /etc/ringway/cluster.key && dpkg -i /packages/*.deb >&2 \
        && sha256sum /etc/ringway/cluster.key && stat -c '%U %G %a' /etc/ringway/cluster.key \
        && setpriv --reuid ringway --regid ringway --clear-groups ringway check /etc/ringway/node.toml \
        && grep ExecStart= /usr/lib/systemd/system/ringway.service && dpkg --purge ringway >&2 && ls /etc/ringway || true";
    let image = format!("ringway-runtimes:{VERSION}");
    let volume = format!("{packages}:/packages:ro");
    let run = ["run", "--rm", "--user=0", "--entrypoint=sh", "--volume", &volume, &image, "-c", install];
    let lines = stdout_of("podman", &run).await;
    let lines: Vec<&str> = lines.lines().collect();
    assert!(lines.len() == 5 && lines[0] == lines[1], "{lines:#?}");
    assert_eq!(lines[2], "root ringway 640");
    assert!(
        lines[3].contains("valid") && lines[4].starts_with("ExecStart=/usr/bin/ringway node"),
        "{lines:#?}"
    );
}

#[tokio::test]
#[ignore = "needs podman and what deploy/package makes"]
async fn images_run_as_any_user_and_keep_state() {
    let (small, large) = (format!("ringway:{VERSION}"), format!("ringway-runtimes:{VERSION}"));
    let demo = ["ringway", "mcp-demo"];
    for (image, server) in [
        (&small, &demo[..]),
        (&large, &["python3", "-c", "import os; os.execlp('ringway', 'ringway', 'mcp-demo')"]),
    ] {
        let options =
            ["--read-only", "--user", "4711:4711", "--cap-drop", "all", "--publish", "127.0.0.1::8080"];
        let container = Container::run(&[&options[..], &[image, "node", "--"], server].concat()).await;
        wait_for("the health check", TIMEOUT, async || {
            let healthy = Command::new("podman").args(["healthcheck", "run", &container.0]).output().await?;
            anyhow::ensure!(healthy.status.success(), "{healthy:?}");
            Ok(())
        })
        .await;
        let url = container.url().await;
        let session = Session::open(&url).await.unwrap();
        assert_eq!(session.count(&url, 1).await.unwrap(), 1);
        stdout_of("podman", &["stop", "--time", "35", &container.0]).await;
        let exit_code =
            stdout_of("podman", &["inspect", "--format", "{{.State.ExitCode}}", &container.0]).await;
        assert_eq!(exit_code, "0");
        stdout_of("podman", &["start", &container.0]).await;
        let url = container.url().await;
        assert_eq!(wait_for("the session is back", TIMEOUT, async || session.count(&url, 2).await).await, 2);
    }
    let label = r#"{{index .Labels "org.opencontainers.image.version"}}"#;
    for image in [&small, &large] {
        assert_eq!(stdout_of("podman", &["image", "inspect", "--format", label, image]).await, VERSION);
    }
    let bytes = stdout_of("podman", &["image", "inspect", "--format", "{{.Size}}", &small]).await;
    assert!(bytes.parse::<u64>().unwrap() < 20_000_000, "{small} has {bytes} bytes");
}

#[tokio::test]
#[ignore = "needs podman, what deploy/package makes, and the package registries"]
async fn runtime_image_starts_real_servers() {
    let script = places::workspace().join("deploy/images/test");
    stdout_of(script.to_str().unwrap(), &[&format!("ringway-runtimes:{VERSION}")]).await;
}

/// A Compose project whose containers are removed on drop.
struct Compose {
    project: &'static str,
    file: PathBuf,
    secret: String,
}

impl Compose {
    /// Copies a file of `deploy` to a scratch directory.
    async fn new(project: &'static str, name: &str) -> Self {
        let content = std::fs::read(places::workspace().join("deploy").join(name)).unwrap();
        let secret = binaries::run_ringway(&["secret"]).await.unwrap().stdout.trim().to_owned();
        Self { project, file: places::scratch_file(name, content).unwrap(), secret }
    }

    async fn scale(&self, nodes: usize) {
        let scale = format!("ringway={nodes}");
        self.run(&["up", "--detach", "--no-recreate", "--scale", &scale]);
        wait_for("as many nodes are active", TIMEOUT, async || {
            let members = stdout_of("podman", &["exec", "packages_ringway_1", "ringway", "members"]).await;
            let active = members.lines().filter(|line| line.contains(" active ")).count();
            anyhow::ensure!(active == nodes, "{members}");
            Ok(())
        })
        .await;
    }

    fn run(&self, args: &[&str]) {
        let program = prepared::python("compose").unwrap().with_file_name("podman-compose");
        let mut command = std::process::Command::new(program);
        command.args(["--project-name", self.project, "--file"]).arg(&self.file).args(args);
        let output = command.env("RINGWAY_SECRET", &self.secret).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
    }
}

impl Drop for Compose {
    fn drop(&mut self) {
        // `podman-compose down` does not remove containers added by `--scale`.
        let remove =
            "podman ps --all --quiet --filter name=^$0_ | xargs -r podman rm --force --volumes --time 0
            podman volume ls --quiet | grep ^$0_ | xargs -r podman volume rm";
        let _ = std::process::Command::new("sh").args(["-c", remove, self.project]).output();
    }
}

/// Returns the URLs of the running nodes.
async fn urls() -> Vec<String> {
    let listed =
        stdout_of("podman", &["ps", "--filter", "name=packages_ringway", "--format", "{{.Ports}}"]).await;
    let ports = listed.lines().filter_map(|line| line.strip_prefix("0.0.0.0:")?.split_once('-'));
    ports.map(|(port, _)| format!("http://127.0.0.1:{port}/mcp")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs podman and what deploy/package makes"]
async fn compose_scaling_fails_no_call() {
    let compose = Compose::new("packages", "compose.yaml").await;
    compose.scale(3).await;

    let nodes = Arc::new(RwLock::new(urls().await));
    let done = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for number in 0..20_usize {
        let (nodes, done) = (nodes.clone(), done.clone());
        clients.spawn(async move {
            let url = |at: usize| {
                let nodes = nodes.read().unwrap();
                nodes[at % nodes.len()].clone()
            };
            let session = Session::open(&url(number)).await.unwrap();
            let mut count = 0;
            while !done.load(Ordering::Relaxed) {
                match session.count(&url(number + usize::try_from(count).unwrap()), count + 1).await {
                    Ok(counted) => {
                        count += 1;
                        assert_eq!(counted, count);
                    }
                    // Like a client with several DNS addresses, retry after a refused connection.
                    Err(error) if is_refused(&error) => tokio::time::sleep(Duration::from_millis(20)).await,
                    Err(error) => panic!("call {} of client {number}: {error:#}", count + 1),
                }
            }
            count
        });
    }
    compose.scale(5).await;
    *nodes.write().unwrap() = urls().await;
    for gone in ["packages_ringway_5", "packages_ringway_4"] {
        let all = urls().await;
        let port = stdout_of("podman", &["port", gone, "8080/tcp"]).await;
        let port = port.rsplit_once(':').unwrap().1;
        *nodes.write().unwrap() = all.into_iter().filter(|url| !url.contains(port)).collect();
        stdout_of("podman", &["stop", "--time", "35", gone]).await;
    }
    done.store(true, Ordering::Relaxed);
    let calls: u64 = clients.join_all().await.into_iter().sum();
    assert!(calls > 100, "only {calls} calls");
}

#[tokio::test]
#[ignore = "needs podman, what deploy/package makes, and the package registries"]
async fn compose_state_outlives_its_containers() {
    let compose = Compose::new("ringway-state-test", "compose-state.yaml").await;
    let key = binaries::run_ringway(&["api-key", "ann"]).await.unwrap();
    std::fs::write(compose.file.with_file_name("api-keys"), key.stdout).unwrap();
    let header = format!("Authorization: Bearer {}", key.stderr.split_whitespace().last().unwrap());
    let node = format!("{}_ringway-a_1", compose.project);
    let call = ["exec", &node, "ringway", "call", "--header", &header, "/memory"];
    let start_and_read = async || {
        compose.run(&["up", "--detach"]);
        wait_for("the server is installed and answers", 10 * TIMEOUT, async || {
            let output = Command::new("podman").args(call).arg("read_graph").output().await?;
            anyhow::ensure!(output.status.success(), "{output:?}");
            Ok(String::from_utf8(output.stdout)?)
        })
        .await
    };

    assert!(!start_and_read().await.contains("teapot"));
    let entities = r#"entities=[{"name": "teapot", "entityType": "thing", "observations": []}]"#;
    stdout_of("podman", &[&call[..], &["create_entities", entities]].concat()).await;
    compose.run(&["down"]);
    assert!(start_and_read().await.contains("teapot"));
}

fn is_refused(error: &anyhow::Error) -> bool {
    let kinds = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind);
    kinds.into_iter().any(|kind| kind == io::ErrorKind::ConnectionRefused)
}
