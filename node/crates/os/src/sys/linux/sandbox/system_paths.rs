//! The devices and sockets that ordinary programs need, and that every allow list therefore has.

use std::fs;
use std::path::{Path, PathBuf};

const DEVICES: [&str; 11] =
    ["dri", "dxg", "full", "kfd", "null", "ptmx", "pts", "random", "tty", "urandom", "zero"];

/// The services behind the C library's lookups of hosts and users, and behind syslog(3).
const SOCKETS: [&str; 7] = [
    "/dev/log",
    "/run/avahi-daemon/socket",
    "/run/nscd/socket",
    "/run/nslcd/socket",
    "/run/systemd/resolve/io.systemd.Resolve",
    "/run/systemd/userdb",
    "/var/lib/sss/pipes/nss",
];

pub(super) fn writable() -> impl Iterator<Item = PathBuf> {
    let is_needed = |name: &str| DEVICES.contains(&name) || name.starts_with("nvidia");
    let entries = fs::read_dir("/dev").into_iter().flatten().flatten();
    let devices = entries.filter(move |entry| entry.file_name().to_str().is_some_and(is_needed));
    let sockets = SOCKETS.into_iter().flat_map(|path| Path::new(path).canonicalize());
    // A browser's own sandbox writes its maps of user ids to `/proc`.
    devices.map(|entry| entry.path()).chain(sockets).chain(["/proc".into()])
}
