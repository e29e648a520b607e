//! Messages for operator queries about the service: the calls of routes, the stderr of servers, and callers' names.
//! The limits keep each response within one frame.

use super::{FrameKind, WireMessage};
use crate::encoding::{Field, FieldReader, FieldWriter};
use crate::id::{Principal, RouteId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Requests the calls that have entered the cluster at a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetRouteCalls {
    pub routes: Vec<RouteId>,
}

impl GetRouteCalls {
    pub const ROUTES_MAX: usize = 50;
}

/// The calls of the last minute, in the order of the requested routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteCallsListed {
    pub routes: Vec<RouteCalls>,
}

/// The calls of one route in some period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteCalls {
    /// The number of calls by their rounded duration in microseconds.
    pub durations: BTreeMap<u32, u64>,
    pub errors: u64,
    /// Requests of any kind that Ringway answered without an upstream.
    pub refused: u64,
}

impl RouteCalls {
    pub fn count(&self) -> u64 {
        self.durations.values().sum()
    }

    /// Adds another node's calls.
    pub fn merge(&mut self, other: &Self) {
        self.errors += other.errors;
        self.refused += other.refused;
        for (duration_us, count) in &other.durations {
            *self.durations.entry(*duration_us).or_default() += count;
        }
    }

    /// Returns the duration that `percent` of the calls did not exceed; `None` without calls.
    pub fn percentile_us(&self, percent: u64) -> Option<u32> {
        let rank = (self.count() * percent).div_ceil(100);
        let mut seen = 0;
        for (duration_us, count) in &self.durations {
            seen += count;
            if seen >= rank {
                return Some(*duration_us);
            }
        }
        None
    }
}

/// Requests the recent stderr of a route's child processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetStderr {
    pub route: RouteId,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StderrListed {
    /// The lines that the server has written to stderr, oldest first.
    pub lines: Vec<StderrLine>,
}

impl StderrListed {
    pub const LINES_MAX: usize = 100;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StderrLine {
    /// Milliseconds since the Unix epoch, by the sender's clock.
    pub at_ms: u64,
    /// The child's name in the node's log.
    pub child: String,
    pub text: String,
    #[serde(skip)]
    pub caller: Option<Principal>,
}

impl StderrLine {
    pub const CHARS_MAX: usize = 300;
}

/// Requests the names of callers that a node has authenticated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetCallerNames {
    pub callers: Vec<Principal>,
}

impl GetCallerNames {
    pub const CALLERS_MAX: usize = 100;
}

/// How operators know a caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerName {
    /// The name from which the caller's principal derives, such as a token's subject.
    pub name: String,
    pub alias: Option<CallerAlias>,
}

/// The value of a route's `caller_claim`. Users can be renamed, so the greater of two values is the current one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallerAlias {
    /// The Unix time at which the token with this alias was issued.
    pub as_of_s: u64,
    pub text: String,
}

/// Omits the callers that the node does not know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerNamesListed {
    pub names: Vec<(Principal, String)>,
    /// The aliases, by the position in `names`.
    #[serde(skip)]
    pub aliases: BTreeMap<usize, CallerAlias>,
}

impl CallerNamesListed {
    pub const NAME_CHARS_MAX: usize = 128;

    pub fn new(callers: Vec<(Principal, CallerName)>) -> Self {
        let aliases =
            callers.iter().enumerate().filter_map(|(index, (_, known))| Some((index, known.alias.clone()?)));
        Self {
            aliases: aliases.collect(),
            names: callers.into_iter().map(|(caller, known)| (caller, known.name)).collect(),
        }
    }

    pub fn into_callers(self) -> impl Iterator<Item = (Principal, CallerName)> {
        let Self { names, mut aliases } = self;
        (0..)
            .zip(names)
            .map(move |(index, (caller, name))| (caller, CallerName { name, alias: aliases.remove(&index) }))
    }
}

wire_messages!(GetRouteCalls, RouteCallsListed, GetStderr, GetCallerNames);

