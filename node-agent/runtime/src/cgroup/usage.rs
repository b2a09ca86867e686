//! What a container uses, read from its cgroup.
//!
//! The files are taken apart by the parsers of `cgroups-rs`. What the crate offers beyond them (`memory_stat`, `blkio`)
//! panics on a cgroup that has just gone and on large device numbers, and knows no pressure.

use std::collections::HashMap;
use std::fs::File;
use std::path::Path;

use cgroups_rs::{flat_keyed_to_hashmap, nested_keyed_to_hashmap};

use super::control::{is_gone, read_existing};
use super::{Cgroup, CgroupError, Controller, Hierarchy, Version, system_error};

/// What a container uses at one moment. A number is zero, and a part `None`, where the node doesn't account for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// CPU time since the cgroup was made, microseconds. All CPUs together.
    pub cpu_us: u64,
    /// Time in which the CPU quota held the container back, microseconds since the cgroup was made.
    pub throttled_us: u64,
    /// Memory charged, page cache included. Bytes.
    pub memory_bytes: u64,
    /// Memory that can't be reclaimed at once: what is charged without inactive page cache. Bytes.
    pub working_set_bytes: u64,
    /// Memory that the kernel can only free by killing: what is charged without any page cache. Bytes.
    pub unreclaimable_bytes: u64,
    /// Processes and threads.
    pub pids: u64,
    /// Processes the kernel killed because the memory limit was reached.
    pub oom_kills: u64,
    /// Transfers from and to disks. `None` without the v2 controller `io`. The v1 controller `blkio` counts nothing
    /// (Linux 6.18).
    pub io: Option<Io>,
    /// Time spent waiting. `None` where no v2 hierarchy is mounted, or the kernel accounts for no pressure.
    pub pressure: Option<Pressure>,
}

/// What went from and to disks since the cgroup was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Io {
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

/// Time in which at least one process of the container waited for something that was short, microseconds since the
/// cgroup was made (the kernel's `Documentation/accounting/psi.rst`, "some").
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Pressure {
    /// For a CPU.
    pub cpu_us: u64,
    /// For memory: reclaim, swapping, refaults.
    pub memory_us: u64,
    /// For a disk.
    pub io_us: u64,
}

impl Cgroup {
    /// Reads the present usage. A cgroup that is gone uses nothing.
    ///
    /// # Errors
    /// When a file exists and can't be read.
    pub fn usage(&self) -> Result<Usage, CgroupError> {
        let mut usage =
            Usage { oom_kills: self.oom_kills()?, pressure: self.pressure()?, ..Usage::default() };
        if let Some(hierarchy) = self.hierarchy(Controller::Cpu) {
            usage.throttled_us = throttled_us(hierarchy)?;
        }
        if let Some(hierarchy) = self.hierarchy(Controller::Cpuacct) {
            usage.cpu_us = cpu_us(hierarchy)?;
        }
        if let Some(hierarchy) = self.hierarchy(Controller::Memory) {
            [usage.memory_bytes, usage.working_set_bytes, usage.unreclaimable_bytes] =
                memory_bytes(hierarchy)?;
        }
        if let Some(hierarchy) = self.hierarchy(Controller::Pids) {
            usage.pids = number(&hierarchy.dir, "pids.current")?;
        }
        if let Some(hierarchy) = self.hierarchy(Controller::Io) {
            usage.io = io(hierarchy)?;
        }
        Ok(usage)
    }

    /// How many processes the kernel killed because the memory limit was reached.
    ///
    /// # Errors
    /// When the file exists and can't be read.
    pub fn oom_kills(&self) -> Result<u64, CgroupError> {
        let Some(hierarchy) = self.hierarchy(Controller::Memory) else { return Ok(0) };
        let file = match hierarchy.version {
            Version::V1 => "memory.oom_control",
            Version::V2 => "memory.events",
        };
        keyed(&hierarchy.dir, file, "oom_kill")
    }

    /// Whether the container has come up against its own memory limit. If not, an OOM kill was for the node's.
    ///
    /// # Errors
    /// When a file exists and can't be read.
    pub fn has_reached_memory_limit(&self) -> Result<bool, CgroupError> {
        /// The kernel charges in batches, and gives up on an allocation that is larger than what is left.
        const SLACK_BYTES: u64 = 2 << 20;
        let Some(Hierarchy { version, dir, .. }) = self.hierarchy(Controller::Memory) else {
            return Ok(false);
        };
        Ok(match version {
            // v1 doesn't count whose limit caused a kill. Its peak includes page cache.
            Version::V1 => {
                number(dir, "memory.max_usage_in_bytes")? + SLACK_BYTES
                    >= number(dir, "memory.limit_in_bytes")?
            }
            Version::V2 => keyed(dir, "memory.events", "oom")? > 0,
        })
    }

