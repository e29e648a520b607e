//! The remedies for nodes and the links between them.

use super::trial::trials;

trials! {}
