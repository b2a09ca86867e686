//! What a container may do: default capabilities, system calls, hidden and read-only paths.

mod filter;
mod profile;

use oci_spec::runtime::{Capabilities, Capability};

pub(crate) use filter::{SeccompError, SeccompFilters};
pub use profile::default_seccomp;

/// The capabilities that a container has in its own user namespace. Docker gives three more: `MKNOD`, by which a
/// container without a private id range could make devices of the node, `AUDIT_WRITE`, by which it could write to
/// the node's audit log, and `NET_RAW`, by which it could pretend to be another one. Pings need none.
#[must_use]
pub fn default_capabilities() -> Capabilities {
    [
        Capability::Chown,
        Capability::DacOverride,
        Capability::Fowner,
        Capability::Fsetid,
        Capability::Kill,
        Capability::NetBindService,
        Capability::Setfcap,
        Capability::Setgid,
        Capability::Setpcap,
        Capability::Setuid,
        Capability::SysChroot,
    ]
    .into()
}

/// Files and directories that tell about the node. A container sees empty ones instead.
#[must_use]
pub fn default_masked_paths() -> Vec<String> {
    [
        "/proc/acpi",
        "/proc/asound",
        "/proc/interrupts",
        "/proc/kcore",
        "/proc/keys",
        "/proc/latency_stats",
        "/proc/sched_debug",
        "/proc/scsi",
        "/proc/timer_list",
        "/proc/timer_stats",
        "/sys/devices/virtual/powercap",
        "/sys/firmware",
    ]
    .map(str::to_owned)
    .into()
}

/// Paths by which a container could change the node. They are read-only for it.
#[must_use]
pub fn default_readonly_paths() -> Vec<String> {
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"].map(str::to_owned).into()
}
