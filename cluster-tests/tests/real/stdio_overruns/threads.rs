//! Tests that a node and its other servers outlast a server that takes all CPU time, pids or descriptors.

use std::fs;

use cluster_tests::real::{Cluster, Cost, Refusal, Session, system, wait_for, wait_until};

use super::{Cgroup, PYTHON, SHELL, TIMEOUT, User, route, start_wrapped};

const START_THREADS: &str =
    "for _ in range(400): threading.Thread(target=time.sleep, args=[60], daemon=True).start()";

fn niceness(pid: impl ToString) -> i32 {
    let output = std::process::Command::new("ps").args(["-o", "nice=", "-p", &pid.to_string()]).output();
    String::from_utf8(output.unwrap().stdout).unwrap().trim().parse().unwrap()
}

fn pids_cgroup(limit: &str) -> Cgroup {
    let cgroup = Cgroup::with_controller("pids", ["pids.max"; 2]);
    set_pids(&cgroup, limit);
    cgroup
}

fn set_pids(cgroup: &Cgroup, limit: &str) {
    fs::write(cgroup.dir.join(cgroup.limit_file), limit).expect("a delegated pids controller");
}

/// Runs the node on one core, so that its threads and its servers' priorities don't depend on the machine.
async fn start_on_one_core(wrapper: &[&str], config: impl ToString) -> Cluster {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let cores = status.split_once("Cpus_allowed_list:").unwrap().1.trim_start();
    let core = cores.split(|c: char| !c.is_ascii_digit()).next().unwrap();
    start_wrapped(&[&["taskset", "-c", core], wrapper].concat(), config).await
}

async fn start_in(cgroup: &Cgroup, wrapper: &[&str], config: impl ToString) -> Cluster {
    let enter = ["sh", "-c", r#"echo $$ > "$0/cgroup.procs" && exec "$@""#, cgroup.dir.to_str().unwrap()];
    start_on_one_core(&[&enter, wrapper].concat(), config).await
}

async fn assert_only_hoarder_is_stopped(cluster: &Cluster) {
    let (other, greedy) = (User::new(cluster).await, User::new(cluster).await);
    let pid = other.run("").await;
    let hoard = format!("try:\n {START_THREADS}\nfinally: time.sleep(60)");
    greedy.assert_stopped(&hoard, "out_of_pids").await;
    cluster.wait_for_log("a", "node_pids").await;
    assert_eq!(other.run("").await, pid);
    wait_for("a newcomer is served", TIMEOUT, async || Session::open(&other.url).await).await;
}

#[tokio::test]
async fn server_runs_below_its_node() {
    let cluster = start_wrapped(&[], route(SHELL)).await;
    let server = niceness(User::new(&cluster).await.run("").await);
    assert_eq!(server.min(19), (niceness(cluster.node("a").process.pid()) + 5).min(19));
}

#[tokio::test]
async fn only_a_server_with_many_busy_threads_loses_priority() {
    if system::is_portable() {
        return;
    }
    let _cpu = Cost::Core.reserve().await;
    let cluster = start_on_one_core(&[], route(SHELL)).await;
    let (resting, busy) = (User::new(&cluster).await, User::new(&cluster).await);
    let first = niceness(resting.run("").await);
    let resting = resting.run("for i in $(seq 20); do sleep 60 & sleep 0.05; done").await;
    let busy = busy.run("for i in $(seq 40); do timeout 60 yes >/dev/null & done").await;
    wait_until("the priority has fallen", TIMEOUT, async || niceness(&busy) >= (first + 6).min(19)).await;
    assert_eq!(niceness(resting), first);
}

#[tokio::test]
#[ignore = "needs Python"]
async fn server_without_descriptors_harms_no_other() {
    let wrapper = ["sh", "-c", r#"ulimit -n 512 && exec "$@""#, "sh"];
    let cluster = start_wrapped(&wrapper, route(PYTHON).toml("state", "true")).await;
    let greedy = User::new(&cluster).await;
    let pid = greedy.run("try: [os.dup(2) for _ in range(512)]; os._exit(1)\nexcept OSError: pass").await;
    User::new(&cluster).await.run("open(os.environ['RINGWAY_STATE'] + '/a', 'w').write('x')").await;
    assert_eq!(greedy.run("").await, pid);
}

#[tokio::test]
#[ignore = "needs Python and user namespaces"]
async fn hoarder_is_stopped_at_the_users_limit() {
    let wrapper =
        "unshare --map-user=1000 --map-group=1000 --pid --kill-child --mount-proc prlimit --nproc=100";
    let cluster = start_on_one_core(&Vec::from_iter(wrapper.split(' ')), route(PYTHON)).await;
    assert_only_hoarder_is_stopped(&cluster).await;
}

#[tokio::test]
#[ignore = "needs Python, and the right to create pids cgroups"]
async fn hoarder_is_stopped_within_a_cgroup() {
    let script = r#"mount -t tmpfs tmpfs /sys/fs/cgroup && exec "$@""#;
    let hide_limit = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, "sh"];
    for wrapper in [&[][..], &hide_limit] {
        let cgroup = pids_cgroup("100");
        let cluster = start_in(&cgroup, wrapper, route(PYTHON)).await;
        assert_only_hoarder_is_stopped(&cluster).await;
        cgroup.remove(cluster).await;
    }
}

#[tokio::test]
#[ignore = "needs Python, and the right to create pids cgroups"]
async fn node_works_without_free_pids_within_a_cgroup() {
    let cgroup = pids_cgroup("max");
    let cluster =
        start_in(&cgroup, &[], route(PYTHON).toml("state", "true").toml("rebalance", "false")).await;
    let user = User::new(&cluster).await;
    let write = "time.sleep(0.3); open(os.environ['RINGWAY_STATE'] + '/a', 'a').write('x')";
    let pid = user.run(write).await;

    set_pids(&cgroup, "1");
    for _ in 0..3 {
        assert_eq!(user.run(write).await, pid);
    }
    let refusal = format!("{:#}", Session::open(&user.url).await.map(drop).unwrap_err());
    assert!(refusal.contains("overloaded") && refusal.contains("pids"), "{refusal}");
    user.assert_stopped(START_THREADS, "out_of_pids").await;

    set_pids(&cgroup, "max");
    user.session.wait_for_refusal(&user.url, "run", Refusal::StateLost).await;
    user.run("assert open(os.environ['RINGWAY_STATE'] + '/a').read() == 'xxxx'").await;
    cgroup.remove(cluster).await;
}
