//! Container security defaults: capabilities, seccomp profile, masked paths and read-only paths.

mod filter;
mod profile;

pub(crate) use filter::{SeccompError, SeccompFilter};
use oci_spec::runtime::{Capabilities, Capability};
pub use profile::default_seccomp;
pub(crate) use profile::{allows_rseq, with_rseq, without_pidfds};

/// The default capabilities of a container in its user namespace. These are Docker's defaults minus
/// `MKNOD` (could create host devices without a user namespace), `AUDIT_WRITE` (could write to the
/// host's audit log) and `NET_RAW` (could spoof other containers). Ping works without them.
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

/// Paths that expose host information, which are masked in containers by default.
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

/// Paths through which a container could modify the host, which are read-only by default.
#[must_use]
pub fn default_readonly_paths() -> Vec<String> {
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"]
        .map(str::to_owned)
        .into()
}
