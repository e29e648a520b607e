//! Translates what an entry that was written on Windows means on Linux and macOS, or says what to write instead.
//!
//! A backslash or a `%` may also belong to a password or a pattern. Such a value counts as a path or a variable only if the
//! entry's program is one of Windows.

use super::error::SkipReason;
use super::values::Converter;

/// Programs that a node finds in its `PATH`, wherever Windows has installed them.
const RUNTIMES: [&str; 14] = [
    "bun", "bunx", "deno", "docker", "dotnet", "java", "node", "npm", "npx", "pipx", "pnpm", "uv", "uvx",
    "yarn",
];
/// Variables that entries set only because some clients on Windows don't pass them on.
const SYSTEM_VARIABLES: [&str; 13] = [
    "APPDATA",
    "COMSPEC",
    "HOMEDRIVE",
    "LOCALAPPDATA",
    "PATH",
    "PROGRAMDATA",
    "PROGRAMFILES",
    "SYSTEMDRIVE",
    "SYSTEMROOT",
    "TEMP",
    "TMP",
    "USERPROFILE",
    "WINDIR",
];

/// Returns the command without the wrappers, extensions and backslashes of Windows.
pub(super) fn command(words: &[String], converter: &mut Converter<'_>) -> Result<Vec<String>, SkipReason> {
    let (program, mut arguments) = words.split_first().ok_or(SkipReason::NoCommand)?;
    // `/usr/bin/cmd` is another program.
    let file =
        if program.starts_with('/') { "" } else { program.rsplit(['\\', '/']).next().unwrap_or_default() };
    let file = file.to_ascii_lowercase();
    let stem = [".exe", ".cmd", ".bat"].iter().find_map(|extension| file.strip_suffix(extension));
    let name = stem.unwrap_or(&file);

    let wrapped = match name {
        "cmd" => Some(command_of_cmd(arguments)),
        "wsl" => Some(command_of_wsl(arguments)),
        "powershell" => Some(None),
        _ => None,
    };
    if let Some(wrapped) = wrapped {
        converter.is_from_windows = true;
        converter.note(format!("The command runs without {name}."));
        return command(&wrapped.ok_or_else(|| SkipReason::WindowsShell(name.to_owned()))?, converter);
    }

    let has_folder = file.len() < program.len();
    let is_for_windows = stem.is_some() || has_drive(program) || name == "py";
    converter.is_from_windows |= is_for_windows;
    if name == "py" && arguments.first().is_some_and(|version| version.starts_with("-3")) {
        arguments = &arguments[1..];
    }
    // The Python of a virtual environment has packages that the node's lacks.
    let is_system_python = ["py", "python", "python3"].contains(&name) && !program.contains("Scripts");
    let program = match name {
        _ if !is_for_windows => value("the command", program, converter)?,
        _ if file.ends_with(".bat") => return Err(SkipReason::WindowsShell("cmd".into())),
        _ if is_system_python => "python3".to_owned(),
        _ if RUNTIMES.contains(&name) || !has_folder => name.to_owned(),
        _ => return Err(SkipReason::WindowsPath("the command".into())),
    };
    let arguments =
        (1..).zip(arguments).map(|(index, word)| value(&format!("argument {index}"), word, converter));
    [Ok(program)].into_iter().chain(arguments).collect()
}

/// Returns `None` if the command needs the shell.
fn command_of_cmd(arguments: &[String]) -> Option<Vec<String>> {
    let start = arguments.iter().position(|word| word.eq_ignore_ascii_case("/c"))?;
    let words = &arguments[start + 1..];
    let is_operator = |word: &String| word.starts_with(['&', '|', '<', '>']) || word.starts_with("2>");
    match words {
        [line] if line.contains(['&', '|', '<', '>', '^', '"']) => None,
        [line] => Some(line.split_whitespace().map(str::to_owned).collect()),
        _ => (!words.iter().any(is_operator))
            .then(|| words.iter().map(|word| word.replace("^&", "&")).collect()),
    }
}

