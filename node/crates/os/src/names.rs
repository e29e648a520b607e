//! Looks up hosts through the C library. `clippy.toml` forbids the other ways, and leaves `std::env::home_dir` as the only
//! lookup of a user.

use std::io;
use std::net::SocketAddr;
use tokio::net::TcpStream;

/// Limits all later lookups of this process to `/etc/hosts`, DNS and `/etc/passwd`, whatever `nsswitch.conf` says.
///
/// A static program must call this before its first lookup. For any other source, glibc would load the host's module, and
/// with it a second C library, which crashes the program.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "no library wraps this function of <nss.h>")]
pub fn use_built_in_sources() {
    use std::ffi::{c_char, c_int};
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }

    for (database, sources) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
        // SAFETY: both arguments are constant C strings.
        let status = unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
        assert_eq!(status, 0, "glibc knows the database {database:?}");
    }
}

/// Returns the addresses of `host`, in the order in which to try them. An IPv6 address may be in brackets.
#[expect(clippy::disallowed_methods, reason = "this is the one lookup")]
pub async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let host = host.trim_matches(['[', ']']);
    let found = tokio::net::lookup_host((host, port)).await.map(Vec::from_iter);
    // These names are loopback (RFC 6761, 6.3), but glibc leaves them to a module.
    if found.is_err() && host.ends_with(".localhost") {
        return tokio::net::lookup_host(("localhost", port)).await.map(Vec::from_iter);
    }
    found
}

/// Like [`lookup`], for `host:port`.
pub async fn lookup_authority(authority: &str) -> io::Result<Vec<SocketAddr>> {
    let parts = authority.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) =
        parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the port is missing"))?;
    lookup(host, port).await
}

/// Connects to the first address of `host:port` that accepts.
pub async fn connect(authority: &str) -> io::Result<TcpStream> {
    TcpStream::connect(&*lookup_authority(authority).await?).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn address_resolves_to_itself() {
        for authority in ["10.0.0.1:80", "[::1]:443"] {
            let found = lookup_authority(authority).await.expect(authority);
            assert_eq!(found, [authority.parse().expect("an address")]);
        }
        let error = lookup_authority("10.0.0.1").await.expect_err("no port");
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }
}
