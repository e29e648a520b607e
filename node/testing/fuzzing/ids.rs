//! Fuzz targets for sealed ids: only unmodified ids sealed by this cluster can be opened.

use proto::id::{
    Birth, ClusterSecret, Incarnation, NodeRef, Nonce, Principal, RouteId, SealKeys, Tag, UpstreamBirth,
    UpstreamTag, WrapKind, WrappedValue,
};
use std::sync::OnceLock;

pub(super) const TOKENS: &[&str] = &["rw1.", "rwt1.", "rws1.", "FAkJ", "=", "A", "-_", "\u{1}"];

/// Returns the keys of a cluster in mid-rotation, with two secrets.
fn keys() -> &'static SealKeys {
    static KEYS: OnceLock<SealKeys> = OnceLock::new();
    KEYS.get_or_init(|| SealKeys::new(&[1, 2].map(|seed| ClusterSecret::from_entropy([seed; 32])), "ringway"))
}

/// Fuzzes session ids. The input is used as an id's text, and as a `Birth` followed by a mutation of its id.
pub fn seal(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes)
        && let Ok(id) = keys().open(text)
    {
        let again =
            holds_for_either_secret(|keys| keys.seal(id.nonce, &id.birth).is_ok_and(|again| again == text));
        assert!(again, "{text:?} opens and was never sealed");
    }

    let Some((birth, change)) = birth(bytes) else { return };
    let nonce = Nonce(std::array::from_fn(|index| bytes.get(index).copied().unwrap_or_default()));
    let text = keys().seal(nonce, &birth).expect("all of it is short");
    let id = keys().open(&text).expect("its own id");
    assert_eq!((id.nonce, &id.birth), (nonce, &birth));
    let altered = altered(&text, change);
    assert!(altered == text || keys().open(&altered).is_err(), "{altered} opens, made of {text}");
}

/// Fuzzes wrapped task ids and request states, as [`seal`] does session ids.
pub fn names(bytes: &[u8]) {
    let route = RouteId(9);
    for kind in [WrapKind::Task, WrapKind::State] {
        if let Ok(text) = std::str::from_utf8(bytes)
            && let Some(wrapped) = keys().open_wrapped(kind, route, Principal::ANYONE, text)
        {
            let again =
                holds_for_either_secret(|keys| keys.wrap(kind, route, Principal::ANYONE, &wrapped) == text);
            assert!(again, "{text:?} opens and was never wrapped");
        }

        let Some((birth, change)) = birth(bytes) else { return };
        let principal = birth.principal;
        let upstream = birth.upstream.as_ref().map_or("", |upstream| &*upstream.url);
        let wrapped = WrappedValue {
            opener: birth.opener,
            upstream: UpstreamTag::from_name(upstream),
            value: String::from_utf8_lossy(bytes).into_owned(),
            cookies: upstream.split_terminator('/').map(str::to_owned).collect(),
        };

        let text = keys().wrap(kind, route, principal, &wrapped);
        assert_eq!(keys().open_wrapped(kind, route, principal, &text).as_ref(), Some(&wrapped));
        assert_eq!(keys().open_wrapped(kind, RouteId(8), principal, &text), None);
        let other = Principal(principal.0.map(|byte| !byte));
        assert_eq!(keys().open_wrapped(kind, route, other, &text), None);

        let altered = altered(&text, change);
        let opened = keys().open_wrapped(kind, route, principal, &altered);
        assert!(altered == text || opened.is_none(), "{altered} opens, made of {text}");
    }
}

/// Returns whether `holds` is true for the keys of either secret alone.
fn holds_for_either_secret(holds: impl Fn(&SealKeys) -> bool) -> bool {
    [1, 2].iter().any(|seed| {
        let secret = ClusterSecret::from_entropy([*seed; 32]);
        holds(&SealKeys::new(&[secret], "ringway"))
    })
}

/// Builds a `Birth` from the first bytes, and returns it with the remaining bytes.
fn birth(bytes: &[u8]) -> Option<(Birth, &[u8])> {
    let (numbers, rest) = bytes.split_first_chunk::<16>()?;
    let (principal, rest) = rest.split_first_chunk::<16>()?;
    let number = |index: usize| {
        u32::from_be_bytes([numbers[index], numbers[index + 1], numbers[index + 2], numbers[index + 3]])
    };
    let upstream = std::str::from_utf8(rest).ok().and_then(|text| text.split_once(' '));
    let birth = Birth {
        minted_s: number(0),
        opener: NodeRef { tag: Tag(number(4)), inc: Incarnation(u64::from(number(8)) << 20) },
        route: RouteId(number(12)),
        principal: Principal(*principal),
        upstream: upstream.map(|(url, session)| UpstreamBirth {
            url: url.chars().take(100).collect::<String>().into(),
            session: session.chars().take(200).collect::<String>().into(),
        }),
        fields: Default::default(),
    };
    Some((birth, rest))
}

/// Applies one mutation to the text, which may leave it unchanged.
fn altered(text: &str, change: &[u8]) -> String {
    let byte = |index: usize| change.get(index).copied().map_or(0, usize::from);
    let index = (byte(1) * 256 + byte(2)) % text.len();
    let letter =
        char::from(b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_=. "[byte(3) % 67]);
    match byte(0) % 6 {
        0 => format!("{}{letter}{}", &text[..index], &text[index + 1..]),
        1 => format!("{}{letter}{}", &text[..index], &text[index..]),
        2 => format!("{}{}", &text[..index], &text[index + 1..]),
        3 => text[..index].to_owned(),
        4 => format!("{text}{}", String::from_utf8_lossy(change)),
        _ => {
            let other = text.len() - 1 - index;
            let mut letters: Vec<char> = text.chars().collect();
            letters.swap(index, other);
            letters.into_iter().collect()
        }
    }
}
