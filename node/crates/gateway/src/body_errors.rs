//! Says why a response has broken off.

use proto::wire::Reason;
use ringway_http::body::BodyError;

/// Maps a body error to the reason reported to the client.
pub(crate) fn error_reason(error: BodyError) -> Reason {
    match error {
        BodyError::Upstream | BodyError::Client | BodyError::NoMemory | BodyError::Response => {
            Reason::UpstreamBroke
        }
        BodyError::Hop | BodyError::Moved | BodyError::Displaced => Reason::OwnerBroke,
        BodyError::CallTimeout => Reason::CallTimeout,
        BodyError::Withdrawn => Reason::AccessWithdrawn,
    }
}
