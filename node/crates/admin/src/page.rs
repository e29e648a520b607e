//! Serves the dashboard: the HTML, CSS and JavaScript files of `page/`, compiled into the binary.
//!
//! The page fetches JSON from the admin endpoint, with the admin token if one is set. The files themselves contain no
//! cluster data, so they are served without the token. They load nothing from other sites.

use super::respond::text_response;
use hyper::StatusCode;
use hyper::header::{self, HeaderName, HeaderValue};
use ringway_http::response::Response;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";
const SVG: &str = "image/svg+xml";

macro_rules! file {
    ($kind:expr, $name:literal) => {
        (concat!("/page/", $name), $kind, include_str!(concat!("page/", $name)))
    };
}

/// Path, media type and content of each file. A test compares this with the folder.
const FILES: &[(&str, &str, &str)] = &[
    ("/", HTML, include_str!("page/index.html")),
    file!(SVG, "icon.svg"),
    file!(CSS, "colours.css"),
    file!(CSS, "page.css"),
    file!(JAVASCRIPT, "activity.js"),
    file!(JAVASCRIPT, "ask.js"),
    file!(JAVASCRIPT, "backup.js"),
    file!(JAVASCRIPT, "build.js"),
    file!(JAVASCRIPT, "calls.js"),
    file!(JAVASCRIPT, "chart.js"),
    file!(JAVASCRIPT, "circle.js"),
    file!(JAVASCRIPT, "colours.js"),
    file!(JAVASCRIPT, "commands.js"),
    file!(JAVASCRIPT, "events.js"),
    file!(JAVASCRIPT, "failures.js"),
    file!(JAVASCRIPT, "filter.js"),
    file!(JAVASCRIPT, "fit.js"),
    file!(JAVASCRIPT, "forwards.js"),
    file!(JAVASCRIPT, "headline.js"),
    file!(JAVASCRIPT, "lookup.js"),
    file!(JAVASCRIPT, "main.js"),
    file!(JAVASCRIPT, "members.js"),
    file!(JAVASCRIPT, "ring.js"),
    file!(JAVASCRIPT, "routes.js"),
    file!(JAVASCRIPT, "servers.js"),
    file!(JAVASCRIPT, "sessions.js"),
    file!(JAVASCRIPT, "shorten.js"),
    file!(JAVASCRIPT, "source.js"),
    file!(JAVASCRIPT, "states.js"),
    file!(JAVASCRIPT, "status.js"),
    file!(JAVASCRIPT, "stderr.js"),
    file!(JAVASCRIPT, "stream.js"),
    file!(JAVASCRIPT, "totals.js"),
    file!(JAVASCRIPT, "upstreams.js"),
    file!(JAVASCRIPT, "users.js"),
    file!(JAVASCRIPT, "views.js"),
    file!(JAVASCRIPT, "words.js"),
];

/// Content security policy: allows only these files, and forbids parsing text as HTML or script, because clients choose
/// some of the displayed names.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
     trusted-types 'none'";

const HEADERS: [(HeaderName, &str); 6] = [
    (header::CONTENT_SECURITY_POLICY, POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::X_FRAME_OPTIONS, "DENY"),
    (header::REFERRER_POLICY, "no-referrer"),
    // The files change with the node's version.
    (header::CACHE_CONTROL, "no-cache"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// Returns the dashboard file at `path`, if any.
pub(super) fn dashboard_asset(path: &str) -> Option<Response> {
    let (_, kind, content) = FILES.iter().find(|(file_path, _, _)| *file_path == path)?;
    let mut response = text_response(StatusCode::OK, kind, *content);
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    /// Returns every quoted string that follows `before`, such as `src="..."`.
    fn quoted<'a>(text: &'a str, before: &str, quote: char) -> Vec<&'a str> {
        let mut rest = text;
        let mut found = Vec::new();
        while let Some((_, behind)) = rest.split_once(before) {
            let (name, after) = behind.split_once(quote).expect("an open quote");
            found.push(name);
            rest = after;
        }
        found
    }

    #[test]
    fn served_files_match_page_folder() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/page");
        let entries = std::fs::read_dir(folder).expect("the folder of the page");
        let mut on_disk: Vec<String> = entries
            .map(|entry| entry.expect("an entry").file_name().into_string().expect("a plain name"))
            .map(|name| if name == "index.html" { "/".to_owned() } else { format!("/page/{name}") })
            .collect();
        let mut served: Vec<&str> = FILES.iter().map(|(path, _, _)| *path).collect();
        on_disk.sort_unstable();
        served.sort_unstable();
        assert_eq!(served, on_disk);
    }

    #[test]
    fn all_referenced_assets_are_served() {
        let html = FILES[0].2;
        let named = [quoted(html, "src=\"", '"'), quoted(html, "href=\"", '"')].concat();
        assert!(named.len() > 4, "{named:?}");
        for path in named.into_iter().filter(|path| !path.starts_with('#')) {
            assert!(dashboard_asset(&format!("/{path}")).is_some(), "{path} must be relative, for proxies");
        }
        for (path, _, script) in FILES.iter().filter(|(_, kind, _)| *kind == JAVASCRIPT) {
            for import in quoted(script, "from './", '\'') {
                assert!(dashboard_asset(&format!("/page/{import}")).is_some(), "{path} imports {import}");
            }
        }
    }

    #[test]
    fn page_has_no_external_urls_or_html_injection() {
        // The SVG namespace is the only external URL, and is never fetched.
        let svg = "http://www.w3.org/2000/svg";
        for (path, _, content) in FILES {
            let content = content.replace(svg, "");
            for forbidden in
                ["http:", "https:", "//cdn", "@import", "innerHTML", "outerHTML", "insertAdjacentHTML"]
            {
                assert!(!content.contains(forbidden), "{path} has {forbidden}");
            }
            for forbidden in
                ["document.write", "eval(", "new Function", " style=\"", " onclick=", "localStorage"]
            {
                assert!(!content.contains(forbidden), "{path} has {forbidden}");
            }
        }
    }

    #[test]
    fn policy_forbids_inline_script_and_style() {
        let response = dashboard_asset("/").expect("the page");
        let policy = response.headers()[header::CONTENT_SECURITY_POLICY].to_str().expect("plain text");
        assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
        assert!(!FILES[0].2.contains("<style") && !FILES[0].2.contains("<script>"));
        assert_eq!(response.headers()[header::CONTENT_TYPE], HTML);
        assert!(dashboard_asset("/page/../mod.rs").is_none() && dashboard_asset("/page/").is_none());
    }
}
