//! Opens perf events (perf_event_open(2)).
#![expect(unsafe_code, reason = "perf_event_open(2) has no safe wrapper")]

use nix::errno::Errno;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

const TYPE_SOFTWARE: u32 = 1;
const COUNT_SW_DUMMY: u64 = 9;
const DISABLED: u64 = 1;
const FIRST_VERSION_BYTES: u32 = 64;
const CLOSE_ON_EXEC: libc::c_ulong = 8;

/// The first version of `struct perf_event_attr`.
#[repr(C)]
#[derive(Debug, Default)]
struct Attributes {
    kind: u32,
    size: u32,
    config: u64,
    period: u64,
    sampled: u64,
    read: u64,
    flags: u64,
    wakeup: u32,
    breakpoint: u32,
    address: u64,
}

const _: () = assert!(size_of::<Attributes>() == FIRST_VERSION_BYTES as usize);

/// Opens a dummy perf event for the calling thread. The event counts nothing.
pub fn open_dummy_event() -> io::Result<OwnedFd> {
    let attributes = Attributes {
        kind: TYPE_SOFTWARE,
        size: FIRST_VERSION_BYTES,
        config: COUNT_SW_DUMMY,
        flags: DISABLED,
        ..Attributes::default()
    };
    // This thread, on any CPU, in no event group.
    let (pid, cpu, group) = (0, -1, -1);
    // SAFETY: the `size` field matches the size of `attributes`, which the kernel only reads.
    let fd = unsafe {
        libc::syscall(libc::SYS_perf_event_open, &raw const attributes, pid, cpu, group, CLOSE_ON_EXEC)
    };
    let fd = i32::try_from(Errno::result(fd)?).map_err(io::Error::other)?;
    // SAFETY: the kernel just created this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

#[cfg(test)]
mod tests {
    #[test]
    fn opens_dummy_event() {
        super::open_dummy_event().unwrap();
    }
}
