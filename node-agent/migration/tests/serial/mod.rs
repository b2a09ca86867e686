//! Makes `cargo test` run the tests of this binary one at a time.
//!
//! `Pager::start` forks without an exec, and so needs a caller in which no other thread is running.
//! Otherwise the pager may inherit a lock, such as the allocator's, that nobody will release.
#![expect(unsafe_code, reason = "the test harness has no hook that runs before it starts threads")]

// SAFETY: the loader calls each function in this section before `main`, with the C calling
// convention, under which unused arguments are harmless.
#[unsafe(link_section = ".init_array")]
#[used]
static BEFORE_MAIN: extern "C" fn() = use_one_thread;

extern "C" fn use_one_thread() {
    // SAFETY: no other thread exists before `main`.
    unsafe { std::env::set_var("RUST_TEST_THREADS", "1") };
}
