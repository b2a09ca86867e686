//! Keeps slow destructors out of a task's freeze.

use std::thread;

/// Drops `value` on a new thread, or here if none can be started.
pub fn drop_in_background(value: impl Send + 'static) {
    let _detached = thread::Builder::new().name("drop".into()).spawn(move || drop(value));
}
