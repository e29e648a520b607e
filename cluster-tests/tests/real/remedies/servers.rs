//! The remedies for servers that don't start or can't be reached.

use super::trial::trials;

trials! {}
