//! Shares the lists of merged routes' members between nodes: [`prefetch`] fetches them ahead of clients, [`copies`]
//! sends them to the other nodes, and [`late`] announces a list that has missed its request.

pub mod copies;
pub mod late;
pub mod prefetch;
