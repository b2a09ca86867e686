//! What a container's processes may do and take.

use crate::v1 as wire;
use dray_model::MemoryBytes;
use dray_model::sandbox::{IoLimits, Security, Tmpfs};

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

impl From<Security> for wire::Security {
    fn from(security: Security) -> Self {
        let Security { no_new_privileges, read_only_root, add_capabilities, drop_capabilities } = security;
        wire::Security { no_new_privileges, read_only_root, add_capabilities, drop_capabilities }
    }
}

impl From<wire::Security> for Security {
    fn from(given: wire::Security) -> Self {
        let wire::Security { no_new_privileges, read_only_root, add_capabilities, drop_capabilities } = given;
        Security { no_new_privileges, read_only_root, add_capabilities, drop_capabilities }
    }
}
