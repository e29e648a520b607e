//! Messages for the operator query about the resources that stdio servers use.

use crate::id::{Principal, RouteId};
use serde::{Deserialize, Serialize};

/// Requests a node's totals, and the `limit` servers that use the most of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetUsage {
    pub order: UsageOrder,
    pub limit: u16,
}

impl GetUsage {
    /// Keeps the response within one frame.
    pub const LIMIT_MAX: u16 = 1_000;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UsageOrder {
    Memory,
    Cpu,
    Disk,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReport {
    pub node: NodeUsage,
    pub servers: Vec<ChildUsage>,
}

/// The totals of a node, including the servers that its report omits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUsage {
    /// `None` if the node can't measure its memory.
    pub memory: Option<MemoryUsage>,
    pub servers: u32,
    pub servers_memory_bytes: u64,
    pub servers_millicores: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryUsage {
    pub used_bytes: u64,
    pub limit_bytes: u64,
    /// Where the limit comes from.
    pub source: String,
}

/// One stdio server, with all its descendants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChildUsage {
    pub route: RouteId,
    pub caller: Option<Principal>,
    /// The child's name in the node's log.
    pub child: String,
    pub pid: i32,
    pub memory_bytes: u64,
    /// The recent CPU load.
    pub millicores: u32,
    pub cpu_time_ms: u64,
    pub disk_bytes: u64,
    pub age_s: u64,
}

wire_messages!(GetUsage, UsageReport);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::codec::encode_frame;
    use crate::wire::codec::tests::assert_golden;

    fn report(servers: Vec<ChildUsage>) -> UsageReport {
        let memory = Some(MemoryUsage { used_bytes: 2, limit_bytes: 3, source: "a".into() });
        let node = NodeUsage { memory, servers: 4, servers_memory_bytes: 5, servers_millicores: 6 };
        UsageReport { node, servers }
    }

    #[test]
    fn usage_messages_match_golden_bytes() {
        assert_golden(&GetUsage { order: UsageOrder::Cpu, limit: 7 }, "012f000000020107");
        let server = ChildUsage {
            route: RouteId(7),
            caller: None,
            child: "b".into(),
            pid: 4,
            memory_bytes: 9,
            millicores: 10,
            cpu_time_ms: 11,
            disk_bytes: 12,
            age_s: 13,
        };
        assert_golden(&report(vec![server]), "0130000000130102030161040506010700016208090a0b0c0d");
    }

    #[test]
    fn largest_report_fits_a_frame() {
        let server = ChildUsage {
            route: RouteId(u32::MAX),
            caller: Some(Principal([255; 16])),
            child: format!("child-{}", u64::MAX),
            pid: i32::MAX,
            memory_bytes: u64::MAX,
            millicores: u32::MAX,
            cpu_time_ms: u64::MAX,
            disk_bytes: u64::MAX,
            age_s: u64::MAX,
        };
        let report = report(vec![server; GetUsage::LIMIT_MAX.into()]);
        assert!(encode_frame(&report).is_ok());
    }
}
