//! An error response to a request in a session.

/// The parts of an error response that tell it from another. Its text is left out, since that may differ for each request.
///
/// The status does not say whether the session is lost: servers report that with any status. It only says what is at
/// stake if the session is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub status: u16,
    /// The code of the JSON-RPC error in the body.
    pub code: Option<i64>,
    pub has_retry_after: bool,
}

impl Rejection {
    /// Returns a rejection without a body or headers.
    pub const fn bare(status: u16) -> Self {
        Self { status, code: None, has_retry_after: false }
    }

    /// Whether the status blames the client's credentials.
    pub(super) fn is_denial(self) -> bool {
        matches!(self.status, 401 | 403)
    }

    /// Whether the status asks the client to wait or to pay.
    pub(super) fn is_limit(self) -> bool {
        matches!(self.status, 402 | 408 | 409 | 423 | 425 | 429)
    }

    /// Whether a server may reject a working session like this on purpose, so that a new session must not evade it.
    pub fn is_deliberate(self) -> bool {
        self.is_denial() || self.is_limit()
    }
}
