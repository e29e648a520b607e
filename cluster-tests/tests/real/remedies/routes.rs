//! The remedies for routes that users can't use.

use super::trial::trials;

trials! {}
