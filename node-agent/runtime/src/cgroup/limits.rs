//! A container's limits, and the CPU quota of one that runs.
//!
//! The control files are written by `cgroups-rs`, one controller at a time and each on the directory that is given to
//! it. The crate's own `Cgroup` looks for the hierarchies itself, below the top of each, and drops errors.

use cgroups_rs::MaxValue;
use oci_spec::runtime::{LinuxCpu, LinuxMemory, LinuxResources};
use serde::{Deserialize, Serialize};

use super::control::{read_existing, write_existing};
use super::{Cgroup, CgroupError, Controller, Hierarchy, PIDS, Version};

/// CPU quota period when the specification names none: the kernel's own default.
const DEFAULT_PERIOD_US: u64 = 100_000;

/// The weight of a container without one: the kernel's own default.
const DEFAULT_SHARES: u64 = 1024;

/// How `cgroups-rs` writes that there is no limit.
const NO_LIMIT: i64 = -1;

/// The kernel takes no smaller quota, microseconds.
const QUOTA_MIN_US: u64 = 1_000;

/// The shortest period that [`CpuQuota::of_millis`] chooses, microseconds.
const PERIOD_MIN_US: u64 = 20_000;

/// The kernel takes no longer period, microseconds.
const PERIOD_MAX_US: u64 = 1_000_000;

/// How a container competes with its siblings for the CPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CpuClass {
    /// It yields at once, and its CPUs count as free for whoever wakes up. The kernel forgets its weight.
    Idle,
    /// It gets CPU time in proportion to so many shares.
    Weighted(u64),
}

/// The limits a container runs under. `None` is no limit, or the kernel's default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Limits {
    /// Weight against other containers when CPU time is short; 1024 is one CPU requested.
    pub cpu_shares: Option<u64>,
    /// CPU time per period, microseconds.
    pub cpu_quota_us: Option<u64>,
    /// The period, microseconds.
    pub cpu_period_us: Option<u64>,
    /// Above this the kernel reclaims memory, then kills. Bytes.
    pub memory_bytes: Option<u64>,
    /// Below this the kernel takes no memory from the container. Bytes.
    pub memory_reservation_bytes: Option<u64>,
    /// Most processes and threads at a time.
    pub pids: Option<u64>,
}

/// CPU time that a container may take in each period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuQuota {
    /// Microseconds per period; no limit if not set.
    pub quota_us: Option<u64>,
    /// Microseconds.
    pub period_us: u64,
}

impl From<&LinuxResources> for Limits {
    fn from(resources: &LinuxResources) -> Self {
        let positive = |value: Option<i64>| value.and_then(|v| u64::try_from(v).ok()).filter(|v| *v > 0);
        let cpu = resources.cpu().as_ref();
        let memory = resources.memory().as_ref();
        Self {
            cpu_shares: cpu.and_then(LinuxCpu::shares),
            cpu_quota_us: positive(cpu.and_then(LinuxCpu::quota)),
            cpu_period_us: cpu.and_then(LinuxCpu::period),
            memory_bytes: positive(memory.and_then(LinuxMemory::limit)),
            memory_reservation_bytes: positive(memory.and_then(LinuxMemory::reservation)),
            pids: positive(resources.pids().map(|pids| pids.limit())),
        }
    }
}

impl CpuQuota {
    /// A quota of so many thousandths of one CPU. Its period is as short as the smallest quota allows, so that the
    /// container never stands still for longer than it must.
    #[must_use]
    pub fn of_millis(cpu_millis: u64) -> Self {
        let quota_us = (cpu_millis * PERIOD_MIN_US / 1000).max(QUOTA_MIN_US);
        let period_us = (quota_us * 1000 / cpu_millis.max(1)).clamp(PERIOD_MIN_US, PERIOD_MAX_US);
        Self { quota_us: Some(quota_us), period_us }
    }

    /// Thousandths of one CPU; none if there is no limit.
    #[must_use]
    pub fn cpu_millis(&self) -> Option<u64> {
        self.quota_us.map(|quota| quota * 1000 / self.period_us.max(1))
    }
}

