//! Runs a page's console blocks in a shell with three hosts, and compares the output with the page.
//!
//! The shell has its own network, so the commands keep the page's addresses and ports.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::ensure;
use cluster_tests::real::{binaries, places, prepared, process, wait_for};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

/// Only catches hangs. The slowest command, the chaos test, takes half a minute.
pub(super) const TIMEOUT: Duration = Duration::from_secs(240);

/// A command and the output that the page shows for it.
#[derive(Default)]
pub(super) struct Step {
    pub(super) command: String,
    pub(super) output: String,
    /// Patterns of lines that differ between runs. If a shown line matches a pattern, the real line only has to match the
    /// same pattern. `*` is any word, `|` separates alternatives, and a final `...` is the rest of the line.
    pub(super) varying: Vec<String>,
}

impl Step {
    /// Compares the output, ignoring the amount of white space. A shown line `...` stands for any number of lines.
    pub(super) fn check(&self, actual: &str) -> anyhow::Result<()> {
        let Step { command, output, .. } = self;
        let [shown_lines, actual_lines] = [output, actual]
            .map(|text| text.lines().filter(|line| !line.trim().is_empty()).collect::<Vec<_>>());
        ensure!(
            self.lines_match(&shown_lines, &actual_lines),
            "$ {command}\n{actual}\nbut the page shows:\n{output}"
        );
        Ok(())
    }

    fn lines_match(&self, shown: &[&str], actual: &[&str]) -> bool {
        match (shown, actual) {
            (["...", rest @ ..], _) => {
                (0..=actual.len()).any(|skipped| self.lines_match(rest, &actual[skipped..]))
            }
            ([line, shown @ ..], [actual_line, actual @ ..]) => {
                let pattern = self.varying.iter().find(|pattern| words_match(pattern, line));
                words_match(pattern.map_or(*line, String::as_str), actual_line)
                    && self.lines_match(shown, actual)
            }
            _ => shown.is_empty() && actual.is_empty(),
        }
    }
}

/// Splits a console block at its prompts, `$` and `HOST$`.
pub(super) fn parse_steps(block: &str, varying: &[String]) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut lines = block.lines();
    while let Some(line) = lines.next() {
        let Some((host, command)) = line.split_once("$ ").filter(|(host, _)| !host.contains(' ')) else {
            steps.last_mut().unwrap().output.extend([line, "\n"]);
            continue;
        };

        let mut command = if host.is_empty() { command.to_owned() } else { format!("on {host} {command}") };
        while command.ends_with('\\') || (line.ends_with("<<'END'") && !command.ends_with("\nEND")) {
            command.extend(["\n", lines.next().unwrap()]);
        }
        steps.push(Step { command, output: String::new(), varying: varying.to_vec() });
    }
    steps
}

fn words_match(pattern: &str, line: &str) -> bool {
    let mut words = line.split_whitespace();
    for expected in pattern.split_whitespace() {
        if expected == "..." {
            return true;
        }
        let Some(word) = words.next() else { return false };
        if expected != "*" && !expected.split('|').any(|alternative| alternative == word) {
            return false;
        }
    }
    words.next().is_none()
}

/// A bash process in new namespaces. Dropping it ends every process that it has started.
pub(super) struct Shell {
    process: Child,
    exit_codes: Lines<BufReader<ChildStdout>>,
    pub(super) dir: PathBuf,
    services: usize,
}

impl Shell {
    /// Starts a shell whose `npx` runs the prepared servers.
    pub(super) async fn start() -> Shell {
        let servers = prepared::npm("typescript").unwrap().bin("");
        let mut shell = Shell::without_servers().await;
        // A sandboxed server gets `PATH`, and may read the packages of the programs there.
        shell.run(&format!("PATH=$PATH:'{}'", servers.display())).await;
        shell
    }

    pub(super) async fn without_servers() -> Shell {
        let dir = places::scratch("console").unwrap();
        let mut command = Command::new("unshare");
        command.args(["--net", "--uts", "--pid", "--kill-child", "--mount-proc", "bash"]);
        command.current_dir(&dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        command.env("PROGRAM", binaries::ringway().await.unwrap());
        process::isolate_env(&mut command);
        process::die_with_parent(&mut command);

        let mut process = command.spawn().unwrap();
        let exit_codes = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut shell = Shell { process, exit_codes, dir, services: 0 };
        shell.run(&format!("set -e\n{}\nset +e", include_str!("hosts.sh"))).await;
        shell
    }

    /// Runs a command that must succeed, and returns its stdout and stderr.
    pub(super) async fn run(&mut self, command: &str) -> String {
        let file = self.dir.join("output");
        let input = format!("{{ {command}\n}} </dev/null >{file:?} 2>&1; echo $?\n");
        self.process.stdin.as_mut().unwrap().write_all(input.as_bytes()).await.unwrap();
        let exit_code = tokio::time::timeout(TIMEOUT, self.exit_codes.next_line()).await;

        let output = std::fs::read_to_string(file).unwrap();
        assert!(
            matches!(&exit_code, Ok(Ok(Some(code))) if code == "0"),
            "$ {command}\n{output}\n{exit_code:?}"
        );
        output
    }

    /// Starts a command that keeps running, and returns its stdout once that matches the page.
    pub(super) async fn start_service(&mut self, step: &Step) -> String {
        self.services += 1;
        let file = self.dir.join(format!("service-{}", self.services));
        self.run(&format!("{} >{file:?} 2>{file:?}.log &", step.command)).await;

        wait_for("the command has started", TIMEOUT, async || {
            let output = std::fs::read_to_string(&file)?;
            step.check(&output)?;
            Ok(output)
        })
        .await
    }
}

#[test]
fn output_comparison_allows_only_marked_differences() {
    let varying = ["owner b|c", "kill a|b|c * s 0"].map(String::from);
    let matches = |shown: &str, actual: &str| {
        let step = Step { output: shown.to_owned(), varying: varying.to_vec(), ..Step::default() };
        step.check(actual).is_ok()
    };
    assert!(matches("...\nowner  c\n...", "first\r\n\nowner b"));
    assert!(!matches("...\nowner c\n...", "first\nowner a"));
    assert!(!matches("ringway-node: a", "ringway-node: b"));
    assert!(matches("kill c 0.5 s 0", "kill a 0.7 s 0"));
    assert!(!matches("kill c 0.5 s 0", "kill c 0.5 s 1"));
    assert!(!matches("home a", "home a b"));
    assert!(!matches("home a", ""));
    assert!(!matches("", "error"));
}

#[test]
fn only_a_prompt_begins_a_command() {
    let steps = parse_steps("$ first\ncosts 5 $ a day\nhost1$ second", &[]);
    let steps: Vec<_> = steps.iter().map(|step| (step.command.as_str(), step.output.as_str())).collect();
    assert_eq!(steps, [("first", "costs 5 $ a day\n"), ("on host1 second", "")]);
}
