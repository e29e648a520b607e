//! Tests that a server which takes too much memory or disk space is stopped, and that no other server is.

mod threads;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::real::http::Client;
use cluster_tests::real::mcp::call;
use cluster_tests::real::{
    Cluster, Cost, Plan, Route, Session, chromium, marked, places, run_ringway, system, wait_until,
};
use serde_json::{Value, json};

use super::prepare::api_keys;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Servers that run the argument `code` of each call, and answer every request with [`RESULT`] and their pid.
const SHELL: [&str; 3] = [
    "sh",
    "-c",
    r#"
while read -r line; do
    case $line in *'"code":"'*) code=${line#*'"code":"'}; eval "${code%%\"*}" >&2; esac
    case $line in *'"id":'*) id=${line#*'"id":'}; printf "$RESULT\n" "${id%%[,\}]*}" $$; esac
done"#,
];
const PYTHON: [&str; 3] = [
    "python3",
    "-uc",
    r#"
import json, mmap, os, sys, tempfile, threading, time
for request in map(json.loads, sys.stdin):
    exec(request.get("params", {}).get("arguments", {}).get("code", ""))
    if "id" in request: print(os.environ["RESULT"] % (json.dumps(request["id"]), os.getpid()))"#,
];
const NODE: [&str; 3] = [
    "node",
    "-e",
    r#"
readline.createInterface(process.stdin).on("line", async line => {
    const { id, params } = JSON.parse(line);
    await eval(params?.arguments?.code);
    if (id !== undefined) console.log(process.env.RESULT, JSON.stringify(id), process.pid);
})"#,
];
const RESULT: &str = concat!(
    r#"{"jsonrpc":"2.0","id":%s,"result":{"protocolVersion":"2025-11-25","capabilities":{"tools":{}},"#,
    r#""serverInfo":{"name":"eval","version":"1"},"tools":[],"content":[{"type":"text","text":"%s"}]}}"#
);

fn route(server: [&str; 3]) -> Route {
    Route::command(&server.map(str::to_owned)).env(&[("RESULT", RESULT)])
}

async fn start_wrapped(wrapper: &[&str], config: impl ToString) -> Cluster {
    let wrapper = wrapper.iter().map(ToString::to_string).collect();
    Plan::nodes(1).wrapper("a", wrapper).config(config.to_string()).start().await.unwrap()
}

async fn start_unprivileged(route: Route) -> Cluster {
    start_wrapped(&["unshare", "--map-user=1000", "--map-group=1000"], route.toml("sandbox", "true")).await
}

struct User {
    url: String,
    session: Session,
}

impl User {
    async fn new(cluster: &Cluster) -> User {
        User::with_client(cluster, Client::default()).await
    }

    async fn with_client(cluster: &Cluster, client: Client) -> User {
        let url = cluster.url("a");
        User { session: Session::open_as(client, &url).await.unwrap(), url }
    }

    /// Returns the server's pid.
    async fn run(&self, code: &str) -> String {
        self.session.call(&self.url, 1, "run", json!({ "code": code })).await.expect(code)
    }

    async fn assert_stopped(&self, code: &str, cause: &str) {
        self.assert_call_stopped(call(2, "run", json!({ "code": code })), cause).await;
    }

    async fn assert_call_stopped(&self, request: Value, cause: &str) {
        let reply = self.session.post(&self.url, &request).await.unwrap().reply().unwrap();
        assert!(reply.to_string().contains(cause), "{request}: {reply}");
    }
}

/// A cgroup below this process's own.
struct Cgroup {
    dir: PathBuf,
    limit_file: &'static str,
}

impl Cgroup {
    fn new(mib: u64) -> Cgroup {
        let cgroup = Cgroup::with_controller("memory", ["memory.limit_in_bytes", "memory.max"]);
        cgroup.set_limit(mib);
        cgroup
    }

