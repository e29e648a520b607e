//! The kinds of tool calls in the benchmark's mix, and their results.

use std::fmt;

use serde_json::{Value, json};

use cluster_tests::dice::SeededRng;

/// The sizes of results in bytes: a confirmation, a page of search hits, and a large file or table.
pub(super) const SIZES: [usize; 3] = [200, 15_000, 200_000];

/// A kind of tool call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Shape {
    /// The length of the response message.
    pub(super) len: usize,
    /// Whether the result's rows are `structuredContent`, instead of escaped text.
    pub(super) is_structured: bool,
    pub(super) is_event_stream: bool,
    /// Calls without a session use MCP 2026-07-28, and are never forwarded.
    pub(super) has_session: bool,
}

impl Shape {
    pub(super) fn all() -> impl Iterator<Item = Shape> {
        SIZES.into_iter().flat_map(|len| {
            (0..8).map(move |bits| Shape {
                len,
                is_structured: bits & 1 != 0,
                is_event_stream: bits & 2 != 0,
                has_session: bits & 4 == 0,
            })
        })
    }

    /// Returns the position in [`Shape::all`], by which a request asks for this shape.
    pub(super) fn index(self) -> usize {
        Shape::all().take_while(|shape| *shape != self).count()
    }

    /// Builds the response to request 1, with as many rows as fit. The rows' lengths vary, as in real data.
    pub(super) fn response(self) -> String {
        let mut rng = SeededRng::new(1);
        let (start, end) = match self.is_structured {
            true => (r#"[],"structuredContent":{"rows":["#, "]}}}"),
            false => (r#"[{"type":"text","text":"["#, r#"]"}]}}"#),
        };
        let mut json = format!(r#"{{"jsonrpc":"2.0","id":1,"result":{{"content":{start}"#);
        loop {
            let row = random_row(&mut rng).to_string();
            let row = if self.is_structured { row } else { row.replace('"', "\\\"") };
            if json.len() + row.len() + end.len() > self.len {
                let rows = json.trim_end_matches(',');
                return [rows, &" ".repeat(self.len - rows.len() - end.len()), end].concat();
            }
            json.extend([&row, ","]);
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let layout = if self.is_structured { "structured" } else { "text" };
        let format = if self.is_event_stream { "events" } else { "JSON" };
        let session = if self.has_session { "" } else { ", no session" };
        write!(f, "{}, {layout}, {format}{session}", format_size(self.len))
    }
}

pub(super) fn format_size(len: usize) -> String {
    if len < 1_000 { format!("{len} B") } else { format!("{} kB", len / 1_000) }
}

fn random_row(rng: &mut SeededRng) -> Value {
    const WORDS: [&str; 7] = ["login", "fails", "after", "an", "upgrade", "of", "billing"];
    let mut words =
        |count_max| -> Vec<_> { (0..=rng.below(count_max)).map(|_| WORDS[rng.below(WORDS.len())]).collect() };
    let (title, labels) = (words(6).join(" "), words(3));
    json!({ "id": rng.below(100_000), "title": title, "open": rng.below(2) == 0, "labels": labels })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_have_rows_and_exact_size() {
        for shape in Shape::all().filter(|shape| shape.has_session && !shape.is_event_stream) {
            let text = shape.response();
            let result = &serde_json::from_str::<Value>(&text).expect("JSON")["result"];
            let rows = match result["content"][0]["text"].as_str() {
                Some(escaped) => serde_json::from_str(escaped).expect("JSON"),
                None => result["structuredContent"]["rows"].clone(),
            };
            assert!(rows[0]["title"].is_string() && text.len() == shape.len, "{shape}");
        }
    }
}
