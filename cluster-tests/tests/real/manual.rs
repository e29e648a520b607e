//! Checks the documentation's example configurations, links, commands and flags.

mod console;
mod first_start;
mod narrow_links;
mod readme;
mod reference;
mod schema;
mod team;
mod tutorial;
mod web_hosts;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cluster_tests::real::{Authority, places, run_ringway, system};

use self::console::Step;

/// Links in the messages and the chart of the previous release, which users still follow.
const RELEASED_LINKS: &[&str] = &[
    "docs/configuration.md",
    "docs/kubernetes.md#add-volumes-to-a-running-cluster",
    "docs/kubernetes.md#edition",
    "docs/kubernetes.md#memory",
    "docs/kubernetes.md#rollbacks",
    "docs/kubernetes.md#values-that-cant-change",
    "docs/kubernetes.md#zones",
];

/// A Markdown page, split into prose and code blocks.
struct Page {
    file: PathBuf,
    prose: String,
    blocks: Vec<Block>,
}

/// A code block, or a comment `<!-- LANGUAGE: CODE -->` that only the tests read.
struct Block {
    /// The line number of the opening fence.
    line: usize,
    language: String,
    code: String,
}

impl Page {
    fn read(file: PathBuf) -> Page {
        let text = std::fs::read_to_string(&file).unwrap();
        let mut prose = String::new();
        let mut blocks = Vec::new();
        let mut lines = (1..).zip(text.lines());
        while let Some((line, text)) = lines.next() {
            let comment = text.strip_prefix("<!-- ").and_then(|text| text.strip_suffix(" -->"));
            if let Some((language, code)) = comment.and_then(|comment| comment.split_once(": ")) {
                blocks.push(Block { line, language: language.to_owned(), code: code.to_owned() });
                continue;
            }
            let Some(language) = text.trim_start().strip_prefix("```") else {
                prose.extend([text, "\n"]);
                continue;
            };
            let code = lines.by_ref().map(|(_, text)| text).take_while(|text| text.trim() != "```");
            let code = code.collect::<Vec<_>>().join("\n");
            blocks.push(Block { line, language: language.to_owned(), code });
        }
        Page { file, prose, blocks }
    }

    fn blocks(&self, language: &str) -> impl Iterator<Item = &Block> {
        self.blocks.iter().filter(move |block| block.language == language)
    }

    /// Returns the commands of all console blocks.
    fn steps(&self) -> Vec<Step> {
        self.blocks("console").flat_map(|block| self.steps_of(block)).collect()
    }

    fn steps_of(&self, block: &Block) -> Vec<Step> {
        let varying: Vec<_> = self.blocks("varies").map(|pattern| pattern.code.clone()).collect();
        console::parse_steps(&block.code, &varying)
    }

    /// Returns the anchors that GitHub generates for the page's headings.
    fn anchors(&self) -> BTreeSet<String> {
        let headings = self.prose.lines().filter(|line| line.starts_with('#'));
        let anchor = |heading: &str| {
            let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
            text.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect()
        };
        headings.map(anchor).collect()
    }
}

/// Reads all user and contributor documentation.
fn doc_pages() -> Vec<Page> {
    let root = places::workspace();
    let pages = ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"]
        .map(|page| root.join(page))
        .into_iter();
    let pages = pages.chain(files_below(&root.join("docs"))).chain(files_below(&root.join("deploy")));
    pages.filter(|file| file.extension().is_some_and(|it| it == "md")).map(Page::read).collect()
}

/// Lists a folder recursively, without hidden entries, build output and installed packages.
fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        if name.starts_with('.') || name == "target" || name == "node_modules" {
            continue;
        }
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files
}

/// Returns whether the file and the anchor exist that `link` names, relative to `page`.
fn resolves(page: &Path, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let file = if path.is_empty() { page.to_owned() } else { page.parent().unwrap().join(path) };
    file.exists() && (anchor.is_empty() || Page::read(file).anchors().contains(anchor))
}

/// Creates the files that the examples refer to.
async fn example_files() -> Authority {
    let authority = Authority::new();
    authority.renew();
    let secret = run_ringway(&["secret"]).await.unwrap().stdout;
    authority.write_pem("cluster.key", &secret);
    authority.write_pem("backup.key", &run_ringway(&["secret"]).await.unwrap().stdout);
    authority.write_pem("admin.token", "0123456789abcdef");
    authority.write_pem("server.token", "0123456789abcdef\n");
    authority.write_pem("client.secret", "0123456789abcdef\n");
    authority.write_pem("api-keys", &run_ringway(&["api-key", "x"]).await.unwrap().stdout);
    authority
}

/// The demo server stands in for the examples' servers.
#[tokio::test]
#[ignore = "starts a node for each example, and needs Linux 6.7 with Landlock"]
async fn tools_lists_each_configuration_of_the_guides() {
    let (authority, ringway) =
        (example_files().await, cluster_tests::real::binaries::ringway().await.unwrap());
    let demo = format!("command = [{ringway:?}, 'mcp-demo']");
    let plan = cluster_tests::real::Plan::nodes(1).config(format!("[[route]]\npath = '/mcp'\n{demo}"));
    let server = plan.start().await.unwrap();
    let replace_server = |line: &str| match line.split_whitespace().next() {
        Some("command") => format!("{demo}\n"),
        Some("upstream") => format!("upstream = {:?}\n", server.url("a")),
        Some("upstream_tls" | "health_check" | "weights") => String::new(),
        Some("headers_command") => "headers_command = ['echo', '{}']\n".to_owned(),
        _ => format!("{line}\n"),
    };

    let (file, mut listed, mut wrong) = (authority.dir.join("node.toml"), 0, String::new());
    for page in doc_pages().iter().filter(|page| page.file.iter().any(|name| name == "guides")) {
        for block in page.blocks("toml").filter(|block| block.code.contains("[[route]]")) {
            std::fs::write(&file, String::from_iter(block.code.lines().map(replace_server))).unwrap();
            let said = run_ringway(&["tools", "--config", file.to_str().unwrap()]).await.unwrap();
            if said.code == Some(0) {
                listed += 1;
            } else if !said.stderr.contains("has no MCP route") {
                wrong += &format!("{}:{}: {}{}\n", page.file.display(), block.line, said.stdout, said.stderr);
            }
        }
    }
    assert!(wrong.is_empty() && listed > 0, "{wrong}");
}

