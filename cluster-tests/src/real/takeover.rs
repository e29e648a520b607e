//! Decides which clusters get a long `takeover_after`.
//!
//! By default, a node with only HTTP routes ends after 1.5 s of silence, and a busy machine can stall it for that long.
//! Lifelines report a killed node at once, whatever the setting.

pub(super) const KEY: &str = "takeover_after";

/// Unlike a key in the file, the variable needs no file, and survives a test's reloads.
pub(super) const VARIABLE: &str = "RINGWAY_TAKEOVER_AFTER";

/// The default of nodes with stdio servers. After a majority's restart, nodes may wait twice as long, which must fit into
/// the tests' timeouts of 30 s.
pub(super) const LONG: &str = "10s";

/// Parts of the names of the tests of upgrades and released interfaces. They must run as they did for the last release.
const COMPATIBILITY_TESTS: [&str; 4] = ["released::", "versions::", "upgrade", "rollback"];

/// Returns whether `flags` name a config file with a value of its own, which the variable would override.
pub(super) fn is_set_by_config_flag(flags: &[&str]) -> bool {
    let file = flags.iter().skip_while(|flag| **flag != "--config").nth(1);
    file.is_some_and(|file| std::fs::read_to_string(file).is_ok_and(|toml| toml.contains(KEY)))
}

/// Returns whether the caller keeps the product's default without asking for it.
pub(super) fn caller_keeps_default() -> bool {
    keeps_default(std::thread::current().name().unwrap_or_default())
}

/// A test's thread is named `module::test`. Other threads belong to `bench`, `chaos` or `training`, which measure the
/// product as it is.
fn keeps_default(thread: &str) -> bool {
    let is_test = thread.contains("::");
    !is_test || COMPATIBILITY_TESTS.iter().any(|part| thread.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn ordinary_test_gets_the_long_time() {
        assert!(!caller_keeps_default());
    }

    #[tokio::test]
    async fn test_of_an_upgrade_keeps_the_default() {
        assert!(caller_keeps_default());
    }

    #[test]
    fn programs_and_interface_tests_keep_the_default() {
        for thread in ["main", "tokio-runtime-worker", "released::released_interfaces_still_exist"] {
            assert!(keeps_default(thread), "{thread}");
        }
    }
}