impl Cgroup {
    /// Sets those of `limits` that are given and leaves the others as they are. Safe to repeat, also while the
    /// container runs.
    ///
    /// # Errors
    /// When a control file can't be written, or no hierarchy offers what a limit needs.
    pub fn apply_limits(&self, limits: &Limits) -> Result<(), CgroupError> {
        if let Some(shares) = limits.cpu_shares {
            self.set_cpu_shares(shares)?;
        }
        if let Some(quota) = limits.cpu_quota_us {
            let period_us = limits.cpu_period_us.unwrap_or(DEFAULT_PERIOD_US);
            self.set_cpu_quota(CpuQuota { quota_us: Some(quota), period_us })?;
        }
        if let Some(bytes) = limits.memory_bytes {
            self.set_memory_max(Some(bytes))?;
        }
        if let Some(bytes) = limits.memory_reservation_bytes {
            let memory = self.needed(Controller::Memory)?;
            memory.memory().set_soft_limit(signed(bytes)).map_err(memory.failed())?;
        }
        if let Some(pids) = limits.pids {
            let hierarchy = self.needed(Controller::Pids)?;
            hierarchy.pids().set_pid_max(MaxValue::Value(signed(pids))).map_err(hierarchy.failed())?;
        }
        Ok(())
    }

    /// Sets all limits; those that aren't given are those of a new container without any. For a container that runs.
    ///
    /// # Errors
    /// As [`Cgroup::apply_limits`], and when the container's processes use more memory than they may have from now on.
    pub fn replace_limits(&self, limits: &Limits) -> Result<(), CgroupError> {
        let memory = self.needed(Controller::Memory)?;
        limits.memory_bytes.map_or(Ok(()), |limit| self.check_uses_at_most(limit))?;
        self.set_cpu_shares(limits.cpu_shares.unwrap_or(DEFAULT_SHARES))?;
        let period_us = limits.cpu_period_us.unwrap_or(DEFAULT_PERIOD_US);
        self.set_cpu_quota(CpuQuota { quota_us: limits.cpu_quota_us, period_us })?;
        self.set_memory_max(limits.memory_bytes)?;
        // What the first interface calls a soft limit, the second one protects.
        let unreserved = if memory.version == Version::V1 { NO_LIMIT } else { 0 };
        let reservation = limits.memory_reservation_bytes.map_or(unreserved, signed);
        memory.memory().set_soft_limit(reservation).map_err(memory.failed())?;
        let pids = self.needed(Controller::Pids)?;
        let most = MaxValue::Value(signed(limits.pids.unwrap_or(PIDS)));
        pids.pids().set_pid_max(most).map_err(pids.failed())
    }

    /// Limits all cgroups below this one together. Their use of swap stays as it is. Safe to repeat.
    ///
    /// # Errors
    /// As [`Cgroup::apply_limits`], and when they use more memory than the limit: on v2, setting it would kill.
    pub fn limit_together(&self, memory_bytes: u64, pids: u64) -> Result<(), CgroupError> {
        self.apply_limits(&Limits { pids: Some(pids), ..Limits::default() })?;
        self.check_uses_at_most(memory_bytes)?;
        let memory = self.needed(Controller::Memory)?;
        memory.memory().set_limit(signed(memory_bytes)).map_err(memory.failed())
    }

    fn check_uses_at_most(&self, memory_bytes: u64) -> Result<(), CgroupError> {
        match self.needed(Controller::Memory)?.anonymous_bytes().filter(|used| *used > memory_bytes) {
            Some(used) => Err(CgroupError::InUse { used_mib: used >> 20, wanted_mib: memory_bytes >> 20 }),
            None => Ok(()),
        }
    }

    /// Sets how the container competes with its siblings for the CPUs. Does nothing before Linux 5.15, or without the cgroup.
    ///
    /// # Errors
    /// When a control file can't be used.
    pub fn set_cpu_class(&self, class: CpuClass) -> Result<(), CgroupError> {
        let file = self.needed(Controller::Cpu)?.dir.join("cpu.idle");
        let (present, wanted) = (read_existing(&file)?, if class == CpuClass::Idle { "1" } else { "0" });
        let exists = !present.is_empty() && (present.trim() == wanted || write_existing(&file, wanted)?);
        match class {
            CpuClass::Weighted(shares) if exists => self.set_cpu_shares(shares),
            CpuClass::Weighted(_) | CpuClass::Idle => Ok(()),
        }
    }

    /// The CPU quota in force.
    ///
    /// # Errors
    /// When it can't be read, or the node has no CPU controller.
    pub fn cpu_quota(&self) -> Result<CpuQuota, CgroupError> {
        let hierarchy = self.needed(Controller::Cpu)?;
        let cpu = hierarchy.cpu();
        // No quota is -1.
        let quota_us = u64::try_from(cpu.cfs_quota().map_err(hierarchy.failed())?).ok();
        Ok(CpuQuota { quota_us, period_us: cpu.cfs_period().map_err(hierarchy.failed())? })
    }

