//! The device allowlist of a cgroup v2.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use libbpf_rs::ProgramAttachType;

use crate::object::Object;
use crate::sys;

const ELF: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/devices.bpf.o"));

// As in devices.bpf.c.
const RULES_MAX: usize = 16;
const ANY_MINOR: u32 = u32::MAX;

/// Lets a cgroup and its descendants open only some character devices, in place of an earlier list.
/// Each has a major number, and a minor number unless all are allowed. mknod(2) isn't restricted.
///
/// # Errors
/// Fails if there are more than 16 devices, or the kernel rejects the program or the cgroup.
pub fn allow_only(cgroup: BorrowedFd<'_>, devices: &[(u32, Option<u32>)]) -> io::Result<()> {
    if devices.len() > RULES_MAX {
        return Err(io::Error::other(format!("more than {RULES_MAX} devices are allowed")));
    }

    let mut settings = vec![u32::try_from(devices.len()).map_err(io::Error::other)?];
    for &(major, minor) in devices {
        settings.extend([major, minor.unwrap_or(ANY_MINOR)]);
    }
    settings.resize(1 + 2 * RULES_MAX, 0);

    let program = Object::load("devices", ELF, &settings)?.program("filter_devices")?;
    sys::attach_to_cgroup(program.as_fd(), cgroup, ProgramAttachType::CgroupDevice, 0)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;
    use crate::testing::in_cgroup;

    #[test]
    fn only_the_latest_list_of_devices_can_be_opened() {
        in_cgroup("devices", |cgroup| {
            let can_open = || ["/dev/null", "/dev/zero"].map(|path| File::open(path).is_ok());

            allow_only(cgroup, &[(5, None), (1, Some(3))]).unwrap();
            assert_eq!(can_open(), [true, false]);

            allow_only(cgroup, &[(1, None)]).unwrap();
            assert_eq!(can_open(), [true, true]);

            allow_only(cgroup, &[]).unwrap();
            assert_eq!(can_open(), [false, false]);
        });
    }
}
