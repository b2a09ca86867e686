//! Validates a container's limits, tmpfs mounts and security context.

use super::{MEMORY_MAX, Violations};
use crate::resources::MemoryBytes;
use crate::sandbox::SecurityContext;
use crate::spec::Container;

/// Valid range of `ulimits.nofile`. A migration needs a few free descriptors in each process, and
/// the kernel allows at most 2^30.
const OPEN_FILES: std::ops::RangeInclusive<u64> = 64..=1 << 30;
/// Minimum I/O limits for a container's volumes. Below them, a single I/O request blocks for
/// seconds, during which its process can't be frozen or killed.
const IO_BPS_MIN: MemoryBytes = MemoryBytes(1 << 20);
const IOPS_MIN: u32 = 10;
/// Maximum number of tmpfs mounts per container. Each takes a device number and adds to a freeze.
/// An ordinary container has far fewer.
const TMPFS_MAX: usize = 32;
/// Minimum tmpfs size: one page. The kernel treats a size of zero as unlimited.
const TMPFS_BYTES_MIN: u64 = 4096;

/// The capabilities that a container may have (docs/security.md).
const ALLOWED_CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID \
                                    IPC_LOCK IPC_OWNER KILL LEASE MKNOD NET_BIND_SERVICE \
                                    NET_BROADCAST NET_RAW SETFCAP SETGID SETPCAP SETUID \
                                    SYS_CHROOT SYS_NICE SYS_PTRACE SYS_RESOURCE";

/// The capabilities that no container may have, each with the reason.
const FORBIDDEN_CAPABILITIES: [(&str, &str); 4] = [
    (
        "ALL",
        "it includes NET_ADMIN and SYS_ADMIN; list only the capabilities that the application \
         needs",
    ),
    (
        "NET_ADMIN",
        "it exposes the kernel's netfilter to the container, and a migration would lose the \
         routes and rules that it sets; use `allowFrom`, `egress` and `publish` instead",
    ),
    (
        "SYS_ADMIN BPF PERFMON CHECKPOINT_RESTORE",
        "the sandbox forbids mounts, namespaces, BPF and similar operations; run the application \
         directly on the node",
    ),
    (
        "AUDIT_CONTROL AUDIT_READ BLOCK_SUSPEND LINUX_IMMUTABLE MAC_ADMIN MAC_OVERRIDE SYSLOG \
         SYS_BOOT SYS_MODULE SYS_PACCT SYS_RAWIO SYS_TIME SYS_TTY_CONFIG WAKE_ALARM",
        "it grants privileges over the whole node; run the application directly on the node",
    ),
];

pub(super) fn check_sandbox(found: &mut Violations<'_>, container: &Container) {
    if let Some(count) = container.ulimits.nofile {
        found.check_range("ulimits.nofile", count, OPEN_FILES);
    }

    check_size(found, "shmSize", container.shm_size);
    found.check(
        !(container.systemd && container.init),
        "init",
        "can't be set with `systemd`, which must be PID 1",
    );

    let is_root = |user: &String| matches!(user.split(':').next(), Some("0" | "root"));
    found.check(
        !container.systemd || container.user.iter().all(is_root),
        "user",
        "must be root with `systemd`",
    );

    check_io(found, container);
    check_tmpfs(found, container);
    check_capabilities(
        &mut found.within("securityContext.capabilities"),
        &container.security_context,
    );
}

fn check_io(found: &mut Violations<'_>, container: &Container) {
    let io = container.io_limits;
    for (field, rate) in [("readBps", io.read_bps), ("writeBps", io.write_bps)] {
        let problem =
            format_args!("is too low: use at least {IO_BPS_MIN}, or omit it for no limit");
        found.check(
            rate.is_none_or(|rate| rate >= IO_BPS_MIN),
            format_args!("ioLimits.{field}"),
            problem,
        );
    }

    for (field, rate) in [("readIops", io.read_iops), ("writeIops", io.write_iops)] {
        let problem = format_args!("is too low: use at least {IOPS_MIN}, or omit it for no limit");
        found.check(
            rate.is_none_or(|rate| rate >= IOPS_MIN),
            format_args!("ioLimits.{field}"),
            problem,
        );
    }

    let problem =
        "applies only to volumes, and this container has none: add a volume, or remove the limit";
    found.check(crate::is_default(&io) || !container.volumes.is_empty(), "ioLimits", problem);
}

fn check_size(found: &mut Violations<'_>, field: &str, size: Option<MemoryBytes>) {
    if let Some(size) = size {
        found.check_range(field, size, MemoryBytes(TMPFS_BYTES_MIN)..=MemoryBytes(MEMORY_MAX));
    }
}

