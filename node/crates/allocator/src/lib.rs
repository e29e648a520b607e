//! Sets the program's global allocator. It has its own crate, because `release` optimizes the top crate for size.

use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout};

/// With the system allocator, allocation is 8 % of a forwarded request's cost, and glibc returns no memory after many
/// streams have closed.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// mimalloc, using its aligned functions only where needed: beyond 1 KiB they over-allocate and take twice as long.
struct Allocator;

/// The alignment that mimalloc always guarantees.
const ALIGNED: usize = size_of::<usize>();

#[expect(unsafe_code, reason = "it is the only way to give a program its allocator")]
// SAFETY: all functions are mimalloc's, which may be mixed; `mi_malloc` and `mi_zalloc` align to `ALIGNED` or more.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match layout.align() {
            // SAFETY: `mi_malloc` accepts any size.
            ..=ALIGNED => unsafe { libmimalloc_sys::mi_malloc(layout.size()) }.cast(),
            // SAFETY: the caller upholds the same contract.
            _ => unsafe { MiMalloc.alloc(layout) },
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        match layout.align() {
            // SAFETY: `mi_zalloc` accepts any size.
            ..=ALIGNED => unsafe { libmimalloc_sys::mi_zalloc(layout.size()) }.cast(),
            // SAFETY: the caller upholds the same contract.
            _ => unsafe { MiMalloc.alloc_zeroed(layout) },
        }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.dealloc(memory, layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, len: usize) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.realloc(memory, layout, len) }
    }
}