    fn with_controller(controller: &str, [limit_v1, limit_v2]: [&'static str; 2]) -> Cgroup {
        let membership = fs::read_to_string("/proc/self/cgroup").unwrap();
        let path_after = |marker: &str| membership.lines().find_map(|line| Some(line.split_once(marker)?.1));
        let (parent, limit_file) = match path_after(&format!(":{controller}:")) {
            Some(path) => (format!("/sys/fs/cgroup/{controller}{path}"), limit_v1),
            None => (format!("/sys/fs/cgroup{}", path_after("0::").unwrap()), limit_v2),
        };
        let cgroup = Cgroup { dir: PathBuf::from(parent).join(marked::new("cgroup")), limit_file };
        fs::create_dir(&cgroup.dir).unwrap();
        cgroup
    }

    fn set_limit(&self, mib: u64) {
        fs::write(self.dir.join(self.limit_file), format!("{mib}M")).expect("a delegated memory controller");
    }

    async fn start(&self, route: Route) -> Cluster {
        let script = r#"echo $$ > "$0/cgroup.procs" && exec "$@""#;
        start_wrapped(&["sh", "-c", script, self.dir.to_str().unwrap()], route).await
    }

    async fn remove(self, mut cluster: Cluster) {
        cluster.kill("a").await.unwrap();
        wait_until("the cgroup is empty", TIMEOUT, async || fs::remove_dir(&self.dir).is_ok()).await;
    }
}

#[tokio::test]
async fn memory_limits_stop_only_the_server_that_grew() {
    let (route, limit) = (route(SHELL), "max_memory = '200MiB'\n");
    for (config, cause) in
        [(format!("{limit}{route}"), "node_memory"), (format!("{route}{limit}"), "route_memory")]
    {
        if system::is_portable() {
            let file = places::scratch_file("node.toml", config).unwrap();
            let output = run_ringway(&["check", file.to_str().unwrap()]).await.unwrap();
            assert!((output.stdout + &output.stderr).contains("max_memory is not enforced"));
            continue;
        }

        let cluster = start_wrapped(&[], config).await;
        let (greedy, other) = (User::new(&cluster).await, User::new(&cluster).await);
        let pid = other.run("").await;
        let code = "for i in 1 2; do dd if=/dev/zero bs=120M count=1 | sleep 60 & done; wait";
        greedy.assert_stopped(code, "out_of_memory").await;
        cluster.wait_for_log("a", cause).await;
        assert_eq!(other.run("").await, pid);
    }
}

#[tokio::test]
async fn caller_can_clean_up_a_home_above_max_disk() {
    let ([key], file) = api_keys(["ann"]).await;
    // A saved home would lose the file with its process.
    let route =
        route(SHELL).table("auth", &[("api_keys", &file)]).toml("state", "false").text("max_disk", "1MB");
    let cluster = start_wrapped(&[], route).await;
    let open = async || User::with_client(&cluster, Client::with_token(&key)).await;
    let fill = |dir| format!("dd if=/dev/urandom of=${dir}/large bs=2000000 count=1; sleep 60");
    open().await.assert_stopped(&fill("TMPDIR"), "max_disk").await;
    open().await.assert_stopped(&fill("HOME"), "max_disk").await;
    open().await.run("sleep 1; rm $HOME/large || exit").await;
}

#[tokio::test]
#[ignore = "needs Python, user namespaces and Landlock"]
async fn python_works_within_max_memory() {
    let cluster = start_unprivileged(route(PYTHON).text("max_memory", "128MiB")).await;
    let user = User::new(&cluster).await;
    user.run("for _ in range(200): threading.Thread(target=time.sleep, args=[60], daemon=True).start()")
        .await;
    user.assert_stopped("data = b'x' * 2**30; time.sleep(60)", "max_memory").await;

    // Workers count only the pages that they have copied.
    let user = User::new(&cluster).await;
    user.run("data = bytearray(b'x') * 70_000_000").await;
    let workers = |work| {
        format!(
            "for _ in range(6):\n if not os.fork(): {work}; time.sleep(3); os._exit(0)\nfor _ in range(6): os.wait()"
        )
    };
    user.run(&workers("pass")).await;
    user.assert_stopped(&workers("data.reverse(); time.sleep(60)"), "max_memory").await;

    let refused = "try: mmap.mmap(-1, 5 << 30, mmap.MAP_PRIVATE); os._exit(1)\nexcept OSError: pass";
    User::new(&cluster).await.run(refused).await;
}

#[tokio::test]
#[ignore = "needs Python"]
async fn grower_resumes_once_an_idle_server_has_exited() {
    let route = route(PYTHON).toml("state", "true");
    let cluster = start_wrapped(&[], format!("max_memory = '500MiB'\n{route}")).await;
    let (idle, grower) = (User::new(&cluster).await, User::new(&cluster).await);
    let slow_exit = "import atexit; atexit.register(time.sleep, 60)";
    let pid = idle
        .run(&format!(
            "{slow_exit}; data = b'x' * (250 << 20); open(os.environ['RINGWAY_STATE'] + '/a', 'w')"
        ))
        .await;
    grower.run("time.sleep(11); data = [time.sleep(0.002) or b'x' * 2**20 for _ in range(300)]").await;
    assert!(!PathBuf::from("/proc").join(pid).exists());
}

#[tokio::test]
#[ignore = "needs Node.js, user namespaces and Landlock"]
async fn nodejs_works_within_max_memory() {
    let cluster = start_unprivileged(route(NODE).text("max_memory", "128MiB")).await;
    for item in ["Buffer.alloc(1e6, 1)", "Array(125e3).fill(0.5)"] {
        let user = User::new(&cluster).await;
        let keep = |megabytes| format!("kept = Array.from(Array({megabytes}), () => {item})");
        user.run("new WebAssembly.Memory({initial: 1}); events.once(new worker_threads.Worker('', {eval: true}), 'exit')").await;
        user.run(&keep(60)).await;
        user.assert_stopped(&(keep(1000) + "; new Promise(() => {})"), "max_memory").await;
    }
}

#[tokio::test]
#[ignore = "needs Node.js, Chromium, user namespaces and Landlock"]
async fn chromium_works_within_max_memory() {
    let _cpu = Cost::TwoCores.reserve().await;
    let command = chromium::playwright_stdio().unwrap();
    let [_, _, _, config, _, output_dir] = &command[..] else { panic!("{command:?}") };
    let route = Route::command(&command).text("max_memory", "600MiB");
    let route =
        route.toml("readable", &format!("[{config:?}]")).toml("writable", &format!("[{output_dir:?}]"));
    let cluster = start_unprivileged(route).await;
    let user = User::new(&cluster).await;
    let keep = |count, result| {
        let arrays = format!("Array.from(Array({count}), () => new Uint8Array(1e7).fill(1))");
        json!({ "function": format!("() => {{ window.kept = {arrays}; return {result} }}") })
    };
    let text = user
        .session
        .call(&user.url, 1, "browser_evaluate", keep(10, "kept.length + ' arrays'"))
        .await
        .unwrap();
    assert!(text.contains("10 arrays"), "{text}");
    user.assert_call_stopped(call(2, "browser_evaluate", keep(100, "new Promise(() => {})")), "max_memory")
        .await;
}

#[tokio::test]
#[ignore = "needs Python and user namespaces"]
async fn server_that_fills_the_disk_is_stopped() {
    let dir = places::scratch("disk").unwrap().display().to_string();
    let script = r#"mount -t tmpfs -o size=100m tmpfs "$0" && exec "$@""#;
    let route = route(PYTHON).text("home", "private").toml("state", "true");
    let wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, &dir];
    let cluster = start_wrapped(&wrapper, format!("state_dir = {dir:?}\n{route}")).await;
    let other = User::new(&cluster).await;
    let pid = other.run("kept = tempfile.NamedTemporaryFile(); kept.write(bytes(55 << 20))").await;
    other.run("time.sleep(3)").await;

