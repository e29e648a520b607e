//! Parses sizes with a unit, such as "512MiB" or "1.5 GB".

use super::raw::{ConfigErrors, ConfigTable, Located};
use bytesize::{ByteSize, MB};

/// Reads a size in bytes. One below a megabyte is an error, because its unit was most likely forgotten.
pub(super) fn read_size(
    table: &mut ConfigTable<'_>,
    key: &'static str,
    errors: &mut ConfigErrors,
) -> Option<Located<u64>> {
    let Located { value, location } = table.take_number_or_string(key, errors)?;
    let size = parse_size(&value);
    if size.is_none() {
        let expected = "a size of at least 1 MB, such as \"512MiB\" or \"1.5GB\"";
        errors.add(location, format!("{key} {value:?} is not {expected}"));
    }
    Some(Located { value: size?, location })
}

fn parse_size(text: &str) -> Option<u64> {
    parse_bytes(text).filter(|size| (MB..=i64::MAX.cast_unsigned()).contains(size))
}

pub(super) fn parse_bytes(text: &str) -> Option<u64> {
    text.trim().parse().ok().map(|ByteSize(size)| size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_usual_spellings_only() {
        for text in ["512MiB", "512Mi", " 512 mib ", "0.5GiB", "536870912"] {
            assert_eq!(parse_size(text), Some(512 << 20), "{text}");
        }
        for text in ["1500M", "1500m", "1.5 GB"] {
            assert_eq!(parse_size(text), Some(1_500_000_000), "{text}");
        }
        for text in ["", "0", "512", "MiB", "-1G", "1,5G", "50%", "1G 512M", "99999999999PB"] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }
}
