//! Offers the settings that make the data of well-known servers durable.

use super::toml_text::format_value;

const BROWSER_PACKAGES: [&str; 4] = ["playwright-mcp", "server-playwright", "chrome-devtools-mcp", PUPPETEER];
const PUPPETEER: &str = "server-puppeteer";
const PUPPETEER_OPTIONS: &str = "PUPPETEER_LAUNCH_OPTIONS";
/// Options that give all callers one profile, output folder or running browser, in the form of [`option_name`].
const SHARED_BROWSER_OPTIONS: [&str; 10] = [
    "userdatadir",
    "storagestate",
    "cdpendpoint",
    "extension",
    "browserurl",
    "wsendpoint",
    "autoconnect",
    "outputdir",
    "u",
    "w",
];

const BROWSER_STATE: &str =
    "state = true  # a profile for each session; with `auth`, write \"caller\" to keep each user's logins\n";
/// Playwright names its default profile after the working directory, which changes with `state_dir` or a state's id.
const PLAYWRIGHT_PROFILE: &str = "env.PLAYWRIGHT_MCP_USER_DATA_DIR = \"{state}/.home/playwright\"\n";
/// Chromium writes a cookie after up to 30 s, and Playwright's server kills the browser when the server is stopped.
const PLAYWRIGHT_SAVE_TOOLS: &str = r#"# Saves cookies and local storage after each call. The profile alone lacks the newest logins.
env.PLAYWRIGHT_MCP_CAPS = "storage"
save_state = { tool = "browser_storage_state", arguments = { filename = "{state}/browser.json" } }
load_state = { tool = "browser_set_storage_state", arguments = { filename = "{state}/browser.json" } }
"#;
/// Written out, because the route may be added to a file of an earlier edition.
const OWN_CWD: &str = "cwd = \"{state}\"\nroots = \"none\"\n";
const SHARED_CWD: &str = "# Files that the browser saves go to `cwd`, which all callers share. Remove it unless the command needs it.\n";

/// Returns lines for the end of a route, if `command` starts a well-known server. The route must write its `env` as
/// dotted keys, because TOML can't add to an inline table.
pub(super) fn suggest_state_settings(command: &[String], env: &toml::Table, has_cwd: bool) -> Option<String> {
    if runs_elsewhere(command) || shared_browser_warning(command, env).is_some() {
        return None;
    }
    let (replaced, mut settings) = if find_package(command, "server-memory").is_some() {
        let settings = "# env.MEMORY_FILE_PATH = \"{state}/graph.jsonl\"\n# serial_calls = true\n";
        (env.contains_key("MEMORY_FILE_PATH").then_some("env.MEMORY_FILE_PATH"), settings.to_owned())
    } else if find_package(command, PUPPETEER).is_some() {
        puppeteer_settings(env)?
    } else if is_browser(command) {
        return Some(browser_settings(command, env, has_cwd) + if has_cwd { SHARED_CWD } else { OWN_CWD });
    } else {
        (Some("command"), format!("# command = {}\n", format_value(&command_with_state(command)?.into())))
    };
    if has_cwd && is_browser(command) {
        settings += SHARED_CWD;
    }
    if ringway_os::sys::current().check_sandbox().is_err() {
        settings +=
            "# sandbox = false  # this host has no sandbox, so a server can read other callers' state\n";
    }

    let removal = replaced.map(|key| format!(", and remove the `{key}` line above")).unwrap_or_default();
    Some(format!(
        "# This server's data stays on one host. To give each caller durable data at every node, starting empty,\n\
         # set `auth` at the top, uncomment these lines{removal}:\n\
         # state = \"caller\"  # or \"shared\", with or without `auth`: the same data for all callers\n{settings}"
    ))
}

/// Returns a warning if an option makes all callers use the same browser profile.
pub(super) fn shared_browser_warning(command: &[String], env: &toml::Table) -> Option<String> {
    if !is_browser(command) {
        return None;
    }
    let launch_options = puppeteer_options(env).unwrap_or_default();
    let flags = command.iter().filter(|word| word.starts_with('-'));
    let mut options =
        flags.chain(env.keys()).chain(launch_options.keys()).filter_map(|word| word.split('=').next());
    let option = options.find(|option| SHARED_BROWSER_OPTIONS.contains(&option_name(option).as_str()))?;
    Some(format!(
        "{option} gives all callers the same browser logins or files: remove it, and import the file again"
    ))
}

