//! The stop at which a tracer corrects a syscall of a process that is being restored.

use std::io;

use dray_process::sys::ptrace::{self, Registers};

/// A traced process that is stopped at syscall entry.
pub(crate) struct SyscallEntry {
    /// Host PID.
    pub(crate) pid: i32,
    pub(crate) registers: Registers,
}

impl SyscallEntry {
    /// Returns the syscall that a stopped process is entering, or `None` at a syscall exit.
    pub(crate) fn entered(pid: i32) -> io::Result<Option<Self>> {
        let registers = ptrace::registers(pid)?;
        Ok((registers.rax.cast_signed() == -i64::from(libc::ENOSYS))
            .then_some(Self { pid, registers }))
    }
}
