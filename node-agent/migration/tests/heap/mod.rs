//! A global allocator that can abort forked children that use the heap.
#![expect(unsafe_code, reason = "implementing GlobalAlloc is unsafe")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::process::{abort, id};
use std::sync::atomic::{AtomicU32, Ordering};

/// PID of the only process that may use the heap, or 0 for any process.
static OWNER: AtomicU32 = AtomicU32::new(0);

#[global_allocator]
static HEAP: Heap = Heap;

struct Heap;

// SAFETY: all calls are forwarded to the system allocator.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        check();
        // SAFETY: the caller upholds the same contract that `System.alloc` requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        check();
        // SAFETY: the caller upholds the contract of `dealloc`, and `memory` was allocated by
        // `System`.
        unsafe { System.dealloc(memory, layout) }
    }
}

fn check() {
    let owner = OWNER.load(Ordering::Relaxed);
    if owner != 0 && owner != id() {
        abort();
    }
}

/// Makes any forked child of this process abort if it uses the heap.
pub fn forbid_in_children() {
    OWNER.store(id(), Ordering::Relaxed);
}
