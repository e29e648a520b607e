//! Points the programs that ignore `TMPDIR` or `HOME` at a server's own directories.

use ringway_config::Launch;
use std::path::Path;
use std::process::Command;

const TEMPORARY: [&str; 5] = ["SCREENDIR", "TEMP", "TMP", "TMUX_TMPDIR", "XDG_RUNTIME_DIR"];
/// The sockets of the terminal and the desktop from which the node was started.
const OPERATORS_SESSION: [&str; 6] =
    ["DBUS_SESSION_BUS_ADDRESS", "DISPLAY", "STY", "TMUX", "TMUX_PANE", "WAYLAND_DISPLAY"];
const JAVA_OPTIONS: &str = "JAVA_TOOL_OPTIONS";

pub(super) fn set_variables(command: &mut Command, launch: &Launch, temporary: &Path, home: Option<&Path>) {
    let is_unset = |name: &&str| !launch.env.contains_key(*name);
    for name in OPERATORS_SESSION.into_iter().filter(is_unset) {
        command.env_remove(name);
    }
    for name in TEMPORARY.into_iter().filter(is_unset) {
        command.env(name, temporary);
    }
    if is_unset(&"TMPPREFIX") {
        command.env("TMPPREFIX", temporary.join("zsh"));
    }

    // Java's counters would go to `/tmp` in any case. The operator's options come last, and so take precedence.
    let mut options =
        vec!["-XX:+PerfDisableSharedMem".to_owned(), java_property("java.io.tmpdir", temporary)];
    options.extend(home.map(|home| java_property("user.home", home)));
    let inherited =
        || if launch.withheld.contains(JAVA_OPTIONS) { None } else { std::env::var(JAVA_OPTIONS).ok() };
    options.extend(launch.env.get(JAVA_OPTIONS).cloned().or_else(inherited));
    command.env(JAVA_OPTIONS, options.join(" "));
}

fn java_property(name: &str, path: &Path) -> String {
    format!("-D{name}='{}'", path.to_string_lossy().replace('\'', r#"'"'"'"#))
}
