//! Tests the program as the packages link it.

use std::fs;
use std::path::Path;
use std::process::Output;

use cluster_tests::real::{Upstream, binaries, places, preload, prepared};
use tokio::process::Command;

/// A module of the name service that ends any process which loads it.
const MODULE: &str =
    "#include <unistd.h>\n__attribute__((constructor)) static void trap(void) { _exit(99); }";
/// Runs the command on a host that names the module, as a user who has neither `HOME` nor a line in `/etc/passwd`.
const ON_HOST: &str = r#"mount --bind nsswitch.conf /etc/nsswitch.conf && exec unshare --map-user=54321 env -u HOME LD_LIBRARY_PATH=. "$@""#;

async fn run_on_host(dir: &Path, program: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c", ON_HOST, "sh"]).arg(program).args(arguments);
    command.current_dir(dir).output().await.unwrap()
}

#[tokio::test]
#[ignore = "needs the static program and user namespaces"]
async fn lookups_load_no_module_of_the_host() {
    let dir = places::scratch("static").unwrap();
    let preload = preload::compile(MODULE).unwrap();
    fs::copy(preload.strip_prefix("LD_PRELOAD=").unwrap(), dir.join("libnss_trap.so.2")).unwrap();
    fs::write(dir.join("ringway.toml"), "state_dir = '~/state'\nupstream = 'http://127.0.0.1:1/mcp'")
        .unwrap();
    let server = Upstream::fixture().await.unwrap();
    let url = server.url.replace("127.0.0.1", "localhost");
    let (dynamic, linked) = (binaries::ringway().await.unwrap(), prepared::ringway("static").unwrap());

    for (database, arguments) in [("hosts", &["tools", &url][..]), ("passwd", &["check"])] {
        fs::write(dir.join("nsswitch.conf"), format!("{database}: trap files\n")).unwrap();
        let control = run_on_host(&dir, &dynamic, arguments).await;
        assert_eq!(control.status.code(), Some(99), "{database} is not looked up: {control:?}");
        let output = run_on_host(&dir, &linked, arguments).await;
        assert!(output.status.success(), "{database}: {output:?}");
    }
}
