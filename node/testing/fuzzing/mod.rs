//! Fuzz targets for the parsers of untrusted input. Each takes bytes and panics if an invariant is violated. Used by
//! the fuzz crate (`cluster-tests/fuzz`) and by a short run in the tests; not part of the binary.
//!
//! [`TARGETS`] is the only list: the fuzz crate's binaries and the corpus folders are checked against it.

mod codec;
mod config;
mod credentials;
mod cuts;
mod events;
mod headers;
mod heads;
mod ids;
mod import;
mod lines;
mod logins;
mod modern;
mod peers;
mod reference;
mod requests;
mod responses;
mod rpc;
mod urls;

pub use codec::codec;
pub use config::config;
pub use credentials::credentials;
pub use events::events;
pub use headers::headers;
pub use heads::heads;
pub use ids::{names, seal};
pub use import::import;
pub use lines::lines;
pub use logins::logins;
pub use modern::modern;
pub use peers::peers;
pub use requests::requests;
pub use responses::responses;
pub use rpc::rpc;
pub use urls::urls;

/// A fuzz target, with the settings for generating its inputs.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    pub name: &'static str,
    pub run: fn(&[u8]),
    /// The dictionary from which inputs are assembled.
    pub tokens: &'static [&'static str],
    /// The maximum length of mutated inputs. Deeply nested and wide inputs are far longer.
    pub len_max: usize,
}

pub const TARGETS: &[Target] = &[
    Target { name: "codec", run: codec, tokens: codec::TOKENS, len_max: 1_024 },
    Target { name: "config", run: config, tokens: config::TOKENS, len_max: 1_024 },
    Target { name: "credentials", run: credentials, tokens: credentials::TOKENS, len_max: 512 },
    Target { name: "events", run: events, tokens: events::TOKENS, len_max: 1_024 },
    Target { name: "headers", run: headers, tokens: headers::TOKENS, len_max: 512 },
    Target { name: "heads", run: heads, tokens: heads::TOKENS, len_max: 1_024 },
    Target { name: "import", run: import, tokens: import::TOKENS, len_max: 1_024 },
    Target { name: "lines", run: lines, tokens: lines::TOKENS, len_max: 512 },
    Target { name: "logins", run: logins, tokens: logins::TOKENS, len_max: 512 },
    Target { name: "modern", run: modern, tokens: modern::TOKENS, len_max: 2_048 },
    Target { name: "names", run: names, tokens: ids::TOKENS, len_max: 512 },
    Target { name: "peers", run: peers, tokens: peers::TOKENS, len_max: 512 },
    Target { name: "requests", run: requests, tokens: requests::TOKENS, len_max: 512 },
    Target { name: "responses", run: responses, tokens: responses::TOKENS, len_max: 512 },
    Target { name: "rpc", run: rpc, tokens: rpc::TOKENS, len_max: 2_048 },
    Target { name: "seal", run: seal, tokens: ids::TOKENS, len_max: 512 },
    Target { name: "urls", run: urls, tokens: urls::TOKENS, len_max: 512 },
];