#[tokio::test]
async fn documented_configs_are_valid() {
    let authority = example_files().await;
    let mut count = 0;
    let mut wrong = String::new();
    for page in doc_pages() {
        for block in page.blocks("toml") {
            let file = authority.dir.join("node.toml");
            let lacks_consent = system::is_portable() && !block.code.contains("sandbox =");
            let consent = if lacks_consent { "sandbox = false\n" } else { "" };
            std::fs::write(&file, format!("{consent}{}", block.code)).unwrap();
            let said = run_ringway(&["check", file.to_str().unwrap()]).await.unwrap();
            if (said.code == Some(0)) == block.code.starts_with("# mistake.toml") {
                wrong += &format!("{}:{}: {}\n", page.file.display(), block.line, said.stderr);
            }
            count += 1;
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
    assert!(count > 0, "the manual has no example");
}

#[test]
fn relative_links_and_anchors_resolve() {
    let mut count = 0;
    let mut dead = Vec::new();
    for page in doc_pages() {
        let targets = page.prose.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for target in targets.filter(|target| !target.contains("://")) {
            if !resolves(&page.file, target) {
                dead.push(format!("{}: {target}", page.file.display()));
            }
            count += 1;
        }
    }
    assert!(dead.is_empty(), "{dead:#?}");
    assert!(count > 0, "the manual has no link");
}

#[test]
fn links_of_the_previous_release_resolve() {
    for link in RELEASED_LINKS {
        assert!(resolves(&places::workspace().join("README.md"), link), "{link}");
    }
}

#[test]
fn links_in_sources_resolve() {
    let root = places::workspace();
    let folders = [".ci", "cluster-tests", "deploy", "node", "proto"];
    let files = folders.iter().flat_map(|folder| files_below(&root.join(folder)));

    let mut count = 0;
    let mut dead = Vec::new();
    for file in files.chain([root.join("Cargo.toml")]) {
        let bytes = std::fs::read(&file).unwrap();
        let text = String::from_utf8_lossy(&bytes);
        for (start, _) in text.match_indices("docs/") {
            let mut words = text[start..].split(|c: char| !c.is_alphanumeric() && !"/.#-_".contains(c));
            let link = words.next().unwrap().trim_end_matches('.');
            if !link.contains(".md") {
                continue;
            }
            if !resolves(&root.join("README.md"), link) {
                dead.push(format!("{}: {link}", file.display()));
            }
            count += 1;
        }
    }
    assert!(dead.is_empty(), "{dead:#?}");
    assert!(count > RELEASED_LINKS.len(), "the sources have no link");
}

#[test]
fn readme_links_to_every_page() {
    let root = places::workspace();
    let readme = Page::read(root.join("README.md"));
    for page in doc_pages().iter().filter(|page| page.file.starts_with(root.join("docs"))) {
        let path = page.file.strip_prefix(&root).unwrap().display();
        assert!(readme.prose.contains(&format!("]({path})")), "{path}");
    }
}

#[tokio::test]
async fn documented_commands_and_flags_exist() {
    let mut helps = BTreeMap::<Vec<String>, String>::new();
    let mut unknown = Vec::new();
    for page in doc_pages() {
        let shown = page.blocks("sh").flat_map(|block| commands(&block.code));
        let named = page.prose.split('`').skip(1).step_by(2).flat_map(commands);
        for words in shown.chain(named) {
            let mut command = Vec::new();
            for word in words.iter().take(2) {
                let lists_word = |help: &String| help.contains(&format!("\n  {word}  "));
                if command.is_empty() || (!word.starts_with('-') && lists_word(&helps[&command])) {
                    command.push(word.clone());
                }
                if !helps.contains_key(&command) {
                    let arguments: Vec<_> = command.iter().map(String::as_str).chain(["--help"]).collect();
                    helps.insert(command.clone(), run_ringway(&arguments).await.unwrap().stdout);
                }
            }
            let help: Vec<_> = helps[&command].split(|c: char| c != '-' && !c.is_alphanumeric()).collect();
            let flags = words.iter().skip(1).filter(|word| word.starts_with("--"));
            let missing: Vec<_> = flags.filter(|flag| !help.contains(&flag.as_str())).collect();
            if help.len() < 2 || !missing.is_empty() {
                unknown.push(format!("{}: ringway {} {missing:?}", page.file.display(), words.join(" ")));
            }
        }
    }
    assert!(unknown.is_empty(), "{unknown:#?}");
    assert!(helps.len() > 1, "the manual shows no commands");
}

/// Returns the arguments of each `ringway` command in `code`, up to `--`.
fn commands(code: &str) -> Vec<Vec<String>> {
    let code = code.replace("\\\n", " ").replace("cargo demo", "ringway demo");
    let lines = code.lines().filter_map(|line| line.split(" #").next());
    let commands = lines.flat_map(|line| line.split("&&")).filter_map(|command| {
        let words = command.trim().strip_prefix("ringway ")?.split_whitespace();
        Some(words.take_while(|word| *word != "--").map(str::to_owned).collect())
    });
    commands.filter(|words: &Vec<_>| !words.is_empty()).collect()
}
