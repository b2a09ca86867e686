//! Finds the reads that a running process may have in flight.

use std::io;

use super::KernelThread;

const READ_SYSCALLS: [i64; 5] =
    [libc::SYS_read, libc::SYS_readv, libc::SYS_pread64, libc::SYS_preadv, libc::SYS_preadv2];

/// One call of read(2) or a variant of it. The value stays the same until the call returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadCall {
    pub fd: i32,
    /// The address of the thread's `task_struct`.
    task: u64,
    /// Tells a thread's calls apart. `None` on a kernel without `CONFIG_TASK_XACCT`.
    earlier_reads: Option<u64>,
}

/// Lists the reads in which the threads of a process are. A read that has returned may be listed
/// too, until its thread enters the kernel again.
///
/// # Errors
/// Fails with `ESRCH` if the process has exited. Also fails if the kernel lacks a member, or a
/// thread exits meanwhile.
pub fn read_calls(pid: i32) -> io::Result<Vec<ReadCall>> {
    let signals = KernelThread::get(pid)?.task.follow("task_struct", "signal")?;
    let thread_count = signals.member("signal_struct", "nr_threads")?.read_u32()?;

    // The kernel ends the list early at a thread that has just exited.
    let threads = KernelThread::all_of(pid)?;
    if threads.len() < thread_count as usize {
        return Err(io::Error::other("a thread has exited while the threads were listed"));
    }

    threads.into_iter().filter_map(|thread| read_call(thread).transpose()).collect()
}

fn read_call(thread: KernelThread) -> io::Result<Option<ReadCall>> {
    // The saved registers are those of the thread's last entry into the kernel, so they don't
    // change during a syscall, even if the thread is running.
    if !READ_SYSCALLS.contains(&thread.register("orig_ax")?.cast_signed()) {
        return Ok(None);
    }

    // The kernel counts a read when it returns.
    let counter = thread.task.member("task_struct", "ioac")?.member("task_io_accounting", "syscr");
    let earlier_reads = match counter {
        Ok(counter) => Some(counter.read_u64()?),
        Err(_not_counted) => None,
    };
    let fd = thread.registers.member("pt_regs", "di")?.read_u32()?.cast_signed();

    Ok(Some(ReadCall { fd, task: thread.task.0, earlier_reads }))
}