fn check_tmpfs(found: &mut Violations<'_>, container: &Container) {
    found.check(
        container.tmpfs.len() <= TMPFS_MAX,
        "tmpfs",
        format_args!("has more than {TMPFS_MAX} entries"),
    );

    let volumes = container.volumes.iter().map(|volume| &volume.mount_path);
    let mut taken: Vec<_> =
        volumes.chain(container.host_paths.iter().map(|host| &host.mount_path)).collect();
    for (i, tmpfs) in container.tmpfs.iter().enumerate().take(TMPFS_MAX) {
        let found = &mut found.within(format_args!("tmpfs[{i}]"));
        let dir = &tmpfs.mount_path;
        if dir == "/dev/shm" {
            found.add(
                "mountPath",
                "/dev/shm is mounted in every container: set its size with `shmSize`",
            );
        } else if taken.contains(&dir) {
            found
                .add("mountPath", format!("{dir:?} is already a mount point: choose another path"));
        } else {
            found.check_mount_path("mountPath", dir);
        }

        check_size(found, "size", tmpfs.size);
        taken.push(dir);
    }
}

fn check_capabilities(found: &mut Violations<'_>, security: &SecurityContext) {
    for (i, name) in security.capabilities.add.iter().enumerate() {
        let problem = match why_forbidden(name) {
            Some(why) => format!("capability {name} is not allowed: {why}"),
            None => unknown_capability(name),
        };
        let is_allowed = contains_capability(ALLOWED_CAPABILITIES, name);
        found.check(is_allowed, format_args!("add[{i}]"), problem);
    }

    for (i, name) in security.capabilities.drop.iter().enumerate() {
        let is_known =
            contains_capability(ALLOWED_CAPABILITIES, name) || why_forbidden(name).is_some();
        found.check(is_known, format_args!("drop[{i}]"), unknown_capability(name));
    }
}

fn why_forbidden(name: &str) -> Option<&'static str> {
    let (_, why) =
        FORBIDDEN_CAPABILITIES.into_iter().find(|(names, _)| contains_capability(names, name))?;
    Some(why)
}

fn unknown_capability(name: &str) -> String {
    format!("unknown capability {name:?}: use a name from capabilities(7), such as NET_RAW")
}

/// Whether a space-separated list contains a capability. Accepts `NET_RAW`, `CAP_NET_RAW` and
/// `net_raw`.
fn contains_capability(names: &str, name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let short = name.strip_prefix("CAP_").filter(|short| *short != "ALL").unwrap_or(&name);
    names.split(' ').any(|listed| listed == short)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_sandbox_settings_are_rejected() {
        let add = |name| json!({"securityContext": {"capabilities": {"add": [name]}}});
        let tmpfs = |one, other| json!({"tmpfs": [{"mountPath": one}, {"mountPath": other}]});
        for (mut container, expected) in [
            (add("cap_net_raw"), ""),
            (
                add("NET_ADMIN"),
                ".securityContext.capabilities.add[0]: capability NET_ADMIN is not allowed",
            ),
            (
                add("cap_sys_admin"),
                ".securityContext.capabilities.add[0]: capability cap_sys_admin is not allowed",
            ),
            (add("ALL"), ".securityContext.capabilities.add[0]: capability ALL is not allowed"),
            (add(""), ".securityContext.capabilities.add[0]: unknown capability \"\""),
            (
                json!({"securityContext": {"capabilities": {"drop": ["all", "SYS_ADMIN", "RAW"]}}}),
                ".securityContext.capabilities.drop[2]",
            ),
            (json!({"ulimits": {"nofile": 3}}), ".ulimits.nofile: 3 is out of range"),
            (json!({"shmSize": "1Ki"}), ".shmSize"),
            (json!({"systemd": true, "init": true}), ".init: can't be set with `systemd`"),
            (json!({"systemd": true, "user": "1000"}), ".user: must be root"),
            (json!({"ioLimits": {"writeBps": 0}}), ".ioLimits.writeBps: is too low"),
            (json!({"ioLimits": {"readIops": 1}}), ".ioLimits.readIops: is too low"),
            (json!({"ioLimits": {"readIops": 100}}), ".ioLimits: applies only to volumes"),
            (tmpfs("/run/lock", "/run"), ""),
            (tmpfs("/run", "/run"), ".tmpfs[1].mountPath: \"/run\" is already a mount point"),
            (tmpfs("/run", "/proc/sys"), ".tmpfs[1].mountPath"),
            (
                tmpfs("/run", "/dev/shm"),
                ".tmpfs[1].mountPath: /dev/shm is mounted in every container",
            ),
        ] {
            container["name"] = "main".into();
            container["image"] = "redis:7".into();
            let container = serde_json::from_value(container).unwrap();
            let found = Violations::collect(".", |found| check_sandbox(found, &container));
            let message: String = found.iter().map(ToString::to_string).collect();
            assert!(
                message.starts_with(expected) && message.is_empty() == expected.is_empty(),
                "{message}"
            );
        }
    }
}
