//! `ringway tools` and `ringway call`.

pub(crate) mod call;
mod target;
pub(crate) mod tools;