impl WireMessage for StderrListed {
    const KIND: FrameKind = FrameKind::StderrListed;

    fn write_fields(&self, fields: &mut FieldWriter<'_>) {
        fields.add(Field::StderrCallers, &Vec::from_iter(self.lines.iter().map(|line| line.caller)));
    }

    fn apply_fields(&mut self, fields: FieldReader<'_>) {
        let callers: Vec<Option<Principal>> = fields.get(Field::StderrCallers).unwrap_or_default();
        for (line, caller) in self.lines.iter_mut().zip(callers) {
            line.caller = caller;
        }
    }
}

impl WireMessage for CallerNamesListed {
    const KIND: FrameKind = FrameKind::CallerNamesListed;

    fn write_fields(&self, fields: &mut FieldWriter<'_>) {
        if !self.aliases.is_empty() {
            fields.add(Field::CallerAliases, &self.aliases);
        }
    }

    fn apply_fields(&mut self, fields: FieldReader<'_>) {
        self.aliases = fields.get(Field::CallerAliases).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::codec::encode_frame;
    use crate::wire::codec::tests::assert_golden;

    #[test]
    fn service_queries_match_golden_bytes() {
        assert_golden(&GetRouteCalls { routes: vec![RouteId(7)] }, "0127000000020107");
        let calls = RouteCalls { durations: [(9, 4)].into(), errors: 2, refused: 3 };
        assert_golden(&RouteCallsListed { routes: vec![calls] }, "012800000006010109040203");
        assert_golden(&GetStderr { route: RouteId(7) }, "01290000000107");
        let line = StderrLine { at_ms: 5, child: "a".into(), text: "b".into(), caller: None };
        assert_golden(&StderrListed { lines: vec![line] }, "012a0000000a01050161016214020100");
        let (caller, hex) = (Principal([7; 16]), "07".repeat(16));
        assert_golden(&GetCallerNames { callers: vec![caller] }, &format!("012b0000001101{hex}"));
        let names = vec![(caller, CallerName { name: "a".into(), alias: None })];
        assert_golden(&CallerNamesListed::new(names), &format!("012c0000001301{hex}0161"));
    }

    #[test]
    fn largest_responses_fit_a_frame() {
        let text = |chars| char::MAX.to_string().repeat(chars);
        let line = StderrLine {
            at_ms: u64::MAX,
            child: text(8),
            text: text(StderrLine::CHARS_MAX),
            caller: Some(Principal([7; 16])),
        };
        let lines = vec![line; StderrListed::LINES_MAX];
        assert!(encode_frame(&StderrListed { lines }).is_ok());

        let name = text(CallerNamesListed::NAME_CHARS_MAX);
        let name = (
            Principal([255; 16]),
            CallerName { alias: Some(CallerAlias { as_of_s: u64::MAX, text: name.clone() }), name },
        );
        let names = vec![name; GetCallerNames::CALLERS_MAX];
        assert!(encode_frame(&CallerNamesListed::new(names)).is_ok());

        let durations = (0..128).map(|bucket| (u32::MAX - bucket, u64::MAX)).collect();
        let routes = vec![RouteCalls { durations, ..RouteCalls::default() }; GetRouteCalls::ROUTES_MAX];
        assert!(encode_frame(&RouteCallsListed { routes }).is_ok());
    }

    #[test]
    fn percentiles_cover_the_calls_of_all_nodes() {
        let mut calls = RouteCalls::default();
        assert_eq!(calls.percentile_us(50), None);
        calls.merge(&RouteCalls { durations: [(10, 90)].into(), errors: 1, refused: 0 });
        calls.merge(&RouteCalls { durations: [(10, 8), (700, 2)].into(), errors: 2, refused: 4 });
        assert_eq!((calls.count(), calls.errors, calls.refused), (100, 3, 4));
        assert_eq!([98, 99].map(|percent| calls.percentile_us(percent)), [Some(10), Some(700)]);
    }
}
