//! Runs the tutorial's commands in one shell, and compares their output with the page.

use cluster_tests::real::{Cost, places, wait_for};

use super::Page;
use super::console::{Shell, TIMEOUT};

/// The page's first commands start this many replicas.
const REPLICAS: usize = 2;

#[tokio::test]
#[ignore = "needs root, curl and Node.js"]
async fn commands_print_the_shown_output_as_root() {
    let _cpu = Cost::Core.reserve().await;
    let page = Page::read(places::workspace().join("docs/start/tutorial.md"));
    let mut shell = Shell::start().await;

    let mut steps = page.steps().into_iter();
    for mut replica in steps.by_ref().take(REPLICAS) {
        replica.command = replica.command.strip_suffix(" &").unwrap().to_owned();
        shell.start_service(&replica).await;
    }
    let demo = steps.next().unwrap();
    let demo_output = shell.start_service(&demo).await;

    for step in steps {
        if step.command == format!("kill -9 {}", first_pid(&demo.output)) {
            shell.run(&format!("kill -9 {}", first_pid(&demo_output))).await;
            // The demo restarts the node before a reader can type the next command.
            shell.run("until grep 'node a now has pid' service-3; do sleep 0.1; done").await;
            shell.run("until ringway ready; do sleep 0.1; done").await;
        } else if step.command == "kill -9 %1" {
            shell.run("kill -9 %1 && ! wait %1").await;
        } else if step.command.starts_with("cat > ringway.toml ") {
            // The reader has stopped the other replica, and pressed Ctrl-C in the demo's terminal.
            shell.run("kill %2 && kill -INT $! && wait $!").await;
            shell.run(&step.command).await;
        } else if step.command.contains("ringway node ") {
            shell.start_service(&step).await;
        } else if step.command.contains("ringway members") || step.command.contains("ringway upstreams") {
            wait_for("gossip has spread", TIMEOUT, async || step.check(&shell.run(&step.command).await))
                .await;
        } else {
            step.check(&shell.run(&step.command).await).unwrap();
        }
    }
}

fn first_pid(demo_output: &str) -> &str {
    demo_output.split_whitespace().skip_while(|word| *word != "pid").nth(1).unwrap()
}
