//! The seccomp filter, and how it gets into a running CRIU.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use super::gate::Gate;
use checkpoint_process::inject::{HELD_PATIENCE, InjectError, Visit};
use checkpoint_process::sys::pagemap::PAGEMAP_SCAN;

/// `AUDIT_ARCH_X86_64`.
const ARCHITECTURE: u32 = 0xc000_003e;

/// Offsets of fields in `struct seccomp_data`.
mod data {
    pub(super) const NUMBER: u32 = 0;
    pub(super) const ARCHITECTURE: u32 = 4;
    /// The lower half of the second argument. The request of an ioctl has no upper half.
    pub(super) const REQUEST: u32 = 24;
    /// The lower half of the third argument. Neither the flags of openat nor the `whence` of lseek have an upper half.
    pub(super) const THIRD: u32 = 32;
}

/// The only instructions a filter needs: `BPF_LD|BPF_W|BPF_ABS`, `BPF_JMP|BPF_JEQ|BPF_K`, `BPF_RET|BPF_K`.
#[derive(Debug, Clone, Copy)]
enum Step {
    Load(u32),
    /// Goes on with the next step if the loaded value is equal to the first number, else skips as many steps as the second
    /// one says.
    UnlessSkip(u32, u8),
    Return(u32),
}

/// Numbers of system calls and requests, as a filter sees them.
#[expect(clippy::cast_possible_truncation, reason = "calls and requests are 32-bit numbers in a filter")]
mod wanted {
    pub(super) const IOCTL: u32 = libc::SYS_ioctl as u32;
    pub(super) const SCAN: u32 = super::PAGEMAP_SCAN as u32;
    pub(super) const READ: u32 = libc::SYS_pread64 as u32;
    pub(super) const OPEN: u32 = libc::SYS_openat as u32;
    pub(super) const SEEK: u32 = libc::SYS_lseek as u32;
}

/// Reports the calls by which CRIU finds pages, and files that are opened for reading. Allows all other calls.
const PROGRAM: [Step; 18] = [
    Step::Load(data::ARCHITECTURE),
    Step::UnlessSkip(ARCHITECTURE, 15),
    Step::Load(data::NUMBER),
    Step::UnlessSkip(wanted::IOCTL, 3),
    Step::Load(data::REQUEST),
    Step::UnlessSkip(wanted::SCAN, 11),
    Step::Return(libc::SECCOMP_RET_USER_NOTIF),
    Step::UnlessSkip(wanted::OPEN, 3),
    Step::Load(data::THIRD),
    Step::UnlessSkip(libc::O_RDONLY.cast_unsigned(), 7),
    Step::Return(libc::SECCOMP_RET_USER_NOTIF),
    // CRIU reads the pagemap where the kernel can't scan it (before Linux 6.7).
    Step::UnlessSkip(wanted::READ, 1),
    Step::Return(libc::SECCOMP_RET_USER_NOTIF),
    // CRIU looks for the pages of shared memory as for the data of a file.
    Step::UnlessSkip(wanted::SEEK, 3),
    Step::Load(data::THIRD),
    Step::UnlessSkip(libc::SEEK_DATA.cast_unsigned(), 1),
    Step::Return(libc::SECCOMP_RET_USER_NOTIF),
    Step::Return(libc::SECCOMP_RET_ALLOW),
];

impl Step {
    /// Encodes the step as a `struct sock_filter`: code, jump if true, jump if false, operand.
    fn encode(self) -> [u8; 8] {
        let (code, skip, operand): (u16, u8, u32) = match self {
            Self::Load(offset) => (0x20, 0, offset),
            Self::UnlessSkip(value, skip) => (0x15, skip, value),
            Self::Return(action) => (0x06, 0, action),
        };
        let ([c0, c1], [k0, k1, k2, k3]) = (code.to_ne_bytes(), operand.to_ne_bytes());
        [c0, c1, 0, skip, k0, k1, k2, k3]
    }
}

/// The name of the file with which CRIU begins to look at a process.
pub(super) const MAPPINGS: &[u8] = b"smaps\0";

/// Waits until CRIU is at the gate, and has it install the filter there.
pub(super) fn install_at(gate: Gate, mut visit: Visit, criu: BorrowedFd<'_>) -> Result<OwnedFd, InjectError> {
    let pid = visit.pid();
    let failed = |cause: io::Error| InjectError::Trace { pid, what: "hold up", cause };
    let waiting = gate.wait(criu).map_err(failed)?.ok_or(InjectError::Ended { pid })?;
    visit.stop(HELD_PATIENCE, || gate.open(&waiting).map_err(failed))?;
    visit.hold()?;
    drop(gate);
    let listener = install(&mut visit);
    visit.end()?;
    listener
}

/// Has CRIU install the filter in itself. Returns the descriptor through which the filter reports calls.
fn install(visit: &mut Visit) -> Result<OwnedFd, InjectError> {
    visit.with_page(install_from)
}

fn install_from(visit: &mut Visit, page: u64) -> Result<OwnedFd, InjectError> {
    // The page gets a struct sock_fprog, and the program behind it.
    let program: Vec<u8> = PROGRAM.iter().flat_map(|step| step.encode()).collect();
    let header = [PROGRAM.len() as u64, page + 16];
    visit.write(page, &header.map(u64::to_ne_bytes).concat())?;
    visit.write(page + 16, &program)?;
    let mode = libc::SECCOMP_SET_MODE_FILTER.into();
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    let listener = visit.call(libc::SYS_seccomp, [mode, flags, page, 0, 0, 0])?;
    let listener = i32::try_from(listener).map_err(io::Error::other);
    let listener = visit.trace("install a filter", listener)?;
    let ours = visit.fetch(listener)?;
    visit.close(listener)?;
    Ok(ours)
}
