//! Block I/O limits: `io.max` in cgroup-v2.rst, and `blkio.throttle.*` in
//! cgroup-v1/blkio-controller.rst.
//!
//! The files are written directly, because `cgroups-rs` can't remove a limit on the v2 tree.

use std::fs;

use dray_linux::error::OsContext;
use rustix::fs::{major, minor};
use serde::{Deserialize, Serialize};

use super::{Cgroup, CgroupError, CgroupVersion, Controller};

/// Per-second I/O limits of a cgroup on one block device. `None` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IoRates {
    /// Bytes per second, as `[read, write]`.
    pub bytes: [Option<u64>; 2],
    /// IOPS, as `[read, write]`.
    pub requests: [Option<u64>; 2],
}

impl Cgroup {
    /// Replaces the I/O limits for the block device whose `st_dev` is `device`. Works on a running
    /// container.
    ///
    /// # Errors
    /// Fails if the cgroup has no I/O controller, or the kernel lacks `CONFIG_BLK_DEV_THROTTLING`.
    pub fn limit_io(&self, device: u64, rates: IoRates) -> Result<(), CgroupError> {
        let hierarchy = self.require_hierarchy(Controller::Io)?;
        for (file, limit) in writes(hierarchy.version, rates) {
            let path = hierarchy.dir.join(file);
            let line = format!("{}:{} {limit}", major(device), minor(device));
            fs::write(&path, line).path_context("write", &path)?;
        }
        Ok(())
    }
}

/// Returns each cgroup I/O limit file with the value to write to it after the device number.
fn writes(version: CgroupVersion, IoRates { bytes, requests }: IoRates) -> Vec<(String, String)> {
    let all = [
        ("read_bps", "rbps", bytes[0]),
        ("write_bps", "wbps", bytes[1]),
        ("read_iops", "riops", requests[0]),
        ("write_iops", "wiops", requests[1]),
    ];

    all.map(|(v1, v2, rate)| match (version, rate) {
        (CgroupVersion::V1, _) => {
            (format!("blkio.throttle.{v1}_device"), rate.unwrap_or(0).to_string())
        }
        (CgroupVersion::V2, Some(rate)) => ("io.max".into(), format!("{v2}={rate}")),
        (CgroupVersion::V2, None) => ("io.max".into(), format!("{v2}=max")),
    })
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_set_and_remove_limits() {
        let rates = IoRates { bytes: [None, Some(1 << 20)], requests: [Some(50), None] };
        let limits = |version| {
            writes(version, rates).into_iter().map(|(_, limit)| limit).collect::<Vec<_>>()
        };
        assert_eq!(limits(CgroupVersion::V1), ["0", "1048576", "50", "0"]);
        assert_eq!(
            limits(CgroupVersion::V2),
            ["rbps=max", "wbps=1048576", "riops=50", "wiops=max"]
        );
    }
}