    /// Reads the pressure files. The v2 tree has them even where v1 has all controllers.
    fn pressure(&self) -> Result<Option<Pressure>, CgroupError> {
        let Some(tree) = self.hierarchies.iter().find(|hierarchy| hierarchy.version == Version::V2) else {
            return Ok(None);
        };
        let waited_us = |file: &str| {
            let lines = nested(&tree.dir, file)?;
            Ok(lines.get("some").map(|some| value(some, "total")))
        };
        let all = (waited_us("cpu.pressure")?, waited_us("memory.pressure")?, waited_us("io.pressure")?);
        let (Some(cpu_us), Some(memory_us), Some(io_us)) = all else { return Ok(None) };
        Ok(Some(Pressure { cpu_us, memory_us, io_us }))
    }
}

fn throttled_us(hierarchy: &Hierarchy) -> Result<u64, CgroupError> {
    match hierarchy.version {
        Version::V1 => Ok(keyed(&hierarchy.dir, "cpu.stat", "throttled_time")? / 1000),
        Version::V2 => keyed(&hierarchy.dir, "cpu.stat", "throttled_usec"),
    }
}

fn cpu_us(hierarchy: &Hierarchy) -> Result<u64, CgroupError> {
    match hierarchy.version {
        Version::V1 => Ok(number(&hierarchy.dir, "cpuacct.usage")? / 1000),
        Version::V2 => keyed(&hierarchy.dir, "cpu.stat", "usage_usec"),
    }
}

/// Charged; without inactive page cache; without any page cache.
fn memory_bytes(hierarchy: &Hierarchy) -> Result<[u64; 3], CgroupError> {
    let (file, prefix) = match hierarchy.version {
        Version::V1 => ("memory.usage_in_bytes", "total_"),
        Version::V2 => ("memory.current", ""),
    };
    let (charged, stat) =
        (number(&hierarchy.dir, file)?, parsed(&hierarchy.dir, "memory.stat", flat_keyed_to_hashmap)?);
    let working_set = charged.saturating_sub(value(&stat, &format!("{prefix}inactive_file")));
    Ok([charged, working_set, working_set.saturating_sub(value(&stat, &format!("{prefix}active_file")))])
}

/// The sum of all devices; `None` if the controller wasn't handed down to this cgroup.
fn io(hierarchy: &Hierarchy) -> Result<Option<Io>, CgroupError> {
    if !hierarchy.dir.join("io.stat").exists() {
        return Ok(None);
    }
    let devices = nested(&hierarchy.dir, "io.stat")?;
    let sum = |key| devices.values().map(|device| value(device, key)).sum();
    Ok(Some(Io { read_bytes: sum("rbytes"), written_bytes: sum("wbytes") }))
}

/// The number behind `key` in a file of `key number` lines.
fn keyed(dir: &Path, file: &str, key: &str) -> Result<u64, CgroupError> {
    Ok(value(&parsed(dir, file, flat_keyed_to_hashmap)?, key))
}

/// The numbers in a file of `key name=number name=number` lines.
fn nested(dir: &Path, file: &str) -> Result<HashMap<String, HashMap<String, i64>>, CgroupError> {
    parsed(dir, file, nested_keyed_to_hashmap)
}

/// What a parser makes of a file; nothing if there is none (or its cgroup is gone).
fn parsed<T: Default>(
    dir: &Path,
    file: &str,
    parse: fn(File) -> cgroups_rs::error::Result<T>,
) -> Result<T, CgroupError> {
    let path = dir.join(file);
    match File::open(&path).and_then(|file| parse(file).map_err(|error| system_error(&error))) {
        Err(cause) if is_gone(&cause) => Ok(T::default()),
        read => read.map_err(|cause| CgroupError::Read { path, cause }),
    }
}

fn value(numbers: &HashMap<String, i64>, key: &str) -> u64 {
    numbers.get(key).and_then(|number| u64::try_from(*number).ok()).unwrap_or(0)
}

/// The number that is all of a file.
fn number(dir: &Path, file: &str) -> Result<u64, CgroupError> {
    Ok(read_existing(&dir.join(file))?.trim().parse().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn transfers_of_all_devices_are_added() {
        let dir = tempfile::tempdir().expect("a directory");
        let place = dir.path().to_owned();
        let controllers = vec![Controller::Io];
        let hierarchy =
            Hierarchy { version: Version::V2, controllers, mount_point: place.clone(), dir: place };
        assert_eq!(io(&hierarchy).expect("read"), None);
        // The kernel leaves devices without numbers on the line of the next one.
        let text = "7:1 8:0 rbytes=4096 wbytes=512 rios=1 wios=1 dbytes=0 dios=0\n259:70000 rbytes=1 wbytes=0 rios=1\n";
        fs::write(dir.path().join("io.stat"), text).expect("write");
        let expected = Io { read_bytes: 4097, written_bytes: 512 };
        assert_eq!(io(&hierarchy).expect("read"), Some(expected));
    }
}
