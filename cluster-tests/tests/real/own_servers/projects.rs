//! Tests where one user's projects keep their states.

use std::fs;

use anyhow::ensure;
use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::{places, wait_for};

use super::default_file::run;
use super::user::{DEADLINE, User};

fn write_project(user: &User, name: &str, top: &str, path: &str) {
    fs::create_dir_all(user.home.join(name)).unwrap();
    let addresses = "listen = '127.0.0.1:0'\npeer = '127.0.0.1:0'\nadmin = '127.0.0.1:0'";
    let route = format!("[[route]]\npath = '{path}'\ncommand = ['ringway', 'mcp-demo']\nstate = 'shared'");
    user.write(&format!("{name}/ringway.toml"), &format!("{top}\n{addresses}\n{route}"));
}

struct Node<'a> {
    user: &'a User,
    process: Process,
}

impl<'a> Node<'a> {
    async fn start(user: &'a User, project: &str) -> Self {
        let mut command = user.command(&format!("node --config=~/{project}/ringway.toml"));
        // Otherwise each process would get a directory of its own.
        command.env("XDG_STATE_HOME", user.home.join(".local/state"));
        let logs = places::scratch("projects").unwrap();
        let started =
            Process::spawn("ringway", command, &logs, Ready::Stdout("ringway ready "), DEADLINE).await;
        Self { user, process: started.unwrap().0 }
    }

    fn address(&self, key: &str) -> String {
        let ready = self.process.stdout().join("\n");
        ready.split_whitespace().find_map(|word| word.strip_prefix(key)).unwrap().to_owned()
    }

    async fn count(&self, path: &str) -> u32 {
        let admin = self.address("admin=");
        wait_for("the node is ready", DEADLINE, async || {
            ensure!(self.user.command(&format!("ready --admin {admin}")).output().await?.status.success());
            Ok(())
        })
        .await;
        let call = format!("call {}{path} count", self.address("listen="));
        run(self.user, &call, &[], 0).await.stdout.trim().parse().unwrap()
    }

    /// Waits until a command's output is as `is_expected` says.
    async fn wait_for_output(&self, command: &str, is_expected: impl Fn(&str) -> bool) {
        let line = format!("{command} --admin {}", self.address("admin="));
        wait_for(command, DEADLINE, async || {
            let text = String::from_utf8(self.user.command(&line).output().await?.stdout)?;
            ensure!(is_expected(&text), "{text}");
            Ok(())
        })
        .await;
    }

    async fn stop(mut self) {
        assert!(self.process.terminate(DEADLINE).await.unwrap().success());
    }
}

/// Runs a project for one call, and returns its counter.
async fn count_once(user: &User, project: &str) -> u32 {
    let node = Node::start(user, project).await;
    let count = node.count("/mcp").await;
    node.stop().await;
    count
}

#[tokio::test]
async fn projects_have_separate_states() {
    let user = User::new().await;
    for project in ["notes", "tasks"] {
        write_project(&user, project, "", "/mcp");
    }
    assert_eq!(count_once(&user, "notes").await, 1);

    // The second file could be a copy of the first for a new release.
    let question = run(&user, "node --config tasks/ringway.toml", &[], 2).await.stderr;
    let (_, setting) = question.trim_end().split_once("empty states instead, set ").expect(&question);
    write_project(&user, "tasks", setting, "/mcp");

    let (tasks, notes) = (Node::start(&user, "tasks").await, Node::start(&user, "notes").await);
    assert_eq!([tasks.count("/mcp").await, notes.count("/mcp").await], [1, 2]);
    let twin = run(&user, "node --config tasks/ringway.toml", &[], 3).await;
    assert!(twin.stderr.contains("another node named"), "{}", twin.stderr);

    tasks.stop().await;
    assert_eq!(count_once(&user, "notes/../tasks").await, 2);
    notes.stop().await;
}

#[tokio::test]
async fn moved_project_does_not_start_empty() {
    let user = User::new().await;
    write_project(&user, "before", "", "/mcp");
    assert_eq!(count_once(&user, "before").await, 1);

    fs::rename(user.home.join("before"), user.home.join("after")).unwrap();
    let checked = run(&user, "check after/ringway.toml", &[], 0).await.stdout;
    assert!(checked.contains("a node would not start"), "{checked}");
    let refusal = run(&user, "node --config after/ringway.toml", &[], 2).await.stderr;
    let [_, former_dir, _, new_dir, _] = refusal.split('"').collect::<Vec<_>>()[..] else {
        panic!("{refusal}")
    };

    for (project, dir, counts) in [("after", former_dir, [2, 3]), ("unrelated", new_dir, [1, 2])] {
        write_project(&user, project, &format!("state_dir = '{dir}'"), "/mcp");
        assert_eq!(count_once(&user, project).await, counts[0]);
        // The directory now lists the file.
        write_project(&user, project, "", "/mcp");
        assert_eq!(count_once(&user, project).await, counts[1]);
    }
}

#[tokio::test]
async fn projects_in_one_directory_report_only_the_states_that_they_share() {
    let user = User::new().await;
    write_project(&user, "notes", "", "/mcp");
    assert_eq!(count_once(&user, "notes").await, 1);

    // After one start in the directory, the file keeps it without the setting.
    write_project(&user, "tasks", "state_dir = '~/.local/state/ringway'", "/tasks");
    Node::start(&user, "tasks").await.stop().await;
    write_project(&user, "tasks", "", "/tasks");
    let checked = run(&user, "check tasks/ringway.toml", &[], 0).await.stdout;
    assert!(!checked.contains("orphaned"), "{checked}");
    let tasks = Node::start(&user, "tasks").await;
    tasks.wait_for_output("state --json", |text| text.contains("/mcp") && !text.contains("is gone")).await;

    write_project(&user, "tasks", "", "/mcp");
    let sharing = "notes/ringway.toml also uses the states of /mcp";
    tasks.wait_for_output("status", |text| text.contains(sharing)).await;
    assert!(run(&user, "check tasks/ringway.toml", &[], 0).await.stdout.contains(sharing));
    tasks.stop().await;

    write_project(&user, "tasks", "state_dir = '~/own'", "/mcp");
    assert!(!run(&user, "check tasks/ringway.toml", &[], 0).await.stdout.contains("also uses"));
}

#[tokio::test]
async fn state_dir_is_in_the_home_unless_a_folder_named_tilde_has_it() {
    let user = User::new().await;
    write_project(&user, "project", "state_dir = '~/st'", "/mcp");
    assert_eq!(count_once(&user, "project").await, 1);

    // A stored `state_dir` may be in a folder of that name.
    let literal = user.home.join("project/~");
    fs::create_dir(&literal).unwrap();
    fs::rename(user.home.join("st"), literal.join("st")).unwrap();
    let node = Node::start(&user, "project").await;
    assert_eq!(node.count("/mcp").await, 2);
    node.wait_for_output("status", |text| text.contains("~ is a folder of that name")).await;
    node.stop().await;
}
