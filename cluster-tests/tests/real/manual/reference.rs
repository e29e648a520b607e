//! Runs the examples of each reference page in one shell, from the top of the page. docs/internals/testing.md has the
//! conventions that the pages follow.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cluster_tests::real::{Cost, places};

use super::console::{Shell, Step, TIMEOUT};
use super::{Page, doc_pages};

/// Commands that only report on a cluster. A reader types more slowly than a cluster settles, so the test repeats them.
const REPORTS: &[&str] =
    &["status", "members", "ring", "locate", "sessions", "upstreams", "ready", "failures", "stderr"];

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Pages that are lists, and have no subject to show.
const LISTS: [&str; 2] = ["glossary", "limits"];

macro_rules! pages {
    ($($page:ident),* $(,)?) => {
        const PAGES_WITH_COMMANDS: &[&str] = &[$(stringify!($page)),*];
        $(mod $page {
            #[tokio::test]
            #[ignore = "needs root, Landlock, curl and Node.js"]
            async fn commands_print_the_shown_output_as_root() {
                super::run_examples(stringify!($page)).await;
            }
        })*
    };
}

pages! {
    accounts, azure, backup, backup_stores, capacity, chaos, clients, commands, configuration, deployment, dns, drains,
    failover, import, login, merging, operations, packages, plain_http, sandbox, security, servers,
    session_state, state, state_history, stdio, upgrades,
}

/// Returns the reference's pages, with their names as identifiers.
fn reference() -> impl Iterator<Item = (String, Page)> {
    let docs = places::workspace().join("docs");
    let pages = doc_pages().into_iter().filter(move |page| page.file.parent() == Some(&docs));
    pages.map(|page| (page.file.file_stem().unwrap().to_string_lossy().replace('-', "_"), page))
}

#[test]
fn pages_begin_with_an_example() {
    for (name, page) in reference().filter(|(name, _)| !LISTS.contains(&name.as_str())) {
        let text = std::fs::read_to_string(&page.file).unwrap();
        let introduction = text.split("\n## ").next().unwrap();
        assert!(introduction.contains("\n```"), "{name} has no example before its first section");
    }
}

#[test]
fn pages_with_commands_have_a_test() {
    let with_commands = reference().filter(|(_, page)| !page.steps().is_empty());
    let names: BTreeSet<_> = with_commands.map(|(name, _)| name).collect();
    assert_eq!(names, PAGES_WITH_COMMANDS.iter().map(ToString::to_string).collect());
}

async fn run_examples(name: &str) {
    let _cpu = Cost::HalfCore.reserve().await;
    let (_, page) = reference().find(|(page, _)| page == name).unwrap();
    let mut shell = Shell::start().await;
    println!("the shell is in {}", shell.dir.display());
    shell.run(&format!("WORKSPACE={:?} TARGET={:?}", places::workspace(), places::target())).await;
    shell.run(&format!("set -e\n{}\nset +e", include_str!("laptop.sh"))).await;

    let mut wrong = String::new();
    for block in &page.blocks {
        match (block.language.as_str(), file_name(&block.code)) {
            ("setup", _) => drop(shell.run(&block.code).await),
            ("console", _) => {
                for step in page.steps_of(block) {
                    if let Err(error) = run_step(&mut shell, step).await {
                        println!("line {}: {error:#}", block.line);
                        wrong += &format!("{}:{}\n", page.file.display(), block.line);
                    }
                }
            }
            (_, Some(file)) => drop(shell.run(&format!("cat >{file} <<'END'\n{}\nEND", block.code)).await),
            (_, None) => {}
        }
    }
    assert!(wrong.is_empty(), "these blocks show other output:\n{wrong}");
}

/// Returns the file that a block names in its first line, such as `# ringway.toml`.
fn file_name(code: &str) -> Option<&str> {
    let comment = code.lines().next()?.strip_prefix("# ")?;
    (comment.contains('.') && !comment.contains(' ')).then_some(comment)
}

async fn run_step(shell: &mut Shell, mut step: Step) -> anyhow::Result<()> {
    if let Some(command) = step.command.strip_suffix(" &") {
        step.command = command.to_owned();
        if step.output.is_empty() {
            step.output = if subcommand(&step.command) == Some("node") { "ringway ready ..." } else { "..." }
                .to_owned();
        }
        shell.start_service(&step).await;
        return Ok(());
    }

    // A page may show a failure. Where the page shows no text, only the exit code tells that the command has worked.
    let shows_text = step.output.lines().any(|line| line != "...");
    let command = if shows_text { format!("{{ {}\n}} || true", step.command) } else { step.command.clone() };
    if subcommand(&step.command).is_some_and(|subcommand| REPORTS.contains(&subcommand)) {
        // A timeout would interrupt the shell in the middle of a command.
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let checked = step.check(&shell.run(&command).await);
            if checked.is_ok() || Instant::now() > deadline {
                return checked;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    } else {
        step.check(&shell.run(&command).await)
    }
}

fn subcommand(command: &str) -> Option<&str> {
    command.split_whitespace().skip_while(|word| *word != "ringway").nth(1)
}
