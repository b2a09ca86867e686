//! Device cgroup allowlist: containers can open only safe devices, even if they obtain a device
//! node for another device.
//!
//! `mknod` stays allowed: a user namespace forbids it anyway, and overlayfs needs it to create
//! whiteouts.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use dray_linux::bpf::attach_device_program;
use dray_linux::error::OsContext;

use super::{Cgroup, CgroupError, CgroupVersion, Controller};
use crate::devices::DEFAULT_DEVICES;

// BPF opcodes (RFC 9669).
const LOAD_WORD: u64 = 0x61;
const SET: u64 = 0xb7;
const AND: u64 = 0x57;
const SKIP_IF_ANY_BIT: u64 = 0x45;
const SKIP_IF_EQUAL: u64 = 0x15;
const SKIP_UNLESS_EQUAL: u64 = 0x55;
const EXIT: u64 = 0x95;

// Bits of `bpf_cgroup_dev_ctx.access_type`.
const CHARACTER_DEVICE: u32 = 2;
const READ_OR_WRITE: u32 = 6 << 16;

impl Cgroup {
    /// Applies the device allowlist to this cgroup and its descendants. Idempotent.
    pub fn confine_devices(&self) -> Result<(), CgroupError> {
        let v2 = self.hierarchies.iter().find(|hierarchy| hierarchy.version == CgroupVersion::V2);
        let hierarchy = v2.map_or_else(|| self.require_hierarchy(Controller::Devices), Ok)?;
        let confined = match hierarchy.version {
            CgroupVersion::V1 => write_rules(&hierarchy.dir),
            CgroupVersion::V2 => File::open(&hierarchy.dir)
                .and_then(|dir| attach_device_program(dir.as_fd(), &program())),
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
    rules.chain(["c *:* m".into()]).try_for_each(|rule| fs::write(dir.join("devices.allow"), rule))
}

/// Builds the BPF device filter, which returns 1 to allow access. Register 1 points to the access
/// type, major and minor number.
fn program() -> Vec<u64> {
    let op = |code: u64, register: u64, offset: u64, value: u32| {
        code | register << 8 | offset << 16 | u64::from(value) << 32
    };
    let load = |register: u64, offset| op(LOAD_WORD, register | 1 << 4, offset, 0);
    let [deny, allow] = [0, 1].map(|verdict| [op(SET, 0, 0, verdict), EXIT]);
    let mut program =
        vec![load(2, 0), load(3, 4), load(4, 8), op(SKIP_IF_ANY_BIT, 2, 2, READ_OR_WRITE)];
    program.extend(allow);
    program.extend([op(AND, 2, 0, 0xffff), op(SKIP_IF_EQUAL, 2, 2, CHARACTER_DEVICE)]);
    program.extend(deny);

    for (major, minor) in allowed() {
        program.push(op(SKIP_UNLESS_EQUAL, 3, 2 + u64::from(minor.is_some()), major));
        program.extend(minor.map(|minor| op(SKIP_UNLESS_EQUAL, 4, 2, minor)));
        program.extend(allow);
    }

    program.extend(deny);
    program
}
