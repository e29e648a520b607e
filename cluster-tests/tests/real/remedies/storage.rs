//! The remedies for disks, states, accounts and the backup.

use super::trial::trials;

trials! {}
