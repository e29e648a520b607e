//! Tells refused users from strangers, for the operators' reports. Nothing here grants access.

use crate::front::state::Front;
use hyper::header::{ACCEPT, AUTHORIZATION};
use proto::id::Principal;
use ringway_config::{Auth, Route};
use ringway_http::headers::SESSION_ID;
use ringway_http::request::Request;
use ringway_log::request_context;
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The hashes of the latest addresses from which users have come through a trusted proxy.
#[derive(Debug)]
pub(in crate::front) struct UserAddresses([AtomicU64; 256]);

impl Default for UserAddresses {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl UserAddresses {
    pub(super) fn insert(&self, address: IpAddr) {
        let (slot, hash) = self.slot(address);
        if slot.load(Relaxed) != hash {
            slot.store(hash, Relaxed);
        }
    }

    fn contains(&self, address: IpAddr) -> bool {
        let (slot, hash) = self.slot(address);
        slot.load(Relaxed) == hash
    }

    fn slot(&self, address: IpAddr) -> (&AtomicU64, u64) {
        let hash = foldhash::quality::FixedState::default().hash_one(address);
        (&self.0[hash as usize % self.0.len()], hash)
    }
}

/// Every JSON Web Token begins with `{"` in base64.
const JWT_START: &[u8] = b"Bearer eyJ";

impl Front {
    /// Returns whether a refused request looks like a user's. Also records its caller, if that is known.
    #[cold]
    pub(in crate::front) fn recognize_user(&self, route: Option<&Route>, request: &Request) -> bool {
        if request_context::current().is_some_and(|context| context.caller().is_some()) {
            return true;
        }
        if let Some(caller) = self.caller_of_session(request).or_else(|| self.holder_of_key(request)) {
            request_context::set_caller(caller);
            return true;
        }

        let Some(route) = route else { return false };
        let has_jwt =
            request.headers.get(AUTHORIZATION).is_some_and(|value| value.as_bytes().starts_with(JWT_START));
        match route.auth.as_deref() {
            None | Some(Auth::Header(_)) => is_mcp_client(request),
            Some(Auth::Jwt(_) | Auth::ApiKeys(..)) => has_jwt && route.jwt().is_some(),
        }
    }

    /// Returns whether a proxy may have removed the credentials of a user at the address `client`.
    #[cold]
    pub(super) fn has_lost_credentials(&self, client: IpAddr, request: &Request) -> bool {
        !request.headers.contains_key(AUTHORIZATION)
            && is_mcp_client(request)
            && self.user_addresses.contains(client)
    }

    fn caller_of_session(&self, request: &Request) -> Option<Principal> {
        let id = self.cluster.seal_keys().open(request.headers.get(SESSION_ID)?.to_str().ok()?).ok()?;
        Some(id.birth.principal).filter(|caller| *caller != Principal::ANYONE)
    }

    fn holder_of_key(&self, request: &Request) -> Option<Principal> {
        self.routes.iter().find_map(|route| self.auth.api_keys(route)?.holder_of(&request.headers))
    }
}

pub(in crate::front) fn is_mcp_client(request: &Request) -> bool {
    let types = request.headers.get(ACCEPT).and_then(|types| types.to_str().ok());
    types.is_some_and(|types| types.contains("text/event-stream"))
}
