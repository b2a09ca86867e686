//! Conversions for a container's tmpfs mounts, I/O limits and security context.

use crate::v1 as wire;
use dray_model::MemoryBytes;
use dray_model::sandbox::{Capabilities, IoLimits, SecurityContext, Tmpfs};

impl From<Tmpfs> for wire::Tmpfs {
    fn from(tmpfs: Tmpfs) -> Self {
        wire::Tmpfs { mount_path: tmpfs.mount_path, size_bytes: tmpfs.size.map(|size| size.0) }
    }
}

impl From<wire::Tmpfs> for Tmpfs {
    fn from(tmpfs: wire::Tmpfs) -> Self {
        Tmpfs { mount_path: tmpfs.mount_path, size: tmpfs.size_bytes.map(MemoryBytes) }
    }
}

impl From<IoLimits> for wire::IoLimits {
    fn from(IoLimits { read_bps, write_bps, read_iops, write_iops }: IoLimits) -> Self {
        let [read_bps, write_bps] = [read_bps, write_bps].map(|rate| rate.map(|rate| rate.0));
        wire::IoLimits { read_bps, write_bps, read_iops, write_iops }
    }
}

impl From<wire::IoLimits> for IoLimits {
    fn from(wire::IoLimits { read_bps, write_bps, read_iops, write_iops }: wire::IoLimits) -> Self {
        let [read_bps, write_bps] = [read_bps, write_bps].map(|rate| rate.map(MemoryBytes));
        IoLimits { read_bps, write_bps, read_iops, write_iops }
    }
}

impl From<SecurityContext> for wire::SecurityContext {
    fn from(security: SecurityContext) -> Self {
        let SecurityContext { no_new_privileges, read_only_root_filesystem, capabilities } = security;
        let Capabilities { add: add_capabilities, drop: drop_capabilities } = capabilities;
        wire::SecurityContext {
            no_new_privileges,
            read_only_root_filesystem,
            add_capabilities,
            drop_capabilities,
        }
    }
}

impl From<wire::SecurityContext> for SecurityContext {
    fn from(security: wire::SecurityContext) -> Self {
        SecurityContext {
            no_new_privileges: security.no_new_privileges,
            read_only_root_filesystem: security.read_only_root_filesystem,
            capabilities: Capabilities { add: security.add_capabilities, drop: security.drop_capabilities },
        }
    }
}
