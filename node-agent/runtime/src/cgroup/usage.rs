//! Reads a container's resource usage from its cgroup.
//!
//! `cgroups-rs` isn't used here. Its `memory_stat` and `blkio` panic on a removed cgroup and on
//! large device numbers, it doesn't support PSI, and its parsers allocate for each key, which adds
//! up in a scrape of a full node.

use std::path::Path;

use super::control::read_existing;
use super::{Cgroup, CgroupError, CgroupVersion, Controller, Hierarchy};

/// A snapshot of a container's resource usage. Values that the node does not account for are zero
/// or `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CgroupUsage {
    /// Cumulative CPU time across all CPUs, in microseconds.
    pub cpu_us: u64,
    /// The part of `cpu_us` in user mode, as sampled at timer ticks.
    pub user_us: u64,
    /// The part of `cpu_us` in the kernel, as sampled at timer ticks.
    pub system_us: u64,
    /// Periods in which the CPU quota was enforced.
    pub periods: u64,
    /// Periods in which the CPU quota was used up.
    pub throttled_periods: u64,
    /// Cumulative time throttled by the CPU quota, in microseconds.
    pub throttled_us: u64,
    /// Memory charged to the cgroup, including page cache.
    pub memory_bytes: u64,
    /// Charged memory minus inactive page cache.
    pub working_set_bytes: u64,
    /// Charged memory minus all page cache. The kernel can free it only by killing processes.
    pub unreclaimable_bytes: u64,
    pub anonymous_bytes: u64,
    pub cache_bytes: u64,
    /// Number of processes and threads.
    pub pids: u64,
    /// Number of processes killed by the OOM killer.
    pub oom_kills: u64,
    /// Disk I/O of the container. `None` without the cgroup v2 `io` controller, because v1 `blkio`
    /// counts nothing (as of Linux 6.18).
    pub io: Option<IoUsage>,
    /// Pressure stall information (PSI). `None` if no v2 hierarchy is mounted or the kernel has PSI
    /// disabled.
    pub pressure: Option<Pressure>,
}

/// Cumulative disk I/O of a cgroup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct IoUsage {
    pub read_bytes: u64,
    pub written_bytes: u64,
}

/// Cumulative time, in microseconds, during which at least one of the container's processes stalled
/// on a resource (PSI "some", see `Documentation/accounting/psi.rst`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Pressure {
    /// Time stalled waiting for a CPU.
    pub cpu_us: u64,
    /// Time stalled on memory: reclaim, swapping, refaults.
    pub memory_us: u64,
    /// Time stalled on disk I/O.
    pub io_us: u64,
}

impl Cgroup {
    /// Reads the cgroup's current usage. A removed cgroup reports zeros.
    ///
    /// # Errors
    /// Fails if a statistics file exists but can't be read.
    pub fn usage(&self) -> Result<CgroupUsage, CgroupError> {
        let mut usage = CgroupUsage {
            oom_kills: self.oom_kills()?,
            pressure: self.pressure()?,
            ..CgroupUsage::default()
        };
        if let Some(hierarchy) = self.hierarchy(Controller::Cpu) {
            usage.read_cpu_stat(hierarchy)?;
        }

        // On v2, `cpu.stat` already has the CPU times.
        if let Some(hierarchy) = self
            .hierarchy(Controller::Cpuacct)
            .filter(|hierarchy| hierarchy.version == CgroupVersion::V1)
        {
            usage.read_cpuacct(&hierarchy.dir)?;
        }

        if let Some(hierarchy) = self.hierarchy(Controller::Memory) {
            usage.read_memory(hierarchy)?;
        }
        if let Some(hierarchy) = self.hierarchy(Controller::Pids) {
            usage.pids = read_number(&hierarchy.dir, "pids.current")?;
        }
        if let Some(hierarchy) = self.hierarchy(Controller::Io) {
            usage.io = read_io(hierarchy)?;
        }

        Ok(usage)
    }

    /// Returns the number of processes in the cgroup killed by the OOM killer.
    ///
    /// # Errors
    /// Fails if the counter's file exists but can't be read. A removed cgroup reports zero.
    pub fn oom_kills(&self) -> Result<u64, CgroupError> {
        let Some(hierarchy) = self.hierarchy(Controller::Memory) else { return Ok(0) };
        let file = match hierarchy.version {
            CgroupVersion::V1 => "memory.oom_control",
            CgroupVersion::V2 => "memory.events",
        };
        keyed(&hierarchy.dir, file, "oom_kill")
    }

    /// Whether the container has hit its own memory limit. If not, any OOM kill was caused by the
    /// node's limit. On cgroup v1 this is an estimate, for when `OomCounters` can't be started.
    ///
    /// # Errors
    /// Fails if one of the memory controller's files exists but can't be read.
    pub fn has_reached_memory_limit(&self) -> Result<bool, CgroupError> {
        /// How far below the memory limit peak usage may be and still count as having reached it.
        /// The kernel charges memory in batches, so an allocation can fail before the limit is used
        /// up. This is eight batches of 64 pages.
        const SLACK_BYTES: u64 = 2 << 20;

        let Some(Hierarchy { version, dir, .. }) = self.hierarchy(Controller::Memory) else {
            return Ok(false);
        };

        Ok(match version {
            // v1 does not record whose limit caused a kill. Its peak usage includes page cache.
            CgroupVersion::V1 => {
                read_number(dir, "memory.max_usage_in_bytes")? + SLACK_BYTES
                    >= read_number(dir, "memory.limit_in_bytes")?
            }
            CgroupVersion::V2 => keyed(dir, "memory.events", "oom")? > 0,
        })
    }