/// Returns whether the server runs in a container or on another host, with other folders and variables.
pub(super) fn runs_elsewhere(command: &[String]) -> bool {
    ["docker", "podman", "kubectl", "ssh"].contains(&program_name(command))
}

pub(super) fn program_name(command: &[String]) -> &str {
    command.first().and_then(|program| program.rsplit('/').next()).unwrap_or_default()
}

/// Returns whether a browser's entry has no relative path. In the project's folder, all callers would share its screenshots.
pub(super) fn is_self_contained_browser(command: &[String], env: &toml::Table) -> bool {
    let others = command.iter().filter(|word| !is_browser(std::slice::from_ref(*word))).map(String::as_str);
    let mut values = others.chain(env.values().filter_map(toml::Value::as_str));
    is_browser(command)
        && ["npx", "bunx"].contains(&program_name(command))
        && !values.any(may_be_relative_path)
}

fn may_be_relative_path(word: &str) -> bool {
    let value = word.split_once('=').map_or(word, |(_, value)| value);
    value.contains(['.', '/']) && !value.starts_with('/') && !value.contains("://")
}

fn is_browser(command: &[String]) -> bool {
    command.iter().any(|word| word.contains("@playwright/mcp"))
        || BROWSER_PACKAGES.iter().any(|package| find_package(command, package).is_some())
}

/// Gives Playwright or Chrome DevTools a state folder, which keeps the profile and the screenshots private and saved.
fn browser_settings(command: &[String], env: &toml::Table, has_cwd: bool) -> String {
    let has_option = |name| {
        command
            .iter()
            .chain(env.keys())
            .any(|word| option_name(word.split('=').next().unwrap_or(word)) == name)
    };
    if has_option("isolated") && !command.iter().any(|word| word == "--isolated=false") {
        return "state = true  # keeps each session's screenshots and downloads private\n".to_owned();
    }
    let mut settings = BROWSER_STATE.to_owned();
    if has_option("config") {
        settings += "# All users share any profile, browser or output folder that the --config file names.\n";
    } else if command.iter().any(|word| word.contains("playwright")) {
        settings += PLAYWRIGHT_PROFILE;
        // An older version may lack the tools, and the tools write only below the working directory.
        let is_latest = command.iter().any(|word| word.trim_end_matches("@latest") == "@playwright/mcp");
        if is_latest && !has_cwd && !has_option("caps") {
            settings += PLAYWRIGHT_SAVE_TOOLS;
        }
    }
    settings
}

/// Returns the key to replace, and the lines that put Puppeteer's temporary profile into the state.
fn puppeteer_settings(env: &toml::Table) -> Option<(Option<&'static str>, String)> {
    let mut options = puppeteer_options(env)?;
    options.insert("userDataDir".to_owned(), "{state}/.home/puppeteer".into());
    let options = format_value(&serde_json::Value::from(options).to_string().into());
    let replaced = env.contains_key(PUPPETEER_OPTIONS).then_some("env.PUPPETEER_LAUNCH_OPTIONS");
    Some((replaced, format!("# env.{PUPPETEER_OPTIONS} = {options}\n")))
}

fn puppeteer_options(env: &toml::Table) -> Option<serde_json::Map<String, serde_json::Value>> {
    serde_json::from_str(env.get(PUPPETEER_OPTIONS).and_then(toml::Value::as_str).unwrap_or("{}")).ok()
}

/// Gives `--user-data-dir`, `--userDataDir` and `PLAYWRIGHT_MCP_USER_DATA_DIR` one name.
fn option_name(option: &str) -> String {
    option.trim_start_matches("PLAYWRIGHT_MCP_").replace(['-', '_'], "").to_ascii_lowercase()
}

/// Points a server that takes its data's path as an argument at the state folder.
fn command_with_state(command: &[String]) -> Option<Vec<String>> {
    let servers: [(&str, &[&str]); 2] =
        [("server-filesystem", &["{state}"]), ("server-sqlite", &["--db-path", "{state}/data.db"])];
    servers.into_iter().find_map(|(package, arguments)| {
        let start = command[..=find_package(command, package)?].iter().cloned();
        Some(start.chain(arguments.iter().map(|word| (*word).to_owned())).collect())
    })
}

/// Returns the index of the last word that names a reference server's package or program, with any path or version.
fn find_package(command: &[String], package: &str) -> Option<usize> {
    command.iter().rposition(|word| {
        let is_script = word.contains(' ') && !word.starts_with('/');
        !is_script && word.split(['/', '@', '=']).any(|part| part.trim_start_matches("mcp-") == package)
    })
}
