//! Marks the id of an upstream session with the account that has opened it. Records and session ids carry the mark
//! along, so any owner of the session can tell that the account has changed.

use crate::account::Enrollment;
use std::fmt;

const MARK: &str = "~account~";
/// The id of every session of the stand-in.
pub const STAND_IN: &str = "ringway-unconnected";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkedId<'a> {
    /// The server's own id. Empty if a server without sessions has taken over from the stand-in.
    pub own: &'a str,
    pub enrollment: Enrollment,
    /// The revision that the server has chosen, which may differ from the one that the client got from the stand-in.
    pub revision: &'a str,
}

impl<'a> MarkedId<'a> {
    pub fn parse(id: &'a [u8]) -> Option<Self> {
        let (rest, revision) = std::str::from_utf8(id).ok()?.rsplit_once('~')?;
        let (rest, enrollment) = rest.split_at(rest.rfind('~')? + 1);
        Some(Self {
            own: rest.strip_suffix(MARK)?,
            enrollment: Enrollment(u64::from_str_radix(enrollment, 16).ok()?),
            revision,
        })
    }

    pub fn is_stand_in(self) -> bool {
        self.own == STAND_IN
    }

    /// Returns whether no server keeps anything for the session.
    pub fn is_stateless(self) -> bool {
        self.own.is_empty() || self.is_stand_in()
    }
}

impl fmt::Display for MarkedId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{MARK}{:x}~{}", self.own, self.enrollment.0, self.revision)
    }
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn any_id_of_a_server_survives_the_mark(own in "(~account~|[~a-f0-9])*", enrollment: u64, revision in "(2025-06-18)?") {
        let id = MarkedId { own: &own, enrollment: Enrollment(enrollment), revision: &revision };
        assert_eq!(MarkedId::parse(id.to_string().as_bytes()), Some(id));
    }
}
