//! Preserves the exit statuses of zombies.
//!
//! CRIU restores a zombie as a process that exits or kills itself. It drops the highest bit of an
//! exit code, and replaces a real-time signal with `SIGABRT`. This module corrects the argument of
//! that last syscall.

use std::collections::BTreeMap;
use std::io;

use dray_process::sys::ptrace;

use crate::syscall_entry::SyscallEntry;

/// The highest exit code that CRIU restores.
const CRIU_EXIT_CODE_MAX: i32 = 127;

/// The wait(2) statuses that have yet to be corrected, by PID in the container.
pub(crate) struct PendingExits(BTreeMap<i32, i32>);

impl PendingExits {
    pub(crate) fn of(zombies: &BTreeMap<i32, i32>) -> Self {
        let mut pending = zombies.clone();
        pending.retain(|_, status| {
            libc::WEXITSTATUS(*status) > CRIU_EXIT_CODE_MAX
                || libc::WTERMSIG(*status) > libc::SIGSYS
        });

        Self(pending)
    }

    pub(crate) fn is_done(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn needs_syscall_stops(&self, process: i32) -> bool {
        self.0.contains_key(&process)
    }

    pub(crate) fn on_syscall(&mut self, process: i32, call: &SyscallEntry) -> io::Result<()> {
        let Some(&status) = self.0.get(&process) else { return Ok(()) };

        let mut registers = call.registers;
        match registers.orig_rax.cast_signed() {
            libc::SYS_exit_group => {
                registers.rdi = libc::WEXITSTATUS(status).cast_unsigned().into()
            }
            libc::SYS_kill => registers.rsi = libc::WTERMSIG(status).cast_unsigned().into(),
            _ => return Ok(()),
        }

        self.0.remove(&process);
        ptrace::set_registers(call.pid, &registers)
    }
}
