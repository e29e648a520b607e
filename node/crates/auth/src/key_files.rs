//! Validates key files while the configuration is loaded, so that an error names the setting's line.

use super::{ClientSecret, KeySet, api_keys};
use ringway_config::KeyFileChecks;

/// The checks for [`ringway_config::load_file`].
pub const KEY_FILE_CHECKS: KeyFileChecks = KeyFileChecks {
    api_keys: |bytes| {
        api_keys::parse(bytes).errors.into_iter().next().map_or(Ok(()), |error| Err(error.into()))
    },
    key_set: |bytes| KeySet::parse(bytes).map(drop).map_err(Box::from),
    client_secret: |file| ClientSecret::read(file).map(drop).map_err(Box::from),
};

/// The checks of a node. A node serves the valid lines of an API key file, so the other lines prevent neither its
/// restart nor a change of its configuration.
pub const NODE_KEY_FILE_CHECKS: KeyFileChecks = KeyFileChecks {
    api_keys: |bytes| {
        if api_keys::parse(bytes).digests.is_empty() { (KEY_FILE_CHECKS.api_keys)(bytes) } else { Ok(()) }
    },
    ..KEY_FILE_CHECKS
};

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::{Flags, load_file};

    #[test]
    fn invalid_key_file_names_its_line() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("node.toml");
        let jwt = |rest| format!("jwt = {{ issuer = 'https://id.example', audience = 'a', {rest} }}");
        let client = jwt("jwks = 'https://id.example/jwks', client_id = 'c', client_secret_file = 'keys'");
        for (auth, content, expected) in [
            (jwt("jwks = 'keys'"), r#"{"keys":[]}"#, "no key"),
            ("api_keys = 'keys'".to_owned(), "alice", "not of the form"),
            (client, "", "the file is empty"),
        ] {
            std::fs::write(folder.path().join("keys"), content).expect("written");
            let text = format!("\nauth = {{ {auth} }}\n");
            let errors = load_file(Some((&path, text.as_bytes())), Flags::default(), KEY_FILE_CHECKS)
                .expect_err(&auth);

            let [error] = &errors.0[..] else { panic!("{errors}") };
            assert_eq!(error.location.and_then(ringway_config::Location::line), Some(2), "{errors}");
            assert!(error.message.contains(expected), "{errors}");
        }
    }
}
