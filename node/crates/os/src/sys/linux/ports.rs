//! Finds the TCP ports on which processes listen.

use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};

/// `TCP_LISTEN`, as the kernel prints it.
const LISTENING: &str = "0A";

/// Sees only the ports in this process's network namespace.
pub(super) fn listening(pids: &[Pid]) -> Vec<u16> {
    let inodes = BTreeSet::from_iter(pids.iter().copied().flat_map(socket_inodes));
    let own = listeners().unwrap_or_default().into_iter().filter(|(_, inode)| inodes.contains(inode));
    Vec::from_iter(BTreeSet::from_iter(own.map(|(port, _)| port)))
}

/// Returns the port and the inode of each listening socket.
pub(super) fn listeners() -> io::Result<Vec<(u16, u32)>> {
    let mut found = Vec::new();
    for table in ["/proc/net/tcp", "/proc/net/tcp6"] {
        let table = match File::open(table) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue, // the host has no IPv6
            opened => opened?,
        };
        // The listeners follow the heading, and precede all other sockets, which may be many.
        for line in BufReader::new(table).lines().skip(1) {
            let Some(listener) = parse_listener(&line?) else { break };
            found.push(listener);
        }
    }
    Ok(found)
}

fn socket_inodes(pid: Pid) -> impl Iterator<Item = u32> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|descriptor| {
        let target = fs::read_link(descriptor.path()).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    })
}

/// Returns the port and the inode in `slot local remote state queues timer retries uid timeout inode ...`.
fn parse_listener(line: &str) -> Option<(u16, u32)> {
    let fields = Vec::from_iter(line.split_ascii_whitespace());
    let [_, local, _, LISTENING, _, _, _, _, _, inode, ..] = fields[..] else { return None };
    let (_, port) = local.rsplit_once(':')?;
    Some((u16::from_str_radix(port, 16).ok()?, inode.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn finds_only_listeners_of_given_processes() -> std::io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let client = TcpStream::connect(listener.local_addr()?)?;
        let ports = listening(&[Pid::this()]);
        assert!(ports.contains(&listener.local_addr()?.port()), "{ports:?}");
        assert!(!ports.contains(&client.local_addr()?.port()), "{ports:?}");
        assert!(listening(&[]).is_empty());
        Ok(())
    }
}
