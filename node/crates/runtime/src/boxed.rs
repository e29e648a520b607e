//! Boxes large futures.

use std::pin::Pin;
use std::task::{Context, Poll};

/// Like `Box::pin(make())`, but allocates first, so that the compiler can construct the future in its box. A new future
/// is mostly uninitialized, and `Box::pin` would copy all of it from the stack.
#[inline]
pub fn pin_in_place<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}

/// Boxes the future of a branch that most requests don't take, and keeps its code out of the caller.
///
/// With `Box::pin`, the compiler builds and polls the future in the caller, whose stack frame then has room for it. A
/// frame of 50 KiB costs a dozen page probes on every poll, whichever branch runs.
#[inline(never)]
pub fn out_of_line<F: Future>(make: impl FnOnce() -> F) -> OutOfLine<F> {
    OutOfLine(pin_in_place(make))
}

/// The future of [`out_of_line`].
pub struct OutOfLine<F>(Pin<Box<F>>);

impl<F: Future> Future for OutOfLine<F> {
    type Output = F::Output;

    #[inline(never)]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.0.as_mut().poll(cx)
    }
}
