//! The state in which a thread was found, and in which a visit leaves it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::InjectError;
use super::tracee::trace;
use crate::sys::ptrace::{self, Registers, SignalMask};

/// Where `rseq_cs` is within `struct rseq`.
const RSEQ_CS: u64 = 8;

/// What a thread gets back at the end of a visit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Found {
    pub(super) registers: Registers,
    pub(super) mask: SignalMask,
    /// The thread's pointer to the rseq critical section that it is in: the pointer's address, and its value.
    pub(super) critical: Option<(u64, [u8; 8])>,
}

impl Found {
    pub(super) fn read(pid: i32, memory: &File) -> Result<Self, InjectError> {
        let registers = ptrace::registers(pid).map_err(|cause| trace(pid, "read registers", cause))?;
        let mask = ptrace::signal_mask(pid).map_err(|cause| trace(pid, "read blocked signals", cause))?;
        // Kernels before 5.13 don't tell this address. Like CRIU, we then do without it.
        let rseq = ptrace::rseq(pid).unwrap_or(None).map(|at| at + RSEQ_CS);
        let critical = rseq.and_then(|at| Some((at, read_array(memory, at).ok()?)));
        Ok(Self { registers, mask, critical: critical.filter(|(_, pointer)| *pointer != [0; 8]) })
    }
}

/// Reads some bytes of a process's memory.
pub(super) fn read_array<const N: usize>(memory: &File, address: u64) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    memory.read_exact_at(&mut bytes, address).map(|()| bytes)
}
