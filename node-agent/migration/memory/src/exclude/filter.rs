//! The seccomp filter that intercepts CRIU's page queries, and its injection into a running CRIU.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use dray_process::inject::{InjectError, InjectionSession, RESTORED_STOP_TIMEOUT};
use dray_process::sys::pagemap::PAGEMAP_SCAN;

use super::gate::Gate;

/// `AUDIT_ARCH_X86_64`: the architecture that a seccomp filter sees for x86-64 syscalls.
const ARCHITECTURE: u32 = 0xc000_003e;

/// Field offsets in `struct seccomp_data`.
mod data {
    pub(super) const NUMBER: u32 = 0;
    pub(super) const ARCHITECTURE: u32 = 4;
    /// Offset in `seccomp_data` of the lower 32 bits of the syscall's second argument, which hold
    /// the whole request number of an ioctl.
    pub(super) const REQUEST: u32 = 24;
    /// Offset in `seccomp_data` of the lower 32 bits of the syscall's third argument, which hold
    /// the whole `flags` of openat or `whence` of lseek.
    pub(super) const THIRD: u32 = 32;
}

/// The classic BPF instructions that the seccomp filter needs: `BPF_LD|BPF_W|BPF_ABS`,
/// `BPF_JMP|BPF_JEQ|BPF_K`, `BPF_RET|BPF_K`.
#[derive(Debug, Clone, Copy)]
enum Instruction {
    Load(u32),
    /// A conditional BPF jump: continues if the loaded value equals the first field. Otherwise
    /// skips the number of instructions in the second.
    SkipUnlessEqual(u32, u8),
    Return(u32),
}

/// Numbers of the intercepted syscalls and ioctl requests, as a seccomp filter sees them.
#[expect(
    clippy::cast_possible_truncation,
    reason = "syscall and ioctl numbers are 32-bit in a seccomp filter"
)]
mod intercepted {
    pub(super) const IOCTL: u32 = libc::SYS_ioctl as u32;
    pub(super) const SCAN: u32 = super::PAGEMAP_SCAN as u32;
    pub(super) const READ: u32 = libc::SYS_pread64 as u32;
    pub(super) const OPEN: u32 = libc::SYS_openat as u32;
    pub(super) const SEEK: u32 = libc::SYS_lseek as u32;
}

/// Seccomp program that forwards CRIU's pagemap queries and read-only opens to Dray's supervisor
/// thread, and allows all other syscalls.
const PROGRAM: [Instruction; 18] = [
    Instruction::Load(data::ARCHITECTURE),
    Instruction::SkipUnlessEqual(ARCHITECTURE, 15),
    Instruction::Load(data::NUMBER),
    Instruction::SkipUnlessEqual(intercepted::IOCTL, 3),
    Instruction::Load(data::REQUEST),
    Instruction::SkipUnlessEqual(intercepted::SCAN, 11),
    Instruction::Return(libc::SECCOMP_RET_USER_NOTIF),
    Instruction::SkipUnlessEqual(intercepted::OPEN, 3),
    Instruction::Load(data::THIRD),
    Instruction::SkipUnlessEqual(libc::O_RDONLY.cast_unsigned(), 7),
    Instruction::Return(libc::SECCOMP_RET_USER_NOTIF),
    // CRIU reads the pagemap on kernels without `PAGEMAP_SCAN` (before Linux 6.7).
    Instruction::SkipUnlessEqual(intercepted::READ, 1),
    Instruction::Return(libc::SECCOMP_RET_USER_NOTIF),
    // CRIU finds the populated pages of shared memory with `SEEK_DATA`.
    Instruction::SkipUnlessEqual(intercepted::SEEK, 3),
    Instruction::Load(data::THIRD),
    Instruction::SkipUnlessEqual(libc::SEEK_DATA.cast_unsigned(), 1),
    Instruction::Return(libc::SECCOMP_RET_USER_NOTIF),
    Instruction::Return(libc::SECCOMP_RET_ALLOW),
];

impl Instruction {
    /// Encodes the instruction as a `struct sock_filter`: code, jump if true, jump if false,
    /// operand.
    fn encode(self) -> [u8; 8] {
        let (code, skip, operand): (u16, u8, u32) = match self {
            Self::Load(offset) => (0x20, 0, offset),
            Self::SkipUnlessEqual(value, skip) => (0x15, skip, value),
            Self::Return(action) => (0x06, 0, action),
        };
        let [c0, c1] = code.to_ne_bytes();
        let [k0, k1, k2, k3] = operand.to_ne_bytes();
        [c0, c1, 0, skip, k0, k1, k2, k3]
    }
}

/// Name of the `/proc/PID` file from which CRIU reads a process's mappings.
pub(super) const SMAPS_NAME: &[u8] = b"smaps\0";

/// Waits until CRIU blocks on opening `gate` (a marker file watched with fanotify), injects the
/// seccomp filter into CRIU, and returns the filter's notification descriptor.
pub(super) fn install_at(
    gate: &mut Gate,
    mut session: InjectionSession,
    criu: BorrowedFd<'_>,
) -> Result<OwnedFd, InjectError> {
    let pid = session.pid();
    let failed =
        |cause: io::Error| InjectError::Trace { pid, operation: "pause CRIU with fanotify", cause };
    let waiting = gate.wait(criu).map_err(failed)?.ok_or(InjectError::Exited { pid })?;
    session.stop(RESTORED_STOP_TIMEOUT, || gate.allow(&waiting).map_err(failed))?;
    session.prepare()?;
    gate.remove();

    let listener = session.with_scratch_page(install);
    session.finish()?;
    listener
}

/// Makes CRIU install the seccomp filter and returns the listener descriptor for its notifications.
fn install(session: &mut InjectionSession, page: u64) -> Result<OwnedFd, InjectError> {
    // Write a `struct sock_fprog` to the page, followed by the program.
    let program: Vec<u8> = PROGRAM.iter().flat_map(|step| step.encode()).collect();
    let header = [PROGRAM.len() as u64, page + 16];
    session.write(page, &header.map(u64::to_ne_bytes).concat())?;
    session.write(page + 16, &program)?;

    let mode = libc::SECCOMP_SET_MODE_FILTER.into();
    let flags =
        libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    let listener = session.syscall(libc::SYS_seccomp, [mode, flags, page, 0, 0, 0])?;
    session.take_fd(listener)
}
