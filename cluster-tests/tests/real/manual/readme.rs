//! Runs the README's commands, and compares their output with the page.

use cluster_tests::real::{Cost, places, wait_for};

use super::console::{Shell, Step, TIMEOUT};
use super::{Page, commands};

#[tokio::test]
#[ignore = "needs root"]
async fn commands_print_the_shown_output_as_root() {
    let _cpu = Cost::Core.reserve().await;
    let page = Page::read(places::workspace().join("README.md"));
    let mut shell = Shell::without_servers().await;

    // The block's other command is `cargo test`.
    let demo = commands(&page.blocks("sh").next().unwrap().code).remove(0).join(" ");
    let output = "...\nCtrl-C ends the demo.\n...".to_owned();
    shell.start_service(&Step { command: format!("ringway {demo}"), output, ..Step::default() }).await;
    shell.run("kill -INT $! && wait $!").await;

    let steps = page.steps();
    assert!(steps.iter().any(|step| step.command.ends_with("ringway ring")));
    for step in steps {
        if let Some(command) = step.command.strip_prefix("on each-host ") {
            for number in 1..=3 {
                shell.run(&format!("on host{number} env {command} &>host{number}.log &")).await;
            }
            shell
                .run("for host in host{1,2,3}; do until on $host ringway ready; do sleep 0.1; done; done")
                .await;
        } else if step.command.ends_with("ringway ring") {
            wait_for("gossip has spread", TIMEOUT, async || step.check(&shell.run(&step.command).await))
                .await;
        } else {
            step.check(&shell.run(&step.command).await).unwrap();
        }
    }
}