    /// Sets the CPU quota, also while the container runs.
    ///
    /// # Errors
    /// When it can't be written, or the node has no CPU controller.
    pub fn set_cpu_quota(&self, quota: CpuQuota) -> Result<(), CgroupError> {
        let hierarchy = self.needed(Controller::Cpu)?;
        let cpu = hierarchy.cpu();
        // On v1 quota and period are checked against the parent's one by one, so there is no quota while the period
        // changes.
        cpu.set_cfs_quota(-1)
            .and_then(|()| cpu.set_cfs_period(quota.period_us))
            .and_then(|()| cpu.set_cfs_quota(quota.quota_us.map_or(-1, signed)))
            .map_err(hierarchy.failed())
    }

    fn set_cpu_shares(&self, shares: u64) -> Result<(), CgroupError> {
        let hierarchy = self.needed(Controller::Cpu)?;
        let value = match hierarchy.version {
            Version::V1 => shares,
            Version::V2 => weight_of_shares(shares),
        };
        hierarchy.cpu().set_shares(value).map_err(hierarchy.failed())
    }

    /// Limits memory, and memory with swap together to the same amount, so that a limit means what it says on a node
    /// with swap. A kernel without swap accounting has no file for the latter.
    fn set_memory_max(&self, bytes: Option<u64>) -> Result<(), CgroupError> {
        let hierarchy = self.needed(Controller::Memory)?;
        let memory = hierarchy.memory();
        // v1 limits the sum of both, v2 swap alone.
        let (swap_file, swap_max) = match hierarchy.version {
            Version::V1 => ("memory.memsw.limit_in_bytes", bytes.map_or(NO_LIMIT, signed)),
            Version::V2 => ("memory.swap.max", if bytes.is_some() { 0 } else { NO_LIMIT }),
        };
        let bytes = bytes.map_or(NO_LIMIT, signed);
        if !hierarchy.dir.join(swap_file).exists() {
            return memory.set_limit(bytes).map_err(hierarchy.failed());
        }
        // The sum may never be below the limit, so it is lifted before the limit is raised.
        memory
            .set_memswap_limit(NO_LIMIT)
            .and_then(|()| memory.set_limit(bytes))
            .and_then(|()| memory.set_memswap_limit(swap_max))
            .map_err(hierarchy.failed())
    }

