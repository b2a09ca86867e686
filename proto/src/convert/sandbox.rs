//! What a container's processes may do and take.

use crate::v1 as wire;
use dray_model::MemoryBytes;
use dray_model::sandbox::{Security, Tmpfs};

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
