//! Reads process state that no syscall and no file in `/proc` shows, from the kernel's own structs.
//!
//! BTF says where each member is, and BPF reads it. Nothing is written, and no lock is taken, so a
//! result is exact only for a frozen process. A kernel that lacks a member causes an error.

mod aio;
mod files;
mod memory;
mod semaphores;

use std::io;
use std::ops::Range;

pub use aio::AioRequests;
use dray_linux::bpf::IteratorScope;
use memory::{Address, Programs};
pub use semaphores::{SemaphoreAdjustment, UndoList};

/// A thread's `task_struct`.
#[derive(Debug, Clone, Copy)]
pub struct KernelThread {
    task: Address,
    /// Where the thread continues in user space.
    pub instruction_pointer: u64,
    /// The top of the thread's stack in user space.
    pub stack_pointer: u64,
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

    /// Finds a thread that must exist, by its host ID.
    pub fn get(tid: i32) -> io::Result<Self> {
        Self::find(tid)?.ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))
    }

    /// Lists the threads of a process, starting with the main thread.
    pub fn all_of(pid: i32) -> io::Result<Vec<Self>> {
        Self::list(IteratorScope::AllOf(pid))
    }

    /// Returns whether a signal has stopped the thread's process.
    pub fn is_stopped(self) -> io::Result<bool> {
        const SIGNAL_STOP_STOPPED: u32 = 1;

        let signals = self.task.follow("task_struct", "signal")?;
        Ok(signals.member("signal_struct", "flags")?.read_u32()? & SIGNAL_STOP_STOPPED != 0)
    }

    /// Returns the thread's signal mask.
    pub fn blocked_signals(self) -> io::Result<u64> {
        self.task.member("task_struct", "blocked")?.read_u64()
    }

    /// Returns the addresses of the process's vDSO, at less cost than `/proc/PID/maps`.
    pub fn vdso(self) -> io::Result<Range<u64>> {
        let context = self.task.follow("task_struct", "mm")?.member("mm_struct", "context")?;
        let start = context.member("mm_context_t", "vdso")?.read_u64()?;
        let size = context.follow("mm_context_t", "vdso_image")?.member("vdso_image", "size")?.read_u64()?;

        Ok(start..start.saturating_add(size))
    }

    fn list(scope: IteratorScope) -> io::Result<Vec<Self>> {
        let tasks = Programs::get()?.tasks(scope)?;
        Ok(tasks
            .into_iter()
            .map(|(task, instruction_pointer, stack_pointer)| Self {
                task,
                instruction_pointer,
                stack_pointer,
            })
            .collect())
    }
}
