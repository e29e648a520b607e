//! The cluster's name. It is part of every key derived from the secret, so that clusters with different names can't
//! read each other's messages, even with the same secret.

use std::str::FromStr;
use std::sync::Arc;

const LEN_MAX: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub struct ClusterName(Arc<str>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cluster {0:?} is not 1 to {LEN_MAX} of the characters A-Z a-z 0-9 . _ -")]
pub struct BadClusterName(String);

impl ClusterName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The name from which version 0.1.0 derives its keys.
impl Default for ClusterName {
    fn default() -> Self {
        Self("ringway".into())
    }
}

impl FromStr for ClusterName {
    type Err = BadClusterName;

    /// Ignores case and surrounding white space, so that a different spelling does not make a separate cluster.
    fn from_str(text: &str) -> Result<Self, BadClusterName> {
        let name = text.trim().to_ascii_lowercase();
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        if (1..=LEN_MAX).contains(&name.len()) && name.chars().all(allowed) {
            Ok(Self(name.into()))
        } else {
            Err(BadClusterName(text.to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_ignores_case_and_whitespace() {
        let name: ClusterName = "production".parse().expect("a plain name");
        for typed in ["Production", " production\n", "PRODUCTION"] {
            assert_eq!(typed.parse(), Ok(name.clone()), "{typed:?}");
        }
        assert_eq!("ringway".parse(), Ok(ClusterName::default()));
    }

    #[test]
    fn invalid_name_error_states_the_rule() {
        for bad in ["", " ", "a b", "a|b", "b\u{fc}ro", &"x".repeat(65)] {
            let why = bad.parse::<ClusterName>().expect_err(bad).to_string();
            assert!(why.contains("1 to 64"), "{why}");
        }
    }
}
