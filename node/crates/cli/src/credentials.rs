//! `ringway api-key` and `ringway secret`.

use crate::files::create_private;
use crate::runtime::CliError;
use anyhow::Context;
use proto::id::ClusterSecret;
use ringway_auth::api_keys::new_key;
use ringway_os::random;
use std::path::PathBuf;

/// Words that people type as subcommands. Each is also a valid name.
const VERBS: [&str; 12] =
    ["add", "create", "delete", "generate", "help", "list", "ls", "new", "remove", "revoke", "rm", "rotate"];
const NO_SUBCOMMANDS: &str = "api-key has no subcommands, and only creates keys. The api_keys file lists the keys; \
                              to revoke one, remove its line";

pub(super) fn print_api_keys(first: &str, others: &[String]) -> Result<(), CliError> {
    if VERBS.contains(&first) {
        // `api-key revoke ann >> api-keys` must not give Ann another key.
        if !others.is_empty() {
            return Err(CliError::usage(NO_SUBCOMMANDS));
        }
        eprintln!("ringway: took {first:?} as a user's name: {NO_SUBCOMMANDS}");
    }

    let names = [first].into_iter().chain(others.iter().map(String::as_str));
    let keys: Vec<_> = names.map(|name| Ok((name, new_key(name)?))).collect::<anyhow::Result<_>>()?;
    for (name, (key, line)) in keys {
        print_own_line(&line);
        // Scripts read the line for a single name.
        let owner = if others.is_empty() { String::new() } else { format!(" of {name}") };
        eprintln!("the key{owner}, which is shown only now: {key}");
    }
    Ok(())
}

pub(super) fn write_secrets(files: &[PathBuf]) -> Result<(), CliError> {
    let new_secret = || anyhow::Ok(ClusterSecret::from_entropy(random()?).to_text());
    if files.is_empty() {
        print_own_line(&new_secret()?);
    }
    if let Some(file) = files.iter().find(|file| file.exists()) {
        return Err(CliError::usage(format!("{} exists already, so no secret was written", file.display())));
    }
    for file in files {
        create_private(file, format!("{}\n", new_secret()?).as_bytes())
            .with_context(|| format!("can't create {}", file.display()))?;
        eprintln!("wrote a new secret to {}", file.display());
    }
    Ok(())
}

/// Prints a line that stays separate even if `>>` appends it to a file without a final newline.
fn print_own_line(line: &str) {
    const STDOUT: &str = "/dev/stdout";
    let has_content = std::fs::metadata(STDOUT).is_ok_and(|file| file.is_file() && file.len() > 0);
    if has_content && !std::fs::read(STDOUT).is_ok_and(|content| content.ends_with(b"\n")) {
        println!();
    }
    println!("{line}");
}
