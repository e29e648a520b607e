//! The value of the `Date` header, which is formatted once per second.

use ringway_os::clock;
use std::cell::RefCell;
use std::time::{Duration, SystemTime};

#[inline]
pub(super) fn with_date(read: impl FnOnce(&str)) {
    thread_local! {
        static MADE: RefCell<(u64, String)> = const { RefCell::new((0, String::new())) };
    }
    let second = clock::unix_second();
    MADE.with_borrow_mut(|(cached_second, text)| {
        if *cached_second != second || text.is_empty() {
            *cached_second = second;
            *text = httpdate::fmt_http_date(SystemTime::UNIX_EPOCH + Duration::from_secs(second));
        }
        read(text);
    });
}
