//! Reads process state that no syscall and no file in `/proc` shows, from the kernel's own structs.
//!
//! BTF says where each member is, and BPF reads it. Nothing is written, and no lock is taken, so a
//! result is exact only for a frozen process. A kernel that lacks a member causes an error.

mod aio;
mod files;
mod memory;
mod reads;
mod semaphores;
mod structs;
pub mod timers;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

pub use aio::AioRequests;
use dray_bpf::kernel::ThreadScope;
pub use dray_bpf::kernel::{SMALL_FILE_BYTES_MAX, SmallFile, ThreadRecord};
pub use files::is_urgent_data_unacknowledged;
use memory::Address;
pub(crate) use memory::programs;
pub use memory::read_kernel;
use procfs::process::Process;
pub use reads::{ReadCall, read_calls};
use rustix::fs::makedev;
pub use semaphores::{SemaphoreAdjustment, UndoList};
pub use structs::KernelStruct;

/// A thread's `task_struct`.
#[derive(Debug, Clone, Copy)]
pub struct KernelThread {
    task: Address,
    registers: Address,
}

/// Loads the BPF programs. That is slow the first time, so call this before a container is frozen.
///
/// # Errors
/// Fails if the kernel is too old, has no BTF, or rejects a program.
pub fn ensure_readable() -> io::Result<()> {
    programs().map(drop)
}

/// Returns the CPU mode and the signals of all threads of a process, with a few system calls.
///
/// # Errors
/// Fails if the BPF programs can't be loaded or run.
pub fn thread_records(pid: i32) -> io::Result<Vec<ThreadRecord>> {
    programs()?.threads(ThreadScope::Process(pid))
}

/// Returns the [`SmallFile`]s of a process, with a few system calls however many descriptors it
/// has.
///
/// # Errors
/// Fails if the BPF programs can't be loaded or run. A process that has exited has an empty list.
pub fn small_files(pid: i32) -> io::Result<Vec<SmallFile>> {
    programs()?.small_files(pid)
}

/// Converts a device number from the kernel's own encoding, which `fdinfo` also shows, to that of
/// stat(2).
#[must_use]
pub fn stat_device(device: u64) -> u64 {
    let device = u32::try_from(device).unwrap_or(0);
    makedev(device >> 20, device & 0xf_ffff)
}

impl KernelThread {
    /// Finds a thread by its host ID. Returns `None` if it has exited.
    ///
    /// # Errors
    /// Fails if the BPF programs can't be loaded or run.
    pub fn find(tid: i32) -> io::Result<Option<Self>> {
        Ok(Self::list(ThreadScope::Thread(tid))?.pop())
    }

