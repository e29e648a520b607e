//! The remedies for disks, states, accounts and the backup.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::chaos::state::{Client, Server};
use cluster_tests::real::{Cluster, Plan, Route, binaries, places, preload, run_ringway, wait_until};
use serde_json::json;

use super::trial::{Ended, Listed, Trial, trials};
use crate::accounts::vendor::Vendor;
use crate::accounts::{Team, oauth};
use crate::backup::recovery::{configure, fork, wait_for_snapshots};
use crate::backup::{backup_table, read_restored, start_named, wait_for_listing};

trials! {
    BackupUnreadable: missing_store_is_created,
    BackupUnreadable: node_restarts_with_the_backups_key,
    BackupFailing: store_accepts_uploads_again,
    BackupFailing: locked_out_cluster_takes_over,
    BackupDiffers: forked_state_is_restored,
    #[ignore = "needs a C compiler, and waits for a minute"]
    BackupDiffers: store_allows_deletions,
    DiskDown: detached_disk_returns,
    DiskDown: node_with_a_detached_disk_is_drained,
    #[ignore = "needs a C compiler"]
    DiskStrained: slow_disk_is_repaired,
    #[ignore = "needs user namespaces"]
    DiskStrained: full_disk_gets_space,
    #[ignore = "needs user namespaces"]
    DiskStrained: disk_without_inodes_loses_files,
    #[ignore = "waits for a minute"]
    StateUnsaved: limit_of_a_state_is_raised,
    #[ignore = "waits for a minute"]
    StateUnsaved: second_node_is_forgotten,
    StateOrphaned: renamed_route_gets_its_state_name,
    StateOrphaned: unneeded_state_is_deleted,
    StateOrphaned: other_project_starts_once,
    AccountsResealing: former_secret_stays_until_accounts_are_resealed,
    RevocationPending: vendor_recovers,
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// Makes each sync take 0.6 s while the file `$SLOW_WHILE` exists.
const SLOW_SYNC: &str = r#"
#include <stdlib.h>
#include <unistd.h>

int fsync(int file) { return access(getenv("SLOW_WHILE"), F_OK) == 0 ? usleep(600000) : 0; }
int fdatasync(int file) { return fsync(file); }"#;

/// Refuses to delete the backup's commits and bundles while the file `$KEEP_WHILE` exists.
const REFUSED_DELETIONS: &str = r#"
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int unlink(const char *path) {
    int is_object = strstr(path, "/states/") && !strchr(path, '#');
    if (!is_object || access(getenv("KEEP_WHILE"), F_OK) != 0) return unlinkat(AT_FDCWD, path, 0);
    errno = EACCES;
    return -1;
}"#;

async fn missing_store_is_created(trial: Trial) -> Ended {
    let folder = places::scratch("backup").unwrap().join("not yet mounted");
    let (config, _) = configure(&folder).await;
    let cluster = start_named(&config, &["a"]).await;
    let problem = trial.find(&cluster, "a", "does not exist: create it").await;

    problem.advises("repair the store");
    fs::create_dir(&folder).unwrap();
    problem.ends(&cluster, "a").await
}

async fn node_restarts_with_the_backups_key(trial: Trial) -> Ended {
    let folder = places::scratch("backup").unwrap();
    let (config, [ann, _]) = configure(&folder).await;
    let mut lost = start_named(&config, &["x"]).await;
    ann.write(lost.listen("x"), 1).await.unwrap();
    lost.terminate("x", TIMEOUT).await.unwrap();
    drop(lost);

    let [right, wrong] = [1, 2].map(|key| backup_table(folder.to_str().unwrap(), key));
    let mut cluster = start_named(&config.replace(&right, &wrong), &["a"]).await;
    let problem = trial.find(&cluster, "a", "made with another key").await;

    problem.advises("restart the nodes with the key that made the backup");
    cluster.terminate("a", TIMEOUT).await.unwrap();
    cluster.write_config(&config).unwrap();
    cluster.join("a").await.unwrap();
    let ended = problem.ends(&cluster, "a").await;
    assert_eq!(ann.read(cluster.listen("a")).await.unwrap(), [1]);
    ended
}

async fn store_accepts_uploads_again(trial: Trial) -> Ended {
    let folder = places::scratch("backup").unwrap();
    let (config, [ann, _]) = configure(&folder).await;
    let cluster = start_named(&config, &["a"]).await;
    ann.write(cluster.listen("a"), 1).await.unwrap();
    wait_for_snapshots(&cluster).await;
    cluster.wait_for_total("ringway_backup_compared", &[], |count| count == 1.0).await;

    // Root ignores permissions, but not a dangling link. The store stays readable.
    let state = fs::read_dir(folder.join("states")).unwrap().next().unwrap().unwrap().path();
    let away = places::scratch("away").unwrap().join("state");
    fs::rename(&state, &away).unwrap();
    std::os::unix::fs::symlink(folder.join("nowhere"), &state).unwrap();
    ann.write(cluster.listen("a"), 2).await.unwrap();
    let problem = trial.find(&cluster, "a", "changes are not backed up").await;
    let listed = cluster.run_cli("a", &["backup"]).await.assert_code(1);
    assert!(listed.stderr.contains("at a, changes are not backed up"), "{listed:?}");

    problem.advises("repair the store");
    fs::remove_file(&state).unwrap();
    fs::rename(away, state).unwrap();
    let ended = problem.ends(&cluster, "a").await;
    cluster.run_cli("a", &["backup"]).await.assert_code(0);
    ended
}

async fn locked_out_cluster_takes_over(trial: Trial) -> Ended {
    let (config, [ann, _]) = configure(&places::scratch("backup").unwrap()).await;
    let writer = start_named(&config, &["x"]).await;
    ann.write(writer.listen("x"), 1).await.unwrap();
    wait_for_listing(&writer, &["ann 1"]).await;
    let cluster = start_named(&config, &["a"]).await;
    let problem = trial.find(&cluster, "a", "another cluster writes this backup").await;

    run_confirmed(&cluster, &problem, "backup take-over").await;
    problem.ends(&cluster, "a").await
}

async fn forked_state_is_restored(trial: Trial) -> Ended {
    let (cluster, [ann, _]) = fork().await;
    // The other state catches up by itself.
    cluster.wait_for_total("ringway_backup_restored_states_total", &[], |count| count == 1.0).await;
    let problem = trial.find(&cluster, "a", "don't continue the data in the backup").await;

    let verified = cluster.run_cli("a", &problem.command("backup verify")).await;
    assert!(verified.stderr.contains(":ann"), "{verified:?}");
    run_confirmed(&cluster, &problem, "backup restore").await;
    let ended = problem.ends(&cluster, "a").await;
    assert_eq!(read_restored(&ann, cluster.listen("a")).await, [1, 2]);
    ended
}

async fn store_allows_deletions(trial: Trial) -> Ended {
    let (config, users) = configure(&places::scratch("backup").unwrap()).await;
    let marker = places::scratch_file("keep", "").unwrap();
    let library = preload::compile(REFUSED_DELETIONS).unwrap();
    let wrapper = vec!["env".into(), library, format!("KEEP_WHILE={}", marker.display())];
    let cluster = Plan::nodes(1).config(config).wrapper("a", wrapper).start().await.unwrap();
    for user in &users {
        user.write(cluster.listen("a"), 1).await.unwrap();
    }
    wait_for_listing(&cluster, &["ann 1", "bob 1"]).await;
    for state in ["/file-caller:ann", "/file-caller:bob"] {
        cluster.run_cli("a", &["state", "delete", state, "--yes"]).await.assert_code(0);
    }
    let problem = trial.find(&cluster, "a", "deleted data stays").await;
    cluster.wait_for_total("ringway_backup_unerased_states", &[], |count| count == 2.0).await;

    problem.advises("give the nodes the right to delete objects");
    fs::remove_file(marker).unwrap();
    problem.ends(&cluster, "a").await
}

async fn detached_disk_returns(trial: Trial) -> Ended {
    let (cluster, client) = start_with_state(Plan::nodes(1)).await;
    let (disk, detached) = (cluster.state_home("a"), cluster.state_home("detached"));
    fs::rename(&disk, &detached).unwrap();
    let work = async || drop(client.read(cluster.listen("a")).await);
    let problem = trial.find_while(&cluster, "a", "hangs or fails", work).await;

    problem.advises("repair the volume");
    fs::rename(detached, disk).unwrap();
    problem.ends(&cluster, "a").await
}

async fn node_with_a_detached_disk_is_drained(trial: Trial) -> Ended {
    let (mut cluster, client) = start_with_state(Plan::nodes(3)).await;
    // The copy's open file still takes writes, so the node may notice nothing until a compaction fails.
    fs::rename(cluster.state_home("c"), cluster.state_home("detached")).unwrap();
    let work = async || drop(client.write(cluster.listen("a"), 2).await);
    let problem = trial.find_while(&cluster, "a", "hangs or fails", work).await;

    problem.advises("drain the node");
    cluster.drain("c", TIMEOUT).await.unwrap();
    problem.ends(&cluster, "a").await
}

async fn slow_disk_is_repaired(trial: Trial) -> Ended {
    let marker = places::scratch("disk").unwrap().join("slow");
    let wrapper =
        vec!["env".into(), preload::compile(SLOW_SYNC).unwrap(), format!("SLOW_WHILE={}", marker.display())];
    let (cluster, client) = start_with_state(Plan::nodes(1).wrapper("a", wrapper)).await;
    fs::write(&marker, "").unwrap();
    let work = async || client.write(cluster.listen("a"), 2).await.unwrap();
    let problem = trial.find_while(&cluster, "a", "is slow", work).await;

    problem.advises("repair the volume");
    fs::remove_file(marker).unwrap();
    problem.ends(&cluster, "a").await
}

/// Starts a node whose `state_dir` is a small disk, which `script` mounts at `$0`. Also returns a path to that disk.
async fn start_on_own_disk(script: &str) -> (Cluster, PathBuf) {
    let dir = places::scratch("disk").unwrap().display().to_string();
    let script = format!(r#"{script} && exec "$@""#);
    let wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", &script, &dir].map(String::from);
    let config = format!("state_dir = {dir:?}\n{}", shared_route().await);
    let cluster = Plan::nodes(1).config(config).wrapper("a", wrapper.into()).start().await.unwrap();
    let disk = PathBuf::from(format!("/proc/{}/root{dir}", cluster.node("a").process.pid()));

    // Commands run outside the node's mount namespace.
    for file in fs::read_dir(&disk).unwrap().map(Result::unwrap) {
        if file.path().extension().is_some_and(|extension| extension == "token") {
            fs::copy(file.path(), PathBuf::from(&dir).join(file.file_name())).unwrap();
        }
    }
    (cluster, disk)
}

async fn disk_without_inodes_loses_files(trial: Trial) -> Ended {
    let (cluster, disk) = start_on_own_disk(r#"mount -t tmpfs -o nr_inodes=100 tmpfs "$0""#).await;
    cluster.wait_until_healthy("a").await.unwrap();
    let junk = disk.join("junk");
    fs::create_dir(&junk).unwrap();
    assert!((0..100).any(|number| fs::write(junk.join(number.to_string()), "").is_err()));
    let problem = trial.find(&cluster, "a", "no free inodes").await;

    problem.advises("delete files");
    fs::remove_dir_all(junk).unwrap();
    problem.ends(&cluster, "a").await
}

async fn full_disk_gets_space(trial: Trial) -> Ended {
    let script = r#"mount -t tmpfs -o size=20m tmpfs "$0" && head -c 19900K /dev/zero > "$0/large""#;
    let (cluster, disk) = start_on_own_disk(script).await;
    fs::write(disk.join("rest"), vec![0; 1 << 20]).unwrap_err();
    let problem = trial.find(&cluster, "a", "is full").await;

    problem.advises("free or add space");
    cluster.run_cli("a", &problem.command("state")).await.assert_code(0);
    fs::remove_file(disk.join("large")).unwrap();
    problem.ends(&cluster, "a").await
}

async fn limit_of_a_state_is_raised(trial: Trial) -> Ended {
    let limited = async |len| shared_route().await.number("max_state_bytes", len);
    let cluster = Plan::nodes(1).routes(&[limited(1).await]).start().await.unwrap();
    let client = open(&cluster, "/notes").await;
    client.write(cluster.listen("a"), 1).await.unwrap_err();
    let problem = trial.find(&cluster, "a", "max_state_bytes").await;

    problem.advises("raise the limit");
    cluster.write_config(&limited(1 << 20).await.to_string()).unwrap();
    let ended = problem.ends(&cluster, "a").await;
    open(&cluster, "/notes").await.write(cluster.listen("a"), 2).await.unwrap();
    ended
}

async fn second_node_is_forgotten(trial: Trial) -> Ended {
    let route = shared_route().await.text("max_state_lag", "1s");
    let mut cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    let client = open(&cluster, "/notes").await;
    client.write(cluster.listen("a"), 1).await.unwrap();
    // Whichever node runs the server must survive.
    let listed = cluster.admin_json("a", "/v1/state").await.unwrap();
    let (owner, other) = if listed["states"][0]["owner"] == "a" { ("a", "b") } else { ("b", "a") };
    cluster.kill_and_detect(other).await.unwrap();
    // The call may succeed within the lag, or be refused after it has run.
    drop(client.write(cluster.listen(owner), 2).await);
    let problem = trial.find(&cluster, owner, "can't be saved").await;

    cluster.run_cli(owner, &[problem.command("forget"), vec!["--yes"]].concat()).await.assert_code(0);
    problem.ends(&cluster, owner).await
}

async fn renamed_route_gets_its_state_name(trial: Trial) -> Ended {
    let (cluster, problem) = rename_route(trial).await;
    let renamed = shared_route().await.at("/tasks");
    cluster.reload(&format!("{renamed}{}\n", problem.quoted("state_name"))).await.unwrap();
    let ended = problem.ends(&cluster, "a").await;
    assert_eq!(open(&cluster, "/tasks").await.read(cluster.listen("a")).await.unwrap(), [1]);
    ended
}

async fn unneeded_state_is_deleted(trial: Trial) -> Ended {
    let (cluster, problem) = rename_route(trial).await;
    run_confirmed(&cluster, &problem, "state delete").await;
    problem.ends(&cluster, "a").await
}

async fn other_project_starts_once(trial: Trial) -> Ended {
    let state_dir = places::scratch("common").unwrap();
    let write_project = |route: Route| {
        places::scratch_file("ringway.toml", format!("state_dir = {state_dir:?}\n{route}")).unwrap()
    };
    let notes = write_project(shared_route().await);
    let tasks = write_project(shared_route().await.at("/tasks"));
    let moved_notes = notes.with_file_name("moved.toml");
    let mut cluster = Plan::nodes(0).start().await.unwrap();
    let switch_to = async |cluster: &mut Cluster, file: &PathBuf| {
        if !cluster.names().is_empty() {
            cluster.terminate("a", TIMEOUT).await.unwrap();
        }
        cluster.add("a", &["--config", file.to_str().unwrap()]).await.unwrap();
        cluster.settled().await.unwrap();
    };
    switch_to(&mut cluster, &notes).await;
    open(&cluster, "/notes").await.write(cluster.listen("a"), 1).await.unwrap();

    // The node has never run the file at its new place, and so can't know whose the state is.
    fs::rename(notes, &moved_notes).unwrap();
    switch_to(&mut cluster, &tasks).await;
    let problem = trial.find(&cluster, "a", "the route /notes is gone").await;
    assert!(!problem.0.remedy.contains("delete"), "{}", problem.0.remedy);

    problem.advises("start that project once");
    switch_to(&mut cluster, &moved_notes).await;
    assert_eq!(open(&cluster, "/notes").await.read(cluster.listen("a")).await.unwrap(), [1]);
    switch_to(&mut cluster, &tasks).await;
    problem.ends(&cluster, "a").await
}

async fn former_secret_stays_until_accounts_are_resealed(trial: Trial) -> Ended {
    let vendor = Vendor::start(oauth::HOUR).await;
    let (team, mut users) = Team::start::<2>(1, "", &[oauth::route(&vendor, "/mcp")]).await;
    let (cluster, url) = (&team.cluster, team.cluster.url("a"));
    for user in &mut users {
        user.log_in(&url, "/mcp", &vendor).await.unwrap();
    }
    let file = cluster.secret_flag()[1];
    let former = fs::read_to_string(file).unwrap();
    let new = run_ringway(&["secret"]).await.unwrap().stdout;

    // An account is locked, and so can't be sealed again, while its revocation waits for the vendor.
    let pause = vendor.pause.write().await;
    let operator = async {
        wait_until("the vendor is asked", TIMEOUT, async || vendor.books().grants[0].is_revoked).await;
        fs::write(file, format!("{new}{former}")).unwrap();
        let problem = trial.find(cluster, "a", "under a former cluster secret").await;
        drop(pause);
        problem
    };
    let revoking = cluster.run_cli("a", &["accounts", "--caller", "user0", "--revoke", "--yes"]);
    let (_, problem) = tokio::join!(revoking, operator);

    problem.advises("keep the former secret in secret_file until this has ended");
    let ended = problem.ends(cluster, "a").await;
    fs::write(file, new).unwrap();
    let Team { mut cluster, .. } = team;
    cluster.terminate("a", TIMEOUT).await.unwrap();
    cluster.join("a").await.unwrap();
    let url = cluster.url("a");
    assert_eq!(users[1].open(&url).await.call(&url, 2, "whoami", json!({})).await.unwrap(), "user1");
    ended
}

async fn vendor_recovers(trial: Trial) -> Ended {
    let vendor = Vendor::start(oauth::HOUR).await;
    let (team, [mut user]) = Team::start(1, "", &[oauth::route(&vendor, "/mcp")]).await;
    let cluster = &team.cluster;
    user.log_in(&cluster.url("a"), "/mcp", &vendor).await.unwrap();
    vendor.books().outage = Some(503);
    cluster.run_cli("a", &["accounts", "--caller", "user0", "--revoke", "--yes"]).await.assert_code(1);
    let problem = trial.find(cluster, "a", "503").await;

    assert!(cluster.run_cli("a", &problem.command("accounts")).await.stdout.contains("user0"));
    problem.advises("wait until the vendor works");
    vendor.books().outage = None;
    let ended = problem.ends(cluster, "a").await;
    assert!(vendor.books().grants[0].is_revoked);
    ended
}

/// Runs the remedy's command `ringway SUBCOMMAND ...` at the node `a`, and confirms it.
async fn run_confirmed(cluster: &Cluster, problem: &Listed, subcommand: &str) {
    cluster.run_cli("a", &[problem.command(subcommand), vec!["--yes"]].concat()).await.assert_code(0);
}

/// Returns the route `/notes`, whose callers share one state.
async fn shared_route() -> Route {
    let fixture = binaries::fixture_mcp().await.unwrap().display().to_string();
    let command = [&fixture, "--notes", "folder", "{state}"].map(String::from);
    Route::command(&command).at("/notes").text("state", "shared")
}

async fn open(cluster: &Cluster, path: &str) -> Client {
    Client::new(Server::File, None).at(path).open(cluster.listen("a")).await.unwrap()
}

/// Starts the nodes with [`shared_route`], and writes the number 1.
async fn start_with_state(plan: Plan) -> (Cluster, Client) {
    let cluster = plan.routes(&[shared_route().await]).start().await.unwrap();
    let client = open(&cluster, "/notes").await;
    client.write(cluster.listen("a"), 1).await.unwrap();
    (cluster, client)
}

/// Renames `/notes` to `/tasks` at two nodes, after a write.
async fn rename_route(trial: Trial) -> (Cluster, Listed) {
    let (cluster, client) = start_with_state(Plan::nodes(2)).await;
    client.close(cluster.listen("a")).await.unwrap();
    cluster
        .write_config(&shared_route().await.at("/tasks").text("state_name", "/tasks").to_string())
        .unwrap();
    let problem = trial.find(&cluster, "a", "the route /notes is gone").await;
    (cluster, problem)
}
