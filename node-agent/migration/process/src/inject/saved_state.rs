//! The thread state that is saved before syscall injection and restored afterwards.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::{InjectError, trace_error};
use crate::sys::ptrace::{self, Registers, SignalMask};

/// Offset of the `rseq_cs` field in `struct rseq`.
const RSEQ_CS_OFFSET: u64 = 8;

/// The thread state to restore at the end of a syscall injection session.
#[derive(Debug, Clone, Copy)]
pub(super) struct SavedThreadState {
    pub(super) registers: Registers,
    pub(super) mask: SignalMask,
    /// Address and value of the thread's `rseq_cs` pointer, if it is in an rseq critical section.
    pub(super) rseq_cs: Option<(u64, [u8; 8])>,
}

impl SavedThreadState {
    pub(super) fn read(pid: i32, memory: &File) -> Result<Self, InjectError> {
        let registers =
            ptrace::registers(pid).map_err(|cause| trace_error(pid, "read registers", cause))?;
        let mask = ptrace::signal_mask(pid)
            .map_err(|cause| trace_error(pid, "read the signal mask", cause))?;

        // Kernels before 5.13 do not report the rseq address. Like CRIU, skip rseq handling there.
        let rseq = ptrace::rseq(pid).unwrap_or(None).map(|at| at + RSEQ_CS_OFFSET);
        let critical = rseq.and_then(|at| Some((at, read_array(memory, at).ok()?)));
        Ok(Self { registers, mask, rseq_cs: critical.filter(|(_, pointer)| *pointer != [0; 8]) })
    }
}

/// Reads `N` bytes of a process's memory.
pub(super) fn read_array<const N: usize>(memory: &File, address: u64) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    memory.read_exact_at(&mut bytes, address).map(|()| bytes)
}
