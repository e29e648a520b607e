//! The name of a failure domain.

use std::str::FromStr;
use std::sync::Arc;

/// A group of nodes that can fail together, such as an availability zone or a rack.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Display)]
pub struct Zone(Arc<str>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("zone {0:?} is not 1 to 64 of the characters A-Z a-z 0-9 . _ -")]
pub struct BadZone(String);

impl Zone {
    #[inline]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Zone {
    type Err = BadZone;

    /// Ignores case and surrounding white space, so that two spellings of one zone don't count as two zones.
    fn from_str(text: &str) -> Result<Self, BadZone> {
        let name = text.trim().to_ascii_lowercase();
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        if (1..=64).contains(&name.len()) && name.chars().all(allowed) {
            Ok(Self(name.into()))
        } else {
            Err(BadZone(text.to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_zone_are_equal() {
        assert_eq!(" EU-West-1a\n".parse::<Zone>(), "eu-west-1a".parse());
    }

    #[test]
    fn invalid_zone_error_states_the_rule() {
        for bad in ["", " ", "rack 1", "a/b", &"x".repeat(65)] {
            let error = bad.parse::<Zone>().expect_err(bad);
            assert!(error.to_string().contains("1 to 64"), "{error}");
        }
    }
}