    let in_state = "open(os.environ['RINGWAY_STATE'] + '/large', 'wb')";
    for file in ["tempfile.NamedTemporaryFile()", "tempfile.TemporaryFile()", in_state] {
        let code = format!("file = {file}; file.write(bytes(40 << 20)); time.sleep(60)");
        User::new(&cluster).await.assert_stopped(&code, "out_of_disk").await;
        assert_eq!(other.run("open(os.environ['HOME'] + '/note', 'a').write('x'); time.sleep(1)").await, pid);
    }

    // Like a write that is still running, this takes space that the process's count of writes lacks.
    let code = format!("file = {in_state}; os.posix_fallocate(file.fileno(), 0, 40 << 20); time.sleep(60)");
    User::new(&cluster).await.assert_stopped(&code, "out_of_disk").await;

    // The stopped server's file is removed after its call has failed.
    other
        .run(&format!(
            "while os.statvfs({dir:?}).f_bavail < os.statvfs({dir:?}).f_blocks / 4: time.sleep(0.05)"
        ))
        .await;

    // No server is to blame for a file outside its folders.
    other.run(&format!("os.system('head -c 100M /dev/zero > {dir}/foreign')")).await;
    cluster.wait_for_log("a", "the disk of state_dir is full").await;
    other.run(&format!("os.remove('{dir}/foreign')")).await;
    cluster.wait_for_log("a", "has room again").await;
}

#[tokio::test]
#[ignore = "needs Python, and the right to create memory cgroups"]
async fn growers_are_stopped_within_a_cgroup() {
    let _cpu = Cost::TwoCores.reserve().await;
    let cgroup = Cgroup::new(4096);
    let cluster = cgroup.start(route(PYTHON)).await;
    let large = User::new(&cluster).await;
    let pid = large.run("data = b'x' * (600 << 20)").await;
    cgroup.set_limit(1024);
    cluster.wait_for_total("ringway_memory_limit_bytes", &[], |limit| limit == f64::from(1 << 30)).await;

    for code in [
        "data = b'x' * 2**30",
        "mmap.mmap(-1, 2**30, mmap.MAP_PRIVATE | mmap.MAP_POPULATE)",
        "data = bytearray(b'x') * 10**8; os.fork(); os.fork(); os.fork(); data.reverse(); time.sleep(60)",
        "file = os.memfd_create('')\nfor _ in range(1024): os.write(file, bytes(2**20))",
    ] {
        User::new(&cluster).await.assert_stopped(code, "out_of_memory").await;
        assert_eq!(large.run("").await, pid, "{code}");
    }
    assert!(!cluster.node("a").process.log().contains("OOM killer"));
    cgroup.remove(cluster).await;
}

#[tokio::test]
#[ignore = "needs Python, and the right to create memory cgroups"]
async fn kill_by_the_kernel_within_a_cgroup_is_explained() {
    let cgroup = Cgroup::new(200);
    let cluster = cgroup.start(route(PYTHON)).await;
    let user = User::new(&cluster).await;
    let server = PathBuf::from("/proc").join(user.run("").await);
    let code = format!("os.system('kill -STOP {}'); data = b'x' * 2**30", cluster.node("a").process.pid());
    let thaw = async {
        wait_until("the server has died", TIMEOUT, async || !server.exists()).await;
        cluster.thaw("a").unwrap();
    };
    tokio::join!(user.assert_stopped(&code, "out_of_memory"), thaw);
    cluster.wait_for_log("a", "OOM killer").await;
    cgroup.remove(cluster).await;
}
