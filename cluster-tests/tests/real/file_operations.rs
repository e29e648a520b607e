//! Compares the results of `file_operations.c` inside and outside the sandbox.

use std::fs;
use std::path::PathBuf;

use cluster_tests::real::{Cluster, Cost, Plan, places, preload};

use crate::old_landlock::imitation;
use crate::sandbox::{SHELL, Shell};

/// Serves a shell at `/inside` and at `/outside`. Each has its own directory in the node's home, and another elsewhere.
struct Comparison {
    cluster: Cluster,
    program: PathBuf,
}

impl Comparison {
    /// `names` are the entries of those directories that the routes list. Only those that begin with `old` exist.
    async fn start(names: &[&str], mut wrapper: Vec<String>) -> Self {
        let [home, elsewhere] = ["home", "elsewhere"].map(|name| places::scratch(name).unwrap());
        let program = preload::compile_program(include_str!("file_operations.c")).unwrap();
        let mut config = String::new();
        for (route, is_sandboxed) in [("inside", true), ("outside", false)] {
            let dirs = [&home, &elsewhere].map(|dir| dir.join(route));
            for dir in &dirs {
                fs::create_dir_all(dir.join("old")).unwrap();
                fs::write(dir.join("old.csv"), "").unwrap();
                fs::write(dir.join("old.db"), "").unwrap();
                // A sandbox creates the named directories, which a program would do itself.
                if !is_sandboxed {
                    fs::create_dir_all(dir.join("new/dir")).unwrap();
                }
            }
            let paths = dirs.iter().flat_map(|dir| names.iter().map(|name| dir.join(name)));
            let paths = Vec::from_iter(paths.map(|path| format!("'{}'", path.display()))).join(", ");
            config += &format!(
                "[[route]]\npath = '/{route}'\nsandbox = {is_sandboxed}\nstate = true\n\
                 command = ['bash', '-c', '''{SHELL}''', 'shell', {paths}]\n"
            );
            if is_sandboxed {
                config += &format!("writable = [{paths}]\nreadable = [{program:?}]\n");
            }
        }
        wrapper.extend(["env".into(), format!("HOME={}", home.display())]);
        let cluster = Plan::nodes(1).config(config).wrapper("a", wrapper).start().await.unwrap();
        Self { cluster, program }
    }

    /// Returns the results, which must be equal.
    async fn run(&self, arguments: &str) -> String {
        let mut results = Vec::new();
        for route in ["/inside", "/outside"] {
            let shell = Shell::open(&self.cluster, route).await;
            assert_eq!(shell.succeeds("mktemp -p $(dirname $1)").await, route == "/outside");
            results.push(shell.run(&format!("{} {arguments}", self.program.display())).await);
        }
        assert_eq!(results[0], results[1]);
        assert!(!results[0].contains(&format!("=-{} ", libc::EACCES)), "{}", results[0]);
        results.remove(0)
    }
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn sandbox_changes_no_result_under_signals() {
    let _cpu = Cost::Core.reserve().await;
    let comparison = Comparison::start(&["old", "new/dir", "old.csv", "new.log"], Vec::new()).await;
    let own = "dir $HOME dir $RINGWAY_STATE dir $TMPDIR";
    let named = "dir $1 dir $2 file $3 file $4 dir $5 dir $6 file $7 file $8";
    let results = comparison.run(&format!("interrupting {own} {named}")).await;
    assert_eq!(results.split(' ').filter(|result| result.contains('=')).count(), 30, "{results}");
}

/// Before Linux 5.19, a signal also interrupts a call that the broker is performing, and the kernel repeats the call.
#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn brokered_operations_run_once_under_signals() {
    let _cpu = Cost::Core.reserve().await;
    for wrapper in [Vec::new(), imitation(4, &["OLD_SECCOMP=1"])] {
        let comparison = Comparison::start(&["old.db", "new.db"], wrapper).await;
        let databases = "database $1 database $2 database $3 database $4";
        let results = comparison.run(&format!("restarting {databases} memory ringway-test-$$")).await;
        assert_eq!(results.split(' ').filter(|result| result.contains('=')).count(), 27, "{results}");
    }
}
