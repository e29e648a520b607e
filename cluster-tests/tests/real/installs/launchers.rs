//! A route runs the code that its command line means.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::{binaries, places, process};

use super::registry::PACKAGE;
use super::{Operator, TIMEOUT, config, version};

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn own_copy_runs_instead_of_the_registrys_namesake() {
    for (scope, spec) in [("--global", PACKAGE), ("--save", "team-shell@>=1")] {
        let (mut operator, project) = (Operator::new().await, places::scratch("project").unwrap());
        let prefix = format!("prefix={}/global\n", operator.home.display());
        fs::write(operator.home.join(".npmrc"), operator.registry.npmrc() + &prefix).unwrap();
        fs::write(project.join("package.json"), "{}").unwrap();
        let mut npm = process::wrapped_command(&operator.wrapper(), "npm".as_ref());
        let installed = npm.args(["install", "--no-audit", scope, PACKAGE]).current_dir(&project).output();
        assert!(installed.await.unwrap().status.success());
        operator.registry.publish("2.0.0", "", "");

        let text = config(&["npx", "-y", spec]) + &format!("cwd = {project:?}");
        let cluster = operator.plan(1, &text).start().await.unwrap();
        assert_eq!(version(&cluster).await, "1.0.0", "{scope}");
        let output = operator.run(&["update"], &cluster.dir().join("ringway.toml"), 0).await;
        assert!(output.contains("is unchanged"), "{output}");
    }
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn registry_error_does_not_install_the_namesake() {
    let mut operator = Operator::new().await;
    let prefix = format!("prefix={}/global\n", operator.home.display());
    fs::write(operator.home.join(".npmrc"), operator.registry.npmrc() + &prefix).unwrap();
    let mut npm = process::wrapped_command(&operator.wrapper(), "npm".as_ref());
    assert!(
        npm.args(["install", "--no-audit", "--global", PACKAGE]).output().await.unwrap().status.success()
    );
    operator.registry.publish("2.0.0", "", "");

    let file = places::scratch_file("node.toml", config(&["npx", "-y", "team-shell@>=1"])).unwrap();
    operator.registry.fail_next_request();
    operator.run(&["install"], &file, 1).await;
    let output = operator.run(&["install"], &file, 0).await;
    assert!(output.contains("own copy"), "{output}");
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn bare_name_is_refused_if_npm_cant_look_for_the_project() {
    let (operator, dir) = (Operator::new().await, places::scratch("old-npm").unwrap());
    for name in ["npm", "npx"] {
        fs::write(dir.join(name), "#!/bin/sh\n[ $1 = --version ] && echo 8.19.4 || exec npm \"$@\"").unwrap();
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let old_npx = dir.join("npx").display().to_string();
    let file = |spec| places::scratch_file("node.toml", config(&[&old_npx, "-y", spec])).unwrap();
    let output = operator.run(&["install"], &file(PACKAGE), 1).await;
    assert!(output.contains("older than version 9"), "{output}");
    operator.run(&["install"], &file("team-shell@1.0.0"), 0).await;
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn test_commands_reuse_installations() {
    let ringway = binaries::ringway().await.unwrap();
    for first in [&["install"][..], &["tools", "--config"]] {
        let mut operator = Operator::new().await;
        operator.registry.publish("2.0.0", &format!("exec {ringway:?} mcp-demo"), "");
        let text = format!("state_dir = 'state'\n{}readable = [{ringway:?}]", config(&["npx", PACKAGE]));
        let file = places::scratch_file("node.toml", text).unwrap();
        operator.run(first, &file, 0).await;
        operator.registry.clear();
        assert!(operator.run(&["tools", "--config"], &file, 0).await.contains("count"));
    }
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn tools_command_waits_for_a_long_installation() {
    let ringway = binaries::ringway().await.unwrap();
    let dir = places::scratch("install").unwrap();
    let gate = dir.join("gate");
    let mut operator = Operator::new().await;
    let install_script = format!("until [ -e {gate:?} ]; do sleep 0.1; done");
    operator.registry.publish("2.0.0", &format!("exec {ringway:?} mcp-demo"), &install_script);

    let text = format!("{}readable = [{ringway:?}]", config(&["npx", PACKAGE]));
    let file = places::scratch_file("node.toml", text).unwrap();
    let command = operator.command(&["tools", "--config"], &file).await;
    let waiting = Ready::Stderr("waiting for the installation");
    let (mut tools, _) = Process::spawn("tools", command, &dir, waiting, TIMEOUT).await.unwrap();
    fs::write(&gate, "").unwrap();
    assert!(tools.wait(TIMEOUT).await.unwrap().success(), "{}", tools.log());
}
