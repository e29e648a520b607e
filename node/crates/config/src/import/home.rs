//! Keeps a command working although it gets a private, empty home folder instead of its user's.

use super::known_servers::program_name;
use super::toml_text::{format_value, toml_line};
use super::values::Converter;

/// Programs that can't start their server without these files.
const PROGRAM_FILES: [(&str, &[&str]); 6] = [
    ("docker", &[".docker"]),
    ("podman", &[".config/containers", ".local/share/containers"]),
    ("kubectl", &[".kube"]),
    ("cargo", &[".cargo"]),
    ("gh", &[".config/gh", ".local/share/gh"]),
    ("mise", &[".config/mise"]),
];
/// Parts of package and variable names, and the files in which such servers usually find a login.
const LOGIN_FILES: [(&[&str], &str); 6] = [
    (&["aws", "awslabs"], ".aws"),
    (&["azure"], ".azure"),
    (&["gcloud", "gcp"], ".config/gcloud"),
    (&["git"], ".gitconfig"),
    (&["kubernetes", "k8s"], ".kube"),
    (&["remote"], ".mcp-auth"),
];

/// Returns a `home_files` line. It is a comment if the need is a guess, since the files hold the user's logins.
pub(super) fn home_files(command: &[String], env: &toml::Table, converter: &mut Converter<'_>) -> String {
    if env.contains_key("HOME") {
        return String::new();
    }
    let mentions_home = |word: &String| [" ~/", "$HOME", "${HOME}"].iter().any(|form| word.contains(form));
    if command.iter().any(mentions_home) {
        let warning = "~ and $HOME in its command are each caller's private folder: name the files that it needs in home_files";
        converter.warnings.insert(warning.to_owned());
    }
    if let Some((_, files)) = PROGRAM_FILES.iter().find(|(name, _)| *name == program_name(command)) {
        return toml_line("home_files", Some(files.to_vec()));
    }

    let words =
        command.iter().filter(|word| !word.starts_with('-') && !word.contains("://")).chain(env.keys());
    let parts: Vec<_> = words
        .flat_map(|word| word.split(|c: char| !c.is_ascii_alphanumeric()))
        .map(str::to_ascii_lowercase)
        .collect();
    let needed =
        LOGIN_FILES.iter().filter(|(names, _)| parts.iter().any(|part| names.contains(&part.as_str())));
    let files: Vec<_> = needed.map(|(_, file)| *file).collect();
    if files.is_empty() {
        return String::new();
    }
    converter
        .warnings
        .insert(format!("if it needs {} of the node's user, uncomment home_files", files.join(" and ")));
    format!("# home_files = {}  # all callers then act with these files\n", format_value(&files.into()))
}

/// Points a converted value that is a path below `~` at the home of the node's user.
pub(super) fn expand_tilde(value: String) -> String {
    let flag_len = value.find('=').filter(|_| value.starts_with('-')).map_or(0, |index| index + 1);
    match value.split_at(flag_len) {
        (flag, path) if path == "~" || path.starts_with("~/") => format!("{flag}${{env:HOME}}{}", &path[1..]),
        _ => value,
    }
}
