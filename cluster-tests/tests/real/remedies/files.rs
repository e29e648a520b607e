//! The remedies for files, settings and lasting conditions.

use super::trial::trials;

trials! {}