    /// Finds a thread that must exist, by its host ID.
    ///
    /// # Errors
    /// Fails with `ESRCH` if the thread has exited. Also fails if the BPF programs can't be loaded
    /// or run.
    pub fn get(tid: i32) -> io::Result<Self> {
        Self::find(tid)?.ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))
    }

    /// Lists the threads of a process, starting with the main thread.
    ///
    /// # Errors
    /// Fails if the BPF programs can't be loaded or run. A process that has exited has an empty
    /// list.
    pub fn all_of(pid: i32) -> io::Result<Vec<Self>> {
        Self::list(ThreadScope::Process(pid))
    }

    /// Copies the whole `task_struct`.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or its memory can't be read. An exit of the thread isn't
    /// reliably detected.
    pub fn read(self) -> io::Result<KernelStruct> {
        KernelStruct::read("task_struct", self.task.0)
    }

    /// Returns whether a signal has stopped the thread's process.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or its memory can't be read. An exit of the thread isn't
    /// reliably detected.
    pub fn is_stopped(self) -> io::Result<bool> {
        const SIGNAL_STOP_STOPPED: u32 = 1;

        let signals = self.task.follow("task_struct", "signal")?;
        Ok(signals.member("signal_struct", "flags")?.read_u32()? & SIGNAL_STOP_STOPPED != 0)
    }

    /// Returns whether anything but the process's own threads holds a reference to its address
    /// space, as process_vm_writev(2) and a write to `/proc/PID/mem` do while they run.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or its memory can't be read. An exit of the thread isn't
    /// reliably detected.
    pub fn is_memory_borrowed(self) -> io::Result<bool> {
        let memory = self.task.follow("task_struct", "mm")?;
        if memory.is_null() {
            return Ok(false);
        }

        let threads = self.task.follow("task_struct", "signal")?.member("signal_struct", "live")?;
        let users = memory.member("mm_struct", "mm_users")?;

        // A thread that starts or exits meanwhile must not hide another user.
        let threads_before = threads.read_u32()?;
        let users = users.read_u32()?;
        Ok(users > threads_before.min(threads.read_u32()?))
    }

    /// Returns the host IDs of the threads of a frozen process for which `inspect` finds something.
    ///
    /// # Errors
    /// Fails if the threads can't be listed, or `inspect` fails for one of them.
    pub fn select<T>(
        pid: i32,
        inspect: impl Fn(Self) -> io::Result<Option<T>>,
    ) -> io::Result<Vec<(i32, T)>> {
        // Usually nothing is found, which one listing of all threads shows quickly. That listing
        // lacks their IDs, so otherwise each thread is looked up by its ID, which is much slower.
        let finds_nothing = |thread| matches!(inspect(thread), Ok(None));
        if Self::all_of(pid)?.into_iter().all(finds_nothing) {
            return Ok(Vec::new());
        }

        let tasks =
            Process::new(pid).and_then(|process| process.tasks()).map_err(io::Error::other)?;
        let mut selected = Vec::new();
        for task in tasks.flatten() {
            if let Some(thread) = Self::find(task.tid)?
                && let Some(finding) = inspect(thread)?
            {
                selected.push((task.tid, finding));
            }
        }
        Ok(selected)
    }

    /// Reads a register of a stopped thread, by its name in `struct pt_regs`.
    ///
    /// # Errors
    /// Fails if `pt_regs` has no member `name`, or the thread's kernel stack can't be read.
    pub fn register(self, name: &str) -> io::Result<u64> {
        self.registers.member("pt_regs", name)?.read_u64()
    }

    /// Returns the first four words of what the kernel has saved for restart_syscall(2).
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or its memory can't be read. An exit of the thread isn't
    /// reliably detected.
    pub fn restart_arguments(self) -> io::Result<[u64; 4]> {
        let saved =
            self.task.member("task_struct", "restart_block")?.member("restart_block", "poll")?;
        Ok([
            saved.read_u64()?,
            saved.plus(8).read_u64()?,
            saved.plus(16).read_u64()?,
            saved.plus(24).read_u64()?,
        ])
    }

    /// Returns the thread's signal mask.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or its memory can't be read. An exit of the thread isn't
    /// reliably detected.
    pub fn blocked_signals(self) -> io::Result<u64> {
        self.task.member("task_struct", "blocked")?.read_u64()
    }

    /// Returns whether a signal that the thread doesn't block waits for it or for its process.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or its memory can't be read. An exit of the thread isn't
    /// reliably detected.
    pub fn has_pending_signal(self) -> io::Result<bool> {
        let own = self.task.member("task_struct", "pending")?;
        let shared =
            self.task.follow("task_struct", "signal")?.member("signal_struct", "shared_pending")?;
        let pending = own.member("sigpending", "signal")?.read_u64()?
            | shared.member("sigpending", "signal")?.read_u64()?;

        Ok(pending & !self.blocked_signals()? != 0)
    }

    /// Returns where the stacks that the thread may be using start: the main thread's, the one for
    /// signals, and its own, which glibc and musl put below its thread-local storage.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or the thread is exiting and has no address space.
    pub fn stack_tops(self) -> io::Result<[u64; 3]> {
        let main = self
            .task
            .follow("task_struct", "mm")?
            .member("mm_struct", "start_stack")?
            .read_u64()?;
        let own = self
            .task
            .member("task_struct", "thread")?
            .member("thread_struct", "fsbase")?
            .read_u64()?;

        Ok([main, self.signal_stack()?.end, own])
    }

    /// Returns the stack of sigaltstack(2), which is empty if the thread has none.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or its memory can't be read. An exit of the thread isn't
    /// reliably detected.
    pub fn signal_stack(self) -> io::Result<Range<u64>> {
        let start = self.task.member("task_struct", "sas_ss_sp")?.read_u64()?;
        let size = self.task.member("task_struct", "sas_ss_size")?.read_u64()?;

        Ok(start..start.saturating_add(size))
    }

    /// Returns the flags of each signal for which the process has set a handler with sigaction(2).
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or its memory can't be read. An exit of the thread isn't
    /// reliably detected.
    pub fn handler_flags(self) -> io::Result<BTreeMap<i32, i32>> {
        const SIGNAL_MAX: u8 = 64;
        /// A `struct sigaction` is four words, of which the second has the flags.
        const ACTION_BYTES: u64 = 32;
        /// No handler runs without this flag, and it stays when a running one is reset.
        const SA_RESTORER: i32 = 0x0400_0000;

        let actions =
            self.task.follow("task_struct", "sighand")?.member("sighand_struct", "action")?;
        let mut all = BTreeMap::new();
        for signal in 1..=SIGNAL_MAX {
            let flags =
                actions.plus(u64::from(signal - 1) * ACTION_BYTES + 8).read_u32()?.cast_signed();
            if flags & SA_RESTORER != 0 {
                all.insert(signal.into(), flags);
            }
        }

        Ok(all)
    }

    /// Returns the addresses of the process's vDSO, at less cost than `/proc/PID/maps`.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or the thread is exiting and has no address space.
    pub fn vdso(self) -> io::Result<Range<u64>> {
        let context = self.task.follow("task_struct", "mm")?.member("mm_struct", "context")?;
        let start = context.member("mm_context_t", "vdso")?.read_u64()?;
        let size = context
            .follow("mm_context_t", "vdso_image")?
            .member("vdso_image", "size")?
            .read_u64()?;

        Ok(start..start.saturating_add(size))
    }

    fn list(scope: ThreadScope) -> io::Result<Vec<Self>> {
        let threads = programs()?.threads(scope)?.into_iter();
        Ok(threads
            .map(|thread| Self { task: Address(thread.task), registers: Address(thread.registers) })
            .collect())
    }
}