    /// Reads the cgroup's pressure stall (PSI) files, which the v2 hierarchy provides even if all
    /// controllers are on v1.
    fn pressure(&self) -> Result<Option<Pressure>, CgroupError> {
        let Some(tree) =
            self.hierarchies.iter().find(|hierarchy| hierarchy.version == CgroupVersion::V2)
        else {
            return Ok(None);
        };

        // The line for "some" comes first.
        let waited_us =
            |file| read_existing(&tree.dir.join(file)).map(|text| fields(&text, "total").next());
        let all =
            (waited_us("cpu.pressure")?, waited_us("memory.pressure")?, waited_us("io.pressure")?);
        let (Some(cpu_us), Some(memory_us), Some(io_us)) = all else { return Ok(None) };
        Ok(Some(Pressure { cpu_us, memory_us, io_us }))
    }
}

impl CgroupUsage {
    fn read_cpu_stat(&mut self, hierarchy: &Hierarchy) -> Result<(), CgroupError> {
        let stat = read_existing(&hierarchy.dir.join("cpu.stat"))?;
        let of = |key| value(&stat, key);
        [self.periods, self.throttled_periods] = ["nr_periods", "nr_throttled"].map(of);

        match hierarchy.version {
            CgroupVersion::V1 => self.throttled_us = of("throttled_time") / 1000,
            CgroupVersion::V2 => {
                [self.cpu_us, self.user_us, self.system_us, self.throttled_us] =
                    ["usage_usec", "user_usec", "system_usec", "throttled_usec"].map(of);
            }
        }

        Ok(())
    }

    fn read_cpuacct(&mut self, dir: &Path) -> Result<(), CgroupError> {
        let ticks = read_existing(&dir.join("cpuacct.stat"))?;
        [self.user_us, self.system_us] = ["user", "system"]
            .map(|key| value(&ticks, key) * 1_000_000 / procfs::ticks_per_second());
        self.cpu_us = read_number(dir, "cpuacct.usage")? / 1000;
        Ok(())
    }

    fn read_memory(&mut self, hierarchy: &Hierarchy) -> Result<(), CgroupError> {
        let v1_or_v2 = |v1: &'static str, v2: &'static str| match hierarchy.version {
            CgroupVersion::V1 => v1,
            CgroupVersion::V2 => v2,
        };
        self.memory_bytes =
            read_number(&hierarchy.dir, v1_or_v2("memory.usage_in_bytes", "memory.current"))?;

        let stat = read_existing(&hierarchy.dir.join("memory.stat"))?;
        let inactive_cache = value(&stat, v1_or_v2("total_inactive_file", "inactive_file"));
        let active_cache = value(&stat, v1_or_v2("total_active_file", "active_file"));
        self.working_set_bytes = self.memory_bytes.saturating_sub(inactive_cache);
        self.unreclaimable_bytes = self.working_set_bytes.saturating_sub(active_cache);
        self.anonymous_bytes = value(&stat, v1_or_v2("total_rss", "anon"));
        self.cache_bytes = value(&stat, v1_or_v2("total_cache", "file"));

        Ok(())
    }
}

/// Sums I/O over all devices. `None` if the io controller is not delegated to this cgroup.
fn read_io(hierarchy: &Hierarchy) -> Result<Option<IoUsage>, CgroupError> {
    let path = hierarchy.dir.join("io.stat");
    if !path.exists() {
        return Ok(None);
    }
    let devices = read_existing(&path)?;
    let sum = |name| fields(&devices, name).sum();
    Ok(Some(IoUsage { read_bytes: sum("rbytes"), written_bytes: sum("wbytes") }))
}

/// Reads the value of `key` from a flat-keyed cgroup file (`key value` lines).
fn keyed(dir: &Path, file: &str, key: &str) -> Result<u64, CgroupError> {
    Ok(value(&read_existing(&dir.join(file))?, key))
}

/// Returns the value of `key` in the text of a flat-keyed file, or zero.
fn value(text: &str, key: &str) -> u64 {
    text.lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok())
        .unwrap_or(0)
}

/// Returns each value of `name` in the text of a nested-keyed file (`key name=value name=value`
/// lines).
fn fields(text: &str, name: &str) -> impl Iterator<Item = u64> {
    text.split_ascii_whitespace()
        .filter_map(move |word| word.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
}

/// Reads a cgroup file that contains a single number.
fn read_number(dir: &Path, file: &str) -> Result<u64, CgroupError> {
    Ok(read_existing(&dir.join(file))?.trim().parse().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn matches_whole_keys() {
        let flat = "oom_kill_disable 1\nunder_oom 2\noom_kill 3\n";
        assert_eq!(["oom_kill", "oom"].map(|key| value(flat, key)), [3, 0]);
        let nested = "some avg10=0.50 total=70\nfull avg10=0.00 total=5\n";
        assert_eq!(fields(nested, "total").collect::<Vec<_>>(), [70, 5]);
    }

    #[test]
    fn sums_io_over_devices() {
        let dir = tempfile::tempdir().expect("a directory");
        let place = dir.path().to_owned();
        let controllers = vec![Controller::Io];
        let hierarchy = Hierarchy {
            version: CgroupVersion::V2,
            controllers,
            mount_point: place.clone(),
            dir: place,
        };
        assert_eq!(read_io(&hierarchy).expect("read"), None);

        // The kernel prints a device without statistics on the same line as the next device.
        let text = "7:1 8:0 rbytes=4096 wbytes=512 rios=1 wios=1 dbytes=0 dios=0\n\
            259:70000 rbytes=1 wbytes=0 rios=1\n";
        fs::write(dir.path().join("io.stat"), text).expect("write");
        let expected = IoUsage { read_bytes: 4097, written_bytes: 512 };
        assert_eq!(read_io(&hierarchy).expect("read"), Some(expected));
    }
}
