//! Who a request comes from: [`authenticator`] checks credentials by route, [`stream_credential`] ends a stream with its
//! credential, [`blocks`] has the callers that operators refuse, [`directory`] finds callers' names, and
//! [`account_changes`] applies a change of a caller's account.

pub mod account_changes;
pub mod authenticator;
pub mod blocks;
pub mod directory;
pub mod stream_credential;
