//! Serves several MCP servers as one (docs/merging.md).
//!
//! A [`Merger`] is the server of one merged session, and a Streamable HTTP client of each member route, which it
//! reaches through a [`Gateway`]. Its only lasting state is the [`Ledger`] of member sessions, from which a merger on
//! another node continues.
//!
//! | module | role |
//! |---|---|
//! | [`merger`] | handles the client's messages |
//! | [`handshake`] | answers `initialize` |
//! | [`calls`] | forwards a request to the member that [`resolve`] finds |
//! | [`resources`] | asks the members that [`uris`] finds for a resource |
//! | [`links`], [`tasks`] | route URIs and task ids back to their member |
//! | [`lists`], [`joining`] | fetch and join the members' lists |
//! | [`cached_lists`] | answers for a member that is not open yet, from the node's [`list_cache`] |
//! | [`interner`] | stores equal lists once |
//! | [`omissions`] | tells the client what a list lacks, such as a member with [`obstacles`] |
//! | [`prefetch`] | lists stdio members before any client connects, as two [`probes`] |
//! | [`tickets`] | lets the next merger continue a running call |
//! | [`refusals`] | passes a member's [`challenge`] on to the client |
//! | [`upkeep`] | opens a member's session and reads its notifications |
//! | [`member`], [`requests`] | exchange messages with one member |
//! | [`sessionless`] | serves clients without sessions, with the same lists, names and calls |
//! | [`encodings`] | keeps the released forms of what other nodes read |
//! | [`timers`] | lists every duration, with its reason |

mod absent;
mod accounts;
mod attendance;
mod cache_key;
mod cached_lists;
mod calls;
mod capabilities;
mod challenge;
mod context;
mod encodings;
mod gateway;
mod handshake;
mod inbound;
mod interner;
mod joining;
mod ledger;
mod links;
mod list_cache;
mod list_items;
mod lists;
mod losses;
mod marks;
mod member;
mod member_by_key;
mod member_ids;
mod merger;
mod names;
mod obstacles;
mod omissions;
mod pages;
mod patterns;
mod pins;
mod prefetch;
mod probes;
mod refusals;
mod reply;
mod requests;
mod resolve;
mod resources;
mod rules;
mod schema_refs;
mod schemas;
mod sessionless;
mod shapes;
mod stalls;
mod startup;
mod task_ids;
mod tasks;
mod tickets;
mod timers;
mod upkeep;
mod uris;
mod watched;
mod well_formed;

pub use accounts::Enrollment;
pub use attendance::{Attendance, is_unattended};
pub use cache_key::can_prepare;
pub use gateway::{BoxFuture, CallerRejected, Client, Gateway, MemberEvent, MemberRequest, ServedElsewhere};
pub use interner::share_list;
pub use ledger::{Ledger, LedgerOwner};
pub use list_cache::{ExportedEntry, ListCache};
pub use merger::Merger;
pub use prefetch::ListPrefetches;
pub use rules::TOOL_DENIED;
pub use sessionless::late_lists::{LateList, LateLists};
pub use sessionless::server::serve_sessionless;
pub use shapes::find_invalid_tool;
pub use tickets::resume_request;
