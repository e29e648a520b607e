//! The fields by which operators know a session, a call or a failure, and the filter on those fields.

use serde::{Deserialize, Serialize};

/// Who has used what. Each view has these fields under these names.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Attribution {
    /// The caller's hash.
    pub caller: Option<String>,
    pub caller_name: Option<String>,
    pub route: Option<String>,
    /// The merged route through which `route` was used.
    pub via: Option<String>,
    pub tool: Option<String>,
    /// `URL`, `URL at ADDRESS` if the URL's name has several, and then `via NODE` if only that node reaches the replica.
    pub replica: Option<String>,
}

/// Narrows a view, in an operator's words. The fields are both flags and query parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    pub caller: Option<String>,
    pub route: Option<String>,
    pub tool: Option<String>,
    pub replica: Option<String>,
}

impl Filter {
    /// Takes a query parameter. Returns `false` if it is not one of a filter.
    pub fn set(&mut self, key: &str, value: &str) -> bool {
        let field = match key {
            "caller" => &mut self.caller,
            "route" => &mut self.route,
            "tool" => &mut self.tool,
            "replica" => &mut self.replica,
            _ => return false,
        };
        *field = Some(value.trim().to_owned());
        true
    }

    /// Returns the query parameters.
    pub fn pairs(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let Self { caller, route, tool, replica } = self;
        let all = [("caller", caller), ("route", route), ("tool", tool), ("replica", replica)];
        all.into_iter().filter_map(|(key, value)| Some((key, value.as_deref()?)))
    }
}
