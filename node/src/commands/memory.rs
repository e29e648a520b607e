//! Allocator tuning, so that memory returns to the system after many streams have closed.

use crate::timers::COLLECT_MEMORY_EVERY;
use ringway_os::sys;
use ringway_runtime::periodic;

/// Turns off transparent huge pages: the kernel would refill a 2 MiB page after part of it was released.
pub(super) fn disable_huge_pages() {
    sys::current().allow_huge_pages(false);
}

/// Periodically returns unused pages to the system: abandoned ones, and those of the current thread. mimalloc itself
/// does so only on further frees, which an idle node may never make.
pub(super) async fn release_unused_pages() {
    loop {
        periodic::sleep(COLLECT_MEMORY_EVERY).await;
        collect();
    }
}

#[expect(unsafe_code, reason = "mimalloc's own functions are C")]
fn collect() {
    // SAFETY: any thread may call it at any time; it touches no memory in use.
    unsafe { libmimalloc_sys::mi_collect(false) }
}
