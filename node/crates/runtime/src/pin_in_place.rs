//! Boxes large futures without copying them.

use std::pin::Pin;

/// Like `Box::pin(make())`, but allocates first, so that the compiler can construct the future in its box. A new future
/// is mostly uninitialized, and `Box::pin` would copy all of it from the stack.
#[inline]
pub fn pin_in_place<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}
