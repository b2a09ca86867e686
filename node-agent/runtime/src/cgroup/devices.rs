//! Device cgroup allowlist: containers can open only safe devices, even if they obtain a device
//! node for another device.
//!
//! `mknod` stays allowed: a user namespace forbids it anyway, and overlayfs needs it to create
//! whiteouts.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use dray_linux::error::OsContext;

use super::{Cgroup, CgroupError, CgroupVersion, Controller};
use crate::devices::DEFAULT_DEVICES;

impl Cgroup {
    /// Applies the device allowlist to this cgroup and its descendants. Idempotent.
    ///
    /// # Errors
    /// `Missing` if the node has neither cgroup v2 nor the v1 devices controller. `Os` if the
    /// cgroup doesn't exist, or the kernel rejects the BPF program (v2) or a rule (v1).
    pub fn confine_devices(&self) -> Result<(), CgroupError> {
        let v2 = self.hierarchies.iter().find(|hierarchy| hierarchy.version == CgroupVersion::V2);
        let hierarchy = v2.map_or_else(|| self.require_hierarchy(Controller::Devices), Ok)?;
        let confined = match hierarchy.version {
            CgroupVersion::V1 => write_rules(&hierarchy.dir),
            CgroupVersion::V2 => attach_program(&hierarchy.dir),
        };
        Ok(confined.path_context("restrict the devices of cgroup", &hierarchy.dir)?)
    }
}

/// The (major, minor) numbers of allowed character devices: those in `/dev`, `ptmx`, and all
/// pseudo-terminals.
fn allowed() -> impl Iterator<Item = (u32, Option<u32>)> {
    DEFAULT_DEVICES
        .into_iter()
        .map(|(_, major, minor)| (major, Some(minor)))
        .chain([(5, Some(2)), (136, None)])
}

fn write_rules(dir: &Path) -> io::Result<()> {
    // The kernel rejects the deny-all rule once the cgroup has children.
    if fs::read_to_string(dir.join("devices.list"))?.starts_with('a') {
        fs::write(dir.join("devices.deny"), "a")?;
    }
    let rules = allowed().map(|(major, minor)| {
        format!("c {major}:{} rw", minor.map_or("*".into(), |minor| minor.to_string()))
    });
    for rule in rules.chain(["c *:* m".into()]) {
        fs::write(dir.join("devices.allow"), rule)?;
    }
    Ok(())
}

fn attach_program(dir: &Path) -> io::Result<()> {
    let devices: Vec<_> = allowed().collect();
    dray_bpf::devices::allow_only(File::open(dir)?.as_fd(), &devices)
}
