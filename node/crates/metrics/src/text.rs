//! The two text formats of `/metrics`: OpenMetrics 1.0, which the library writes, and Prometheus' older format, which
//! is the default.

use hyper::header;
use ringway_http::headers::Headers;
use ringway_text::is_unprintable;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsFormat {
    OpenMetrics,
    Plain,
}

impl MetricsFormat {
    /// Returns the format that the `Accept` header prefers. Prometheus lists both, with qualities.
    pub fn negotiate(headers: &Headers) -> Self {
        let lists = headers.get_all(header::ACCEPT).filter_map(|list| list.to_str().ok());
        let (mut open, mut plain) = (0.0_f32, 0.0_f32);
        for media_range in lists.flat_map(|list| list.split(',')) {
            let mut parts = media_range.split(';').map(str::trim);
            let kind = parts.next().unwrap_or_default().to_ascii_lowercase();
            let mut quality = 1.0_f32;
            let mut is_known = true;
            for (key, value) in parts.filter_map(|part| part.split_once('=')) {
                match key.trim().to_ascii_lowercase().as_str() {
                    "q" => quality = value.trim().parse().unwrap_or(0.0),
                    "version" => is_known = ["0.0.1", "1.0.0", "0.0.4"].contains(&value.trim()),
                    _ => {}
                }
            }
            match kind.as_str() {
                "application/openmetrics-text" if is_known => open = open.max(quality),
                "text/plain" | "text/*" | "*/*" => plain = plain.max(quality),
                _ => {}
            }
        }
        if open > plain { Self::OpenMetrics } else { Self::Plain }
    }

    pub fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Plain => "text/plain; version=0.0.4; charset=utf-8",
        }
    }

    /// Converts OpenMetrics to this format. In Prometheus' own format, descriptions of counters have the suffix
    /// `_total`, and there are no units and no end marker.
    pub(super) fn convert(self, text: String) -> String {
        let text = spell_infinity(&escape_label_values(&text));
        match self {
            Self::OpenMetrics => text,
            Self::Plain => to_prometheus_text(&text),
        }
    }
}

/// Spells out unprintable characters, so that the text is safe for a terminal. Only label values can contain such
/// characters, and the library escapes only their quotes, backslashes and line feeds.
fn escape_label_values(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if c != '\n' && is_unprintable(c) {
            escaped.push('\\'); // the formats write a backslash as two
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// The library writes an infinite value as `inf`, but the specification of Prometheus' format names only `+Inf`. A value
/// ends its line, which a label can't do.
fn spell_infinity(text: &str) -> String {
    text.replace(" inf\n", " +Inf\n")
}

fn to_prometheus_text(text: &str) -> String {
    let mut plain = String::with_capacity(text.len() + 1_024);
    let mut help = None;
    for line in text.lines() {
        if let Some(described) = line.strip_prefix("# HELP ") {
            help = described.split_once(' ');
        } else if let Some(described) = line.strip_prefix("# TYPE ") {
            let (name, kind) = described.split_once(' ').unwrap_or((described, "untyped"));
            let total = if kind == "counter" { "_total" } else { "" };
            if let Some((_, help)) = help.take().filter(|(described, _)| *described == name) {
                plain.push_str(&format!("# HELP {name}{total} {help}\n"));
            }
            plain.push_str(&format!("# TYPE {name}{total} {kind}\n"));
        } else if !line.starts_with('#') {
            plain.push_str(line);
            plain.push('\n');
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;

    fn negotiate(accept: &'static str) -> MetricsFormat {
        MetricsFormat::negotiate(&Headers::from_iter([(header::ACCEPT, HeaderValue::from_static(accept))]))
    }

    #[test]
    fn accept_header_selects_the_format() {
        let prometheus = "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.5,\
            application/openmetrics-text;version=0.0.1;q=0.4,text/plain;version=1.0.0;q=0.3,\
            text/plain;version=0.0.4;q=0.2,*/*;q=0.1";
        assert_eq!(negotiate(prometheus), MetricsFormat::OpenMetrics);
        assert_eq!(negotiate("application/openmetrics-text"), MetricsFormat::OpenMetrics);
        assert_eq!(
            negotiate("application/openmetrics-text;version=9.0.0,text/plain;q=0.1"),
            MetricsFormat::Plain
        );
        for plain in ["*/*", "text/plain", "application/openmetrics-text;q=0.1,text/plain", "text/html"] {
            assert_eq!(negotiate(plain), MetricsFormat::Plain, "{plain}");
        }
        assert_eq!(MetricsFormat::negotiate(&Headers::new()), MetricsFormat::Plain);
    }

    #[test]
    fn unprintable_label_values_are_escaped() {
        for format in [MetricsFormat::Plain, MetricsFormat::OpenMetrics] {
            let text = format.convert("a{x=\"\r\u{1b}\u{9b}\u{202e}\u{e9}\"} 1\n".to_owned());
            assert_eq!(text, concat!(r#"a{x="\\r\\u{1b}\\u{9b}\\u{202e}"#, "\u{e9}\"} 1\n"));
        }
    }

    #[test]
    fn plain_format_adds_total_suffix_to_descriptions() {
        let text = "# HELP a_b Help.\n# TYPE a_b counter\n# UNIT a_b s\na_b_total{x=\"# y\"} 1\n\
            # HELP c Help.\n# TYPE c gauge\nc 2\n# EOF\n";
        let expected = "# HELP a_b_total Help.\n# TYPE a_b_total counter\na_b_total{x=\"# y\"} 1\n\
            # HELP c Help.\n# TYPE c gauge\nc 2\n";
        assert_eq!(to_prometheus_text(text), expected);
    }
}