    pub(super) fn needed(&self, controller: Controller) -> Result<&Hierarchy, CgroupError> {
        self.hierarchy(controller).ok_or(CgroupError::Missing { controller })
    }
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// v1 shares (2..=262144, 1024 is usual) as a v2 weight (1..=10000), linear as the container world does it.
fn weight_of_shares(shares: u64) -> u64 {
    1 + (shares.clamp(2, 262_144) - 2) * 9999 / 262_142
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;
    use std::path::Path;

    use super::*;

    /// A cgroup of one hierarchy whose control files are ordinary ones: on a machine there is one version of each.
    fn cgroup(dir: &Path, version: Version, files: &[(&str, &str)]) -> Cgroup {
        files.iter().for_each(|(file, text)| fs::write(dir.join(file), text).expect("write"));
        let controllers = vec![Controller::Cpu, Controller::Memory, Controller::Pids];
        let dir = dir.to_owned();
        Cgroup { hierarchies: vec![Hierarchy { version, controllers, mount_point: dir.clone(), dir }] }
    }

    fn files(dir: &Path) -> BTreeMap<String, String> {
        let read = |entry: fs::DirEntry| {
            let text = fs::read_to_string(entry.path()).expect("read");
            (entry.file_name().into_string().expect("a name"), text)
        };
        fs::read_dir(dir).expect("list").map(|entry| read(entry.expect("an entry"))).collect()
    }

    #[test]
    fn every_limit_has_its_file_in_both_interfaces() {
        let limits = Limits {
            cpu_shares: Some(1024),
            cpu_quota_us: Some(50_000),
            cpu_period_us: None,
            memory_bytes: Some(64 << 20),
            memory_reservation_bytes: Some(32 << 20),
            pids: Some(10),
        };
        let check = |version, before: &[(&str, &str)], expected: &[(&str, &str)]| {
            let dir = tempfile::tempdir().expect("a directory");
            let cgroup = cgroup(dir.path(), version, before);
            cgroup.apply_limits(&limits).expect("limits");
            let expected = expected.iter().map(|(file, text)| ((*file).to_owned(), (*text).to_owned()));
            assert_eq!(files(dir.path()), expected.collect());
            let quota = CpuQuota { quota_us: Some(50_000), period_us: 100_000 };
            assert_eq!(cgroup.cpu_quota().expect("quota"), quota);
            let free = CpuQuota { quota_us: None, ..quota };
            cgroup.set_cpu_quota(free).expect("lift it");
            assert_eq!(cgroup.cpu_quota().expect("quota"), free);
        };
        check(
            Version::V1,
            &[("memory.memsw.limit_in_bytes", "5")],
            &[
                ("cpu.cfs_period_us", "100000"),
                ("cpu.cfs_quota_us", "50000"),
                ("cpu.shares", "1024"),
                ("memory.limit_in_bytes", "67108864"),
                ("memory.memsw.limit_in_bytes", "67108864"),
                ("memory.soft_limit_in_bytes", "33554432"),
                ("pids.max", "10"),
            ],
        );
        check(
            Version::V2,
            &[("cpu.max", "max 100000\n"), ("memory.swap.max", "max\n")],
            &[
                ("cpu.max", "50000 100000"),
                ("cpu.weight", "39"),
                ("memory.low", "33554432"),
                ("memory.max", "67108864"),
                ("memory.swap.max", "0"),
                ("pids.max", "10"),
            ],
        );
    }

    #[test]
    fn what_runs_can_get_other_limits_and_lose_them() {
        let check = |version, before: &[(&str, &str)], expected: &[(&str, &str)]| {
            let dir = tempfile::tempdir().expect("a directory");
            let cgroup = cgroup(dir.path(), version, before);
            cgroup.replace_limits(&Limits::default()).expect("no limits");
            let written = files(dir.path());
            for (file, text) in expected {
                assert_eq!(written.get(*file).map(String::as_str), Some(*text), "{file}");
            }
            let tight = Limits { memory_bytes: Some(1 << 20), ..Limits::default() };
            let error = cgroup.replace_limits(&tight).expect_err("it uses more");
            assert_eq!(
                error.to_string(),
                "the container uses 2 MiB of memory, more than the new limit of 1 MiB"
            );
            assert_eq!(files(dir.path()), written, "nothing has changed");
        };
        check(
            Version::V1,
            &[("memory.memsw.limit_in_bytes", "5"), ("memory.stat", "cache 9\ntotal_rss 2097152\n")],
            &[
                ("cpu.cfs_quota_us", "-1"),
                ("cpu.shares", "1024"),
                ("memory.limit_in_bytes", "-1"),
                ("memory.memsw.limit_in_bytes", "-1"),
                ("memory.soft_limit_in_bytes", "-1"),
                ("pids.max", "4096"),
            ],
        );
        check(
            Version::V2,
            &[("cpu.max", "5 100000\n"), ("memory.swap.max", "0\n"), ("memory.stat", "anon 2097152\n")],
            &[
                ("cpu.max", "max 100000"),
                ("memory.low", "0"),
                ("memory.max", "max"),
                ("memory.swap.max", "max"),
                ("pids.max", "4096"),
            ],
        );
    }

    #[test]
    fn no_limits_write_nothing_and_a_kernel_may_not_account_for_swap() {
        for version in [Version::V1, Version::V2] {
            let dir = tempfile::tempdir().expect("a directory");
            let cgroup = cgroup(dir.path(), version, &[]);
            cgroup.apply_limits(&Limits::default()).expect("no limits");
            assert!(files(dir.path()).is_empty());
            cgroup.apply_limits(&Limits { memory_bytes: Some(1), ..Limits::default() }).expect("a limit");
            assert_eq!(files(dir.path()).len(), 1);
        }
    }

    #[test]
    fn a_file_that_can_not_be_written_is_named() {
        let dir = tempfile::tempdir().expect("a directory");
        let cgroup = cgroup(&dir.path().join("gone"), Version::V1, &[]);
        let error = cgroup.apply_limits(&Limits { pids: Some(5), ..Limits::default() }).expect_err("gone");
        let path = dir.path().join("gone/pids.max");
        let expected = format!("write {}: No such file or directory (os error 2)", path.display());
        assert_eq!(container_checkpoint::chain(&error), expected);
    }

    #[test]
    fn shares_cover_the_whole_range_of_weights() {
        assert_eq!([0, 2, 1024, 262_144, u64::MAX].map(weight_of_shares), [1, 1, 39, 10_000, 10_000]);
    }

    #[test]
    fn millis_make_a_quota_that_the_kernel_takes() {
        let quotas =
            [0, 5, 50, 500, 4000].map(CpuQuota::of_millis).map(|quota| (quota.quota_us, quota.period_us));
        let small = [(Some(1_000), 1_000_000), (Some(1_000), 200_000), (Some(1_000), 20_000)];
        assert_eq!(quotas[..3], small);
        assert_eq!(quotas[3..], [(Some(10_000), 20_000), (Some(80_000), 20_000)]);
        assert_eq!(CpuQuota::of_millis(500).cpu_millis(), Some(500));
    }
}
