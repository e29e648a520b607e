//! The secret file, with one secret per line. The first is used, and all are accepted. It is read at startup and
//! whenever it changes.

use proto::id::{BadSecret, ClusterSecret};
use ringway_text::DecodeError;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// A rotation needs two secrets, and rotations may overlap. More would slow down rejecting forged ids, which are tried
/// with each key.
const SECRETS_MAX: usize = 8;

/// A secret file is invalid. The text never contains a line's content.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum SecretsError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("line {line}: {cause}")]
    Malformed { line: usize, cause: BadSecret },
    #[error("it holds no secret")]
    Empty,
    #[error("it holds {0} secrets, at most {SECRETS_MAX} are read")]
    TooMany(usize),
}

/// Parses the file, ignoring duplicates.
pub fn parse(text: &[u8]) -> Result<Vec<ClusterSecret>, SecretsError> {
    let text = ringway_text::decode_text(text)?;
    let mut secrets = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let secret: ClusterSecret =
            line.parse().map_err(|cause| SecretsError::Malformed { line: number, cause })?;
        if !secrets.contains(&secret) {
            secrets.push(secret);
        }
    }

    match secrets.len() {
        0 => Err(SecretsError::Empty),
        1..=SECRETS_MAX => Ok(secrets),
        count => Err(SecretsError::TooMany(count)),
    }
}

/// Returns the warning about an [`OpenFile`].
pub fn permission_warning(file: &Path) -> Option<String> {
    OpenFile::check(file).map(|OpenFile { cause, remedy }| format!("{cause}: {remedy}"))
}

/// A secret file whose mode allows more than owner access and group read.
pub struct OpenFile {
    pub cause: String,
    pub remedy: String,
}

impl OpenFile {
    /// Skipped for PID 1: a container has no other users, and its platform sets the modes of mounted secrets.
    pub fn check(file: &Path) -> Option<Self> {
        if std::process::id() == 1 {
            return None;
        }
        let metadata = std::fs::metadata(file).ok()?;
        let mode = metadata.permissions().mode() & 0o777;
        let audience = match mode {
            _ if mode & 0o007 != 0 => "every user of this machine",
            _ if mode & 0o020 != 0 => "its whole group, to write,",
            _ => return None,
        };
        let file = file.display();
        let user = nix::unistd::geteuid();
        let group = nix::unistd::getegid();
        let remedy = if user.is_root() || user.as_raw() == metadata.uid() {
            format!("chmod 600 {file}")
        } else {
            format!("chgrp {group} {file} && chmod 640 {file}") // this process must still be able to read it
        };
        let cause = format!("the secret file {file} is open to {audience} (mode {mode:04o})");
        Some(Self { cause, remedy: format!("run `{remedy}`") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(seed: u8) -> ClusterSecret {
        ClusterSecret::from_entropy([seed; 32])
    }

    #[test]
    fn secrets_keep_their_order_without_duplicates() {
        let [old, new] = [secret(1), secret(2)];
        let text =
            format!("# to be removed\n{}\n\n  {}  \n{}\n", old.to_text(), new.to_text(), old.to_text());
        assert_eq!(parse(text.as_bytes()), Ok(vec![old, new]));
    }

    #[test]
    fn parse_error_has_line_but_no_secret() {
        let whole = secret(1).to_text();
        let cut = &whole[..whole.len() - 1];
        let many: String = (0..9).map(|seed| secret(seed).to_text() + "\n").collect();
        for (text, part) in [
            (format!("{whole}\n{cut}"), "line 2"),
            (String::new(), "no secret"),
            ("# none yet".to_owned(), "no secret"),
            (many, "at most 8"),
        ] {
            let error = parse(text.as_bytes()).expect_err("invalid").to_string();
            assert!(error.contains(part), "{error}");
            assert!(!error.contains(&cut[10..20]), "{error}");
        }
        assert!(parse(b"\xff\xfe").is_err());
    }

    #[test]
    fn warns_about_loose_file_permissions() {
        let file = std::env::temp_dir().join(format!("ringway-exposure-{}", std::process::id()));
        std::fs::write(&file, "x").expect("a folder for temporary files");
        for (mode, is_open) in
            [(0o600, false), (0o400, false), (0o640, false), (0o644, true), (0o604, true), (0o660, true)]
        {
            std::fs::set_permissions(&file, PermissionsExt::from_mode(mode)).expect("it is ours");
            let message = permission_warning(&file);
            assert_eq!(message.is_some(), is_open, "{mode:o}: {message:?}");
            assert!(message.is_none_or(|message| message.contains("chmod 600")));
        }
        std::fs::remove_file(&file).expect("it is ours");
        assert_eq!(permission_warning(&file), None);
    }
}