/// Returns `None` if an option or an assignment changes how the command runs.
fn command_of_wsl(arguments: &[String]) -> Option<Vec<String>> {
    match arguments.first()?.as_str() {
        "-d" | "--distribution" | "-u" | "--user" => command_of_wsl(arguments.get(2..)?),
        "-e" | "--exec" | "--" => command_of_wsl(&arguments[1..]),
        first => (!first.starts_with('-') && !first.contains('=')).then(|| arguments.to_vec()),
    }
}

/// Returns the entry's variables, without those that only describe Windows.
pub(super) fn variables(
    variables: Vec<(String, String)>,
    converter: &mut Converter<'_>,
) -> Result<Vec<(String, String)>, SkipReason> {
    let mut kept = Vec::new();
    for (name, text) in variables {
        match value(&format!("env.{name}"), &text, converter) {
            Ok(text) => kept.push((name, text)),
            Err(_) if SYSTEM_VARIABLES.contains(&name.to_ascii_uppercase().as_str()) => {
                converter.note(format!("{name} was left out, since it names a folder of Windows."));
            }
            Err(reason) => return Err(reason),
        }
    }
    Ok(kept)
}

/// Returns a value with slashes if it is a relative path. `place` names the value in an error, which must not quote a secret.
pub(super) fn value(place: &str, text: &str, converter: &mut Converter<'_>) -> Result<String, SkipReason> {
    let is_from_windows = converter.is_from_windows;
    let (_, path) = super::command::split_option(text);
    if has_drive(text) || (is_from_windows && path.starts_with(r"\\")) {
        return Err(SkipReason::WindowsPath(place.to_owned()));
    }
    if starts_with_variable(path, is_from_windows) {
        return Err(SkipReason::WindowsVariable(place.to_owned()));
    }
    if is_relative_path(path, is_from_windows) {
        return Ok(text.replace('\\', "/"));
    }
    if is_from_windows && text.contains('\\') {
        converter.warnings.insert(format!("{place} has a backslash: write a slash if that is a path"));
    }
    Ok(text.to_owned())
}

/// Finds a path with a drive letter, also as the value of an option, as in `type=bind,src=C:\data`.
fn has_drive(text: &str) -> bool {
    let mut parts = text.split(['=', ',']).flat_map(|part| part.split(":///"));
    parts.any(|part| match part.trim_start_matches(['"', '\'']).as_bytes() {
        [_, b':', b'/', b'/', ..] => false, // a URL
        // `v:/data` may be a volume's name and its mount point.
        [drive, b':', b'/', ..] => drive.is_ascii_uppercase() || *drive == b'c',
        [drive, b':', b'\\', ..] => drive.is_ascii_uppercase() || (b'c'..=b'f').contains(drive),
        _ => false,
    })
}

/// Finds `%NAME%`, and a reference to a variable that only Windows has.
fn starts_with_variable(text: &str, is_from_windows: bool) -> bool {
    let is_system = |name: &str| SYSTEM_VARIABLES.contains(&name.to_ascii_uppercase().as_str());
    let is_name =
        |name: &str| name.len() > 3 && name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_');
    let Some((name, _)) = text.strip_prefix('%').and_then(|rest| rest.split_once('%')) else {
        return ["${env:USERPROFILE}", "${env:APPDATA}", "${env:LOCALAPPDATA}"]
            .iter()
            .any(|name| text.starts_with(name));
    };
    is_system(name) || (is_from_windows && is_name(name))
}

/// Tells `dist\index.js` from other text with backslashes, such as a regular expression or `DOMAIN\user`.
fn is_relative_path(text: &str, is_from_windows: bool) -> bool {
    let Some((first, rest)) = text.split_once('\\') else { return false };
    let is_name = |name: &str| name.chars().all(|c| c.is_alphanumeric() || "-_.@ /".contains(c));
    let is_anchor = ["~", "${workspaceFolder}", "${userHome}"].contains(&first)
        || (is_from_windows && [".", ".."].contains(&first));
    let is_script = [".js", ".mjs", ".cjs", ".ts", ".py", ".jar", ".dll", ".json"]
        .iter()
        .any(|extension| text.strip_suffix(extension).is_some_and(|stem| !stem.ends_with('\\')));
    rest.split('\\').all(is_name) && (is_anchor || (is_script && is_name(first)))
}
