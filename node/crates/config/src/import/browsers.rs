//! Gives each caller of a browser server its own profile, screenshots and downloads.

use super::command::Command;
use super::known_servers::{arguments_start, replacement_warning, runs_package};
use std::collections::BTreeSet;

const PACKAGES: [&str; 4] = ["playwright-mcp", "server-playwright", DEVTOOLS, PUPPETEER];
const DEVTOOLS: &str = "chrome-devtools-mcp";
const PUPPETEER: &str = "server-puppeteer";
const PUPPETEER_OPTIONS: &str = "PUPPETEER_LAUNCH_OPTIONS";

/// Options that the state folder replaces, in the form of [`option_name`].
const FOLDER_OPTIONS: [&str; 2] = ["userdatadir", "outputdir"];
/// Options that connect all callers to one running browser, or give them one user's logins.
const SHARING_OPTIONS: [&str; 8] =
    ["storagestate", "cdpendpoint", "extension", "browserurl", "wsendpoint", "autoconnect", "u", "w"];

const PROFILE_STATE: &str = "state = \"caller\"\nstate_without_auth = \"session\"\n";
const ISOLATED_STATE: &str = "state = true  # keeps each session's screenshots and downloads private\n";
/// Chromium writes a cookie after up to 30 s, and Playwright's server kills the browser when the server is stopped.
const PLAYWRIGHT_SAVE_TOOLS: &str = r#"# Saves cookies and local storage after each call. The profile alone lacks the newest logins.
save_state = { tool = "browser_storage_state", arguments = { filename = "{state}/browser.json" } }
load_state = { tool = "browser_set_storage_state", arguments = { filename = "{state}/browser.json" } }
"#;

pub(super) fn is_browser(command: &Command) -> bool {
    command.words.iter().any(|word| word.contains("@playwright/mcp"))
        || PACKAGES.iter().any(|package| runs_package(command, package))
}

/// Moves the browser's files into a state folder, and returns the route's state settings.
pub(super) fn give_state(command: &mut Command, warnings: &mut BTreeSet<String>) -> Option<String> {
    let in_script = command.script_words().filter(|word| word.starts_with("--") || word.contains('='));
    let in_script = first_named(in_script, &[&SHARING_OPTIONS[..], &FOLDER_OPTIONS].concat());
    if let Some(option) = find_option(command, &SHARING_OPTIONS).or(in_script) {
        warnings.insert(format!(
            "{option} gives all callers the same browser logins: remove it, and import the file again"
        ));
        return None;
    }
    while let Some(option) = find_option(command, &FOLDER_OPTIONS) {
        remove_option(command, &option);
        warnings.insert(replacement_warning(&option));
    }
    // Unlike Playwright, this server fails on a host without a display.
    let is_devtools = arguments_start(command, DEVTOOLS).is_some();
    if is_devtools && find_option(command, &["headless", "noheadless", "display"]).is_none() {
        command.words.push("--headless".to_owned());
    }
    let has_config = find_option(command, &["config"]).is_some();
    if has_config {
        warnings
            .insert("all callers share any profile, browser or folder that its --config names".to_owned());
    }
    if find_option(command, &["isolated"]).is_some()
        && !command.words.iter().any(|word| word == "--isolated=false")
    {
        return Some(ISOLATED_STATE.to_owned());
    }

    let mut settings = PROFILE_STATE.to_owned();
    if runs_package(command, PUPPETEER) {
        move_puppeteer_profile(command, warnings);
    } else if !has_config && command.words.iter().any(|word| word.contains("playwright")) {
        // Playwright names its default profile after the working directory, which changes with `state_dir`.
        command.set_variable("PLAYWRIGHT_MCP_USER_DATA_DIR", "{state}/.home/playwright");
        // An older version may lack the tools, and the tools write only below the working directory.
        let is_latest =
            command.words.iter().any(|word| word.trim_end_matches("@latest") == "@playwright/mcp");
        let is_downloaded = ["npx", "bunx"].contains(&command.program_name());
        if is_latest && is_downloaded && command.cwd.is_none() && find_option(command, &["caps"]).is_none() {
            command.set_variable("PLAYWRIGHT_MCP_CAPS", "storage");
            settings += PLAYWRIGHT_SAVE_TOOLS;
        }
    }
    Some(settings)
}

fn move_puppeteer_profile(command: &mut Command, warnings: &mut BTreeSet<String>) {
    let text = command.env.get(PUPPETEER_OPTIONS).map_or("{}", String::as_str);
    let Ok(mut options) = serde_json::from_str::<serde_json::Map<_, _>>(text) else {
        warnings.insert(format!("all callers share any profile that {PUPPETEER_OPTIONS} names"));
        return;
    };
    if options.insert("userDataDir".to_owned(), "{state}/.home/puppeteer".into()).is_some() {
        warnings.insert(replacement_warning("userDataDir"));
    }
    if !command.env.contains_key("DISPLAY") {
        options.entry("headless").or_insert(true.into());
    }
    command.set_variable(PUPPETEER_OPTIONS, &serde_json::Value::from(options).to_string());
}

/// Returns the first flag or variable with one of these names, as it is written.
fn find_option(command: &Command, names: &[&str]) -> Option<String> {
    let flags = command.words[1..].iter().filter(|word| word.starts_with('-'));
    first_named(flags.chain(command.env.keys()).map(String::as_str), names)
}

fn first_named<'a>(words: impl Iterator<Item = &'a str>, names: &[&str]) -> Option<String> {
    let mut options = words.filter_map(|word| word.split('=').next());
    options.find(|option| names.contains(&option_name(option).as_str())).map(str::to_owned)
}

/// Removes a variable, or a flag and its value.
fn remove_option(command: &mut Command, option: &str) {
    command.env.remove(option);
    let words = &mut command.words;
    if let Some(index) = (1..words.len()).find(|&index| words[index].split('=').next() == Some(option)) {
        let has_value = words.remove(index).contains('=');
        if !has_value && index < words.len() {
            words.remove(index);
        }
    }
}

/// Gives `--user-data-dir`, `--userDataDir` and `PLAYWRIGHT_MCP_USER_DATA_DIR` one name.
fn option_name(option: &str) -> String {
    option.trim_start_matches("PLAYWRIGHT_MCP_").replace(['-', '_'], "").to_ascii_lowercase()
}
