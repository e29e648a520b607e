//! Boxes futures, to keep stack frames and the compiled code small.

use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::task::JoinHandle;

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Erases the type of a future.
///
/// An `async fn` is compiled again, with everything that it awaits, in each crate that awaits it. A function that
/// returns a [`BoxFuture`] is compiled once, in its own crate.
pub fn boxed<'a, F: Future + Send + 'a>(future: F) -> BoxFuture<'a, F::Output> {
    Box::pin(future)
}

/// Like [`tokio::spawn`], which compiles four copies of its task code for each type of future. Tasks spawned here share
/// that code, for one more allocation.
pub fn spawn<F>(task: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    tokio::spawn(boxed(task))
}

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
