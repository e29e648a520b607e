//! The standard header names that every call reads or writes.

use super::KnownName;

pub const ACCEPT_ENCODING: KnownName = KnownName::new("accept-encoding");
pub const AUTHORIZATION: KnownName = KnownName::new("authorization");
pub const CONNECTION: KnownName = KnownName::new("connection");
pub const CONTENT_LENGTH: KnownName = KnownName::new("content-length");
pub const CONTENT_TYPE: KnownName = KnownName::new("content-type");
pub const COOKIE: KnownName = KnownName::new("cookie");
pub const DATE: KnownName = KnownName::new("date");
pub const EXPECT: KnownName = KnownName::new("expect");
pub const HOST: KnownName = KnownName::new("host");
pub const ORIGIN: KnownName = KnownName::new("origin");
pub const SET_COOKIE: KnownName = KnownName::new("set-cookie");
pub const TE: KnownName = KnownName::new("te");
pub const TRAILER: KnownName = KnownName::new("trailer");
pub const TRANSFER_ENCODING: KnownName = KnownName::new("transfer-encoding");
pub const UPGRADE: KnownName = KnownName::new("upgrade");
pub const VIA: KnownName = KnownName::new("via");
