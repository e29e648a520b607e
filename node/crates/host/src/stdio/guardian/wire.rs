//! The protocol between a node, its guardian and the wardens.
//!
//! For each child, the guardian receives one byte with four descriptors (`SCM_RIGHTS`):
//! the warden's *control* socket, and the child's ends of the three pipes.
//!
//! On the control socket the node sends one [`SpawnRequest`] and later [`END_SESSION`]; EOF means that the node is
//! gone. The warden sends [`WardenReport`]s, and closes the socket when no process is left.

use super::RunName;
use crate::stdio::packages::InstalledProgram;
use nix::cmsg_space;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use ringway_config::{HomePlan, Launch};
use ringway_os::sys::Denial;
use serde::{Deserialize, Serialize};
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;

/// Size limit of a spawn request. Linux accepts 2 MiB of arguments and environment, and JSON escapes may take six bytes
/// per byte.
const REQUEST_LEN_MAX: u32 = 12 * 1024 * 1024;

/// Signals to a warden that its session has ended. A half-close would not work, since poll(2) on macOS reports it as a
/// close.
pub(in super::super) const END_SESSION: u8 = 0;

/// Describes the child process that a warden is to start.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SpawnRequest {
    pub(in super::super) launch: Launch,
    pub(in super::super) installed: Option<InstalledProgram>,
    /// The state folder. The warden holds a shared lock on it until no process is left.
    pub(in super::super) folder: Option<PathBuf>,
    pub(in super::super) home: Option<HomePlan>,
    /// `None` for a run directory that the node need not know.
    pub(in super::super) run_name: Option<RunName>,
    /// The soft limit of open files.
    pub(in super::super) open_files: Option<u64>,
}

impl SpawnRequest {
    /// Encodes the request as a four-byte length and JSON.
    ///
    /// # Errors
    ///
    /// If it is larger than any system would accept.
    pub fn to_bytes(&self) -> io::Result<Vec<u8>> {
        let json = serde_json::to_vec(self)?;
        let len = u32::try_from(json.len()).ok().filter(|len| *len <= REQUEST_LEN_MAX);
        let len = len.ok_or_else(|| io::Error::from(io::ErrorKind::ArgumentListTooLong))?;
        Ok([&len.to_be_bytes()[..], &json].concat())
    }

    pub fn read(mut from: impl Read) -> io::Result<Self> {
        let mut len = [0; 4];
        from.read_exact(&mut len)?;
        let len = u32::from_be_bytes(len).min(REQUEST_LEN_MAX);
        let mut json = Vec::new();
        from.take(len.into()).read_to_end(&mut json)?;
        Ok(serde_json::from_slice(&json)?)
    }
}

/// A status message from a warden to the node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum WardenReport {
    /// The warden's own pid, which is its first report.
    Forked(i32),
    /// The child's pid.
    Started(i32),
    /// The child could not be started, with the `errno`.
    Failed(i32),
    /// The child could not be started. The cause follows as a text of this length.
    FailedWithText(i32),
    /// The child has exited, and the remaining processes are being killed.
    Ended(ExitStatus),
    /// The length of the JSON of a [`Denial`], which follows.
    Denied(i32),
}

impl WardenReport {
    pub(in super::super) const LEN: usize = 5;

    /// Sends the report. Never blocks, since the socket's buffer holds all reports. Errors mean that the node is gone,
    /// and are ignored.
    pub(super) fn send(self, mut control: &UnixStream) {
        let _ = control.write_all(&self.to_bytes());
    }

    pub fn to_bytes(self) -> [u8; Self::LEN] {
        let (tag, [a, b, c, d]) = match self {
            Self::Started(pid) => (0, pid.to_be_bytes()),
            Self::Failed(errno) => (1, errno.to_be_bytes()),
            Self::Ended(status) => (2, status.into_raw().to_be_bytes()),
            Self::Forked(pid) => (3, pid.to_be_bytes()),
            Self::FailedWithText(len) => (4, len.to_be_bytes()),
            Self::Denied(len) => (5, len.to_be_bytes()),
        };
        [tag, a, b, c, d]
    }

    pub fn from_bytes([tag, number @ ..]: [u8; Self::LEN]) -> Option<Self> {
        let number = i32::from_be_bytes(number);
        match tag {
            0 => Some(Self::Started(number)),
            1 => Some(Self::Failed(number)),
            2 => Some(Self::Ended(ExitStatus::from_raw(number))),
            3 => Some(Self::Forked(number)),
            4 => Some(Self::FailedWithText(number)),
            5 => Some(Self::Denied(number)),
            _ => None,
        }
    }
}

pub(super) fn send_failure(mut control: &UnixStream, error: &io::Error) {
    if let Some(errno) = error.raw_os_error() {
        return WardenReport::Failed(errno).send(control);
    }
    let text = error.to_string();
    WardenReport::FailedWithText(text.len() as i32).send(control);
    let _ = control.write_all(text.as_bytes());
}

