//! Drops a process's capabilities.

use nix::errno::Errno;
use std::io;

/// The capabilities that a root child keeps: bits 0 to 7 (files and user ids) except `CAP_DAC_READ_SEARCH`, plus
/// `CAP_NET_BIND_SERVICE`. Others would let it inspect outside processes or send raw packets.
pub(super) const OF_CHILD: u32 = 0b100_1111_1011;
const VERSION_3: u32 = 0x2008_0522;

/// Drops all capabilities except those in `mask`. With no_new_privs, exec does not restore them.
#[expect(unsafe_code, reason = "capget(2) and capset(2) have no safe wrappers")]
pub(super) fn retain(mask: u32) -> io::Result<()> {
    let (mut header, mut sets) = ([VERSION_3, 0], [[0_u32; 3]; 2]);
    // SAFETY: the arrays have the layout of version 3: a header, and the low and high halves of three sets.
    Errno::result(unsafe { libc::syscall(libc::SYS_capget, header.as_mut_ptr(), sets.as_mut_ptr()) })?;
    let kept = [sets[0].map(|set| set & mask), [0; 3]];
    if kept != sets {
        // SAFETY: the arrays have the layout of version 3, as for `capget`.
        Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), kept.as_ptr()) })?;
    }
    Ok(())
}
