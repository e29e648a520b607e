//! The harness for tests with real processes, sockets and SDK clients.
//!
//! Most tests start servers with [`upstream`] and nodes with [`cluster`], call them with [`mcp`], and poll for
//! conditions with [`wait`]. Tests that use anything from [`prepared`] belong to the second tier (docs/internals/testing.md).

pub mod balancer;
pub mod binaries;
pub mod browser;
pub mod chromium;
pub mod clients;
pub mod cluster;
pub mod conformance;
pub mod cpu;
pub mod gate;
pub mod haproxy;
pub mod http;
pub mod http_sse;
pub mod https;
pub mod issuer;
pub mod keep_alive;
pub mod late_server;
pub mod marked;
pub mod mcp;
pub mod metrics;
pub mod name_server;
pub mod nginx;
pub mod places;
pub mod ports;
pub mod preload;
pub mod prepared;
pub mod process;
pub mod prometheus;
pub mod recorder;
mod refusal;
pub mod route;
pub mod seaweedfs;
pub mod server;
mod status;
mod steps;
pub mod system;
mod takeover;
pub mod tours;
pub mod traefik;
pub mod upstream;
pub mod wait;

pub use balancer::Balancer;
pub use binaries::run_ringway;
pub use clients::{DriverConfig, Sdk, Tool};
pub use cluster::{Cluster, Node, Plan};
pub use cpu::Cost;
pub use gate::Gate;
pub use http::{HttpResponse, Stream};
pub use http_sse::SseClient;
pub use https::Authority;
pub use issuer::Issuer;
pub use mcp::Session;
pub use recorder::Recorder;
pub use refusal::Refusal;
pub use route::Route;
pub use upstream::Upstream;
pub use wait::{wait_for, wait_until};

/// The `edition` that gives 0.8.0 the defaults of this build.
pub const EDITION: &str = "2027.3";
