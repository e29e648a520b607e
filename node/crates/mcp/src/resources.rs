//! Decides which resources a subscription covers.

/// The characters that separate the levels of a URL's path, and of a URN.
const LEVEL_SEPARATORS: [char; 2] = ['/', ':'];

/// Returns whether `updated` is the subscribed resource or one of its sub-resources.
pub fn subscription_covers(subscribed: &str, updated: &str) -> bool {
    updated.strip_prefix(subscribed).is_some_and(|rest| {
        rest.is_empty()
            || subscribed.ends_with(LEVEL_SEPARATORS)
            || rest.starts_with(LEVEL_SEPARATORS)
            || rest.starts_with(['#', '?'])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_covers_only_whole_segments() {
        for updated in ["note://1", "note://1/a", "note://1:a", "note://1#a", "note://1?a"] {
            assert!(subscription_covers("note://1", updated), "{updated}");
        }
        for updated in ["note://10", "note://1.bak", "note://1-a", "note://"] {
            assert!(!subscription_covers("note://1", updated), "{updated}");
        }
        assert!(subscription_covers("file:///a/", "file:///a/b"));
        assert!(!subscription_covers("", "note://1"));
    }
}
