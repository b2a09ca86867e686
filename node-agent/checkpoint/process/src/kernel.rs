//! Reads process state that no syscall and no file in `/proc` shows, from the kernel's own structs.
//!
//! BTF says where each member is, and BPF reads it. Nothing is written, and no lock is taken, so a
//! result is exact only for a frozen process. A kernel that lacks a member causes an error.

mod aio;
mod memory;

use std::io;

pub use aio::AioRequests;
use dray_linux::bpf::IteratorScope;
use memory::{Address, Programs};

/// A thread's `task_struct`.
#[derive(Debug, Clone, Copy)]
pub struct KernelThread {
    task: Address,
}

/// Loads the BPF programs. That is slow the first time, so call this before a container is frozen.
pub fn ensure_readable() -> io::Result<()> {
    Programs::get().map(drop)
}

impl KernelThread {
    /// Finds a thread by its host ID. Returns `None` if it has exited.
    pub fn find(tid: i32) -> io::Result<Option<Self>> {
        Ok(Self::list(IteratorScope::One(tid))?.pop())
    }

    fn list(scope: IteratorScope) -> io::Result<Vec<Self>> {
        let tasks = Programs::get()?.tasks(scope)?;
        Ok(tasks.into_iter().map(|task| Self { task }).collect())
    }
}
