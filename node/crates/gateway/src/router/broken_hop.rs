//! Fetches the response to a call whose hop has broken from the node that runs the call. That node may have lost the
//! session meanwhile, but the session's next owner can neither finish the call nor, usually, repeat it.

use super::search::mark_forwarded;
use super::{RouteError, Router};
use crate::kept_calls::CallKey;
use crate::kept_calls::fetch::{FetchError, Holder};
use crate::routed_request::{RoutedRequest, hop_encoding};
use proto::id::Tag;
use proto::wire::{Reason, Refusal};
use ringway_http::response::Response;

impl Router {
    /// Replaces the `failure` of a search by the response that `node` has kept, as long as that node may return.
    pub(super) async fn fetch_response(
        &self,
        request: &RoutedRequest,
        node: Tag,
        failure: RouteError,
    ) -> Result<Response, RouteError> {
        if matches!(failure, RouteError::Refused(Refusal::Gone(_))) {
            return Err(failure);
        }
        match self
            .kept_calls
            .open(Holder::Only(node), CallKey::Request(request.uid), 0)
            .await
            .map_err(FetchError::refusal)
        {
            Ok(mut response) => {
                hop_encoding::decode_response(response.parts_mut().0);
                request.sent.record_sender(node);
                Ok(mark_forwarded(response, false))
            }
            Err(Refusal::Undelivered { reason: Reason::OwnerBroke | Reason::AnswerLost, .. }) => Err(failure),
            Err(refusal) => Err(RouteError::Refused(refusal)),
        }
    }
}