/// Makes a single write, because the warden's other thread uses the socket too.
pub(super) fn send_denial(mut control: &UnixStream, denial: &Denial) {
    let Ok(json) = serde_json::to_vec(denial) else { return };
    let report = WardenReport::Denied(json.len() as i32).to_bytes();
    let _ = control.write_all(&[&report[..], &json].concat());
}

/// Sends the guardian the descriptors for one child: the control socket, and the child's stdin, stdout and
/// stderr.
pub(in super::super) fn send_descriptors(
    guardian: BorrowedFd<'_>,
    descriptors: [BorrowedFd<'_>; 4],
) -> io::Result<()> {
    let descriptors = descriptors.map(|descriptor| descriptor.as_raw_fd());
    let data = [IoSlice::new(&[0])];
    let rights = [ControlMessage::ScmRights(&descriptors)];
    sendmsg::<()>(guardian.as_raw_fd(), &data, &rights, MsgFlags::empty(), None)?;
    Ok(())
}

/// Receives the descriptors for the next child. Returns `None` if the node is gone.
pub(super) fn recv_descriptors(node: &UnixStream) -> io::Result<Option<(UnixStream, [OwnedFd; 3])>> {
    let (mut byte, mut control_buffer) = ([0], cmsg_space!([RawFd; 4]));
    let mut data = [IoSliceMut::new(&mut byte)];
    let message = recvmsg::<()>(node.as_raw_fd(), &mut data, Some(&mut control_buffer), MsgFlags::empty())?;
    if message.bytes == 0 {
        return Ok(None);
    }

    let mut received = Vec::new();
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(descriptors) = part {
            received.extend(descriptors.into_iter().map(into_owned_fd));
        }
    }

    // The guardian has one thread, so nothing is spawned before the flag is set.
    for descriptor in &received {
        fcntl(descriptor, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    }

    let received = <[OwnedFd; 4]>::try_from(received);
    let [control, pipes @ ..] =
        received.map_err(|_| io::Error::other("expected four descriptors for a child"))?;
    Ok(Some((control.into(), pipes)))
}

#[expect(unsafe_code, reason = "nix gives received descriptors as numbers")]
fn into_owned_fd(descriptor: RawFd) -> OwnedFd {
    // SAFETY: the kernel has just created this descriptor for this process, so nothing else owns it.
    unsafe { OwnedFd::from_raw_fd(descriptor) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    #[test]
    fn spawn_requests_and_reports_round_trip() {
        let launch = Launch {
            program: "server".to_owned(),
            arguments: vec!["--stdio".to_owned(), "\"\n".to_owned()],
            env: [("KEY".to_owned(), "ä=b".to_owned())].into(),
            ..Launch::default()
        };

        let request = SpawnRequest {
            launch,
            folder: Some("/state".into()),
            open_files: Some(1_024),
            ..Default::default()
        };
        let sent = request.to_bytes().expect("a short request");
        assert_eq!(SpawnRequest::read(&sent[..]).expect("a valid request"), request);
        assert!(SpawnRequest::read(&sent[..sent.len() - 1]).is_err(), "a truncated request is invalid");
        for report in
            [WardenReport::Started(77), WardenReport::Failed(2), WardenReport::Ended(ExitStatus::from_raw(9))]
        {
            assert_eq!(WardenReport::from_bytes(report.to_bytes()), Some(report));
        }
        assert_eq!(WardenReport::from_bytes([255, 0, 0, 0, 0]), None);
    }

    #[test]
    fn rejects_oversized_spawn_request() {
        let arguments = vec!["\0".repeat(REQUEST_LEN_MAX as usize / 6)];
        let launch = Launch { arguments, ..Launch::default() };
        let request = SpawnRequest { launch, ..Default::default() };
        let error = request.to_bytes().expect_err("too long");
        assert_eq!(error.kind(), io::ErrorKind::ArgumentListTooLong);
    }

    #[test]
    fn descriptors_arrive_in_order_followed_by_eof() {
        let (node, guardian) = UnixStream::pair().expect("a socket pair");
        let (control, mut warden) = UnixStream::pair().expect("a socket pair");
        let (mut stdin_end, stdin) = UnixStream::pair().expect("a socket pair");
        let (_stdout_end, stdout) = UnixStream::pair().expect("a socket pair");
        let descriptors = [control.as_fd(), stdin.as_fd(), stdout.as_fd(), stdout.as_fd()];
        send_descriptors(node.as_fd(), descriptors).expect("sent");
        drop(node);

        let (mut control, [stdin, ..]) = recv_descriptors(&guardian).expect("received").expect("one child");
        control.write_all(b"a").expect("written");
        stdin_end.write_all(b"b").expect("written");
        let (mut first, mut second) = ([0], [0]);
        warden.read_exact(&mut first).expect("read");
        UnixStream::from(stdin).read_exact(&mut second).expect("read");
        assert_eq!((&first, &second), (b"a", b"b"));
        assert!(recv_descriptors(&guardian).expect("no error").is_none(), "the node is gone");
    }
}
