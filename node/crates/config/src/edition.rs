//! The `edition` setting. It selects nothing, but states that the operator has accepted today's defaults, which the
//! check for [earlier defaults](crate::earlier_defaults) relies on.

use super::raw::{ConfigErrors, ConfigTable, Located};

/// The name under which Ringway 0.8.0 has today's defaults.
pub(crate) const EDITION: &str = "2027.3";

/// Returns whether `flag`, the variable or the file names the edition.
pub(super) fn read(table: &mut ConfigTable<'_>, flag: Option<&str>, errors: &mut ConfigErrors) -> bool {
    let written = table.take_number_or_string("edition", errors);
    let setting = flag.map(|flag| Located { value: flag.to_owned(), location: None }).or(written);
    let Some(Located { value, location }) = setting else { return false };
    if value.trim() != EDITION {
        let step = format!("with Ringway 0.8.0, move all nodes to edition {EDITION}, and then upgrade");
        errors.add(
            location,
            format!("edition {value:?} was removed or never existed: {step} (docs/upgrades.md)"),
        );
    }
    true
}

#[cfg(test)]
mod tests {
    use crate::{Flags, load};

    #[test]
    fn only_the_last_edition_is_accepted() {
        for (text, flag, is_valid) in [
            ("edition = '2027.3'", None, true),
            ("edition = 2027.3", None, true),
            ("edition = 2027", Some("2027.3"), true),
            ("edition = 2026", None, false),
            ("edition = '2027.2'", None, false),
            ("", Some("2027.1"), false),
        ] {
            let flags = Flags { edition: flag.map(Into::into), ..Flags::default() };
            match load(Some(("node.toml".as_ref(), text)), flags) {
                Ok(_) => assert!(is_valid, "{text} {flag:?}"),
                Err(errors) => assert!(!is_valid && errors.to_string().contains("Ringway 0.8.0"), "{errors}"),
            }
        }
    }
}
