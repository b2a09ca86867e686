//! Compares a container's requirements, reported by the source node, with the resources available
//! on the target node.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2, statvfs};
use serde::{Deserialize, Serialize};

use super::report::{Blocker, Name, PreflightReport, TargetResource};

/// A sysctl that exists only if the x86-64 kernel supports 32-bit binaries (see the kernel's
/// sysctl/abi documentation).
const VSYSCALL32_SYSCTL: &str = "/proc/sys/abi/vsyscall32";

/// The resources and kernel features that a container requires on a target node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TargetRequirements {
    /// The container's mount points under `/proc` and `/sys`, which must exist on the migration's
    /// target node.
    pub paths: BTreeSet<PathBuf>,
    /// Memory required by the container's processes.
    pub memory_bytes: u64,
    /// Memory required in huge pages.
    pub huge_bytes: u64,
    /// A process that runs a 32-bit binary, if any.
    pub bits32: Option<Name>,
    /// Disk space required for the container's files.
    pub disk_bytes: u64,
    /// Space that the checkpoint occupies in the agent's run directory.
    pub checkpoint_bytes: u64,
    /// CRIU version on the migration's source node.
    pub criu: String,
    /// First host UID of the range that the migration's source node allocates to containers.
    pub first_id: u32,
}

/// The resources and kernel features available on a target node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TargetCapacity {
    /// The container's mount points under `/proc` and `/sys` that don't exist on the migration's
    /// target node.
    pub absent: BTreeSet<PathBuf>,
    /// Memory available without swapping.
    pub memory_bytes: u64,
    /// Free memory in huge pages.
    pub huge_bytes: u64,
    /// Whether the kernel supports 32-bit binaries.
    pub bits32: bool,
    /// Free disk space on the file system that containers write to.
    pub disk_bytes: u64,
    /// Free space in the agent's run directory.
    pub checkpoint_bytes: u64,
}

impl TargetRequirements {
    /// Derives a container's requirements from its preflight report. `mounts` is as for
    /// [`super::inspect`], and `disk_bytes` is the size of the container's own files. The caller
    /// fills in the checkpoint size.
    #[must_use]
    pub fn of(report: &PreflightReport, mounts: &[PathBuf], disk_bytes: u64, criu: &str) -> Self {
        let of_kernel = |path: &&PathBuf| path.starts_with("/proc") || path.starts_with("/sys");
        Self {
            paths: mounts.iter().filter(of_kernel).cloned().collect(),
            memory_bytes: report.resident_bytes,
            huge_bytes: report.huge_bytes,
            bits32: report.bits32.clone(),
            disk_bytes: disk_bytes.saturating_add(report.deleted_bytes),
            checkpoint_bytes: 0,
            criu: criu.to_owned(),
            first_id: 0,
        }
    }

    /// Returns a migration blocker for each of the container's requirements that the target node
    /// doesn't meet. The caller compares CRIU versions separately.
    #[must_use]
    pub fn unmet(&self, capacity: &TargetCapacity) -> Vec<Blocker> {
        let missing_mount_points = self.paths.intersection(&capacity.absent).cloned();
        let mut blockers: Vec<Blocker> =
            missing_mount_points.map(|path| Blocker::NoSuchPath { path }).collect();
        for (of, needed, available) in [
            (TargetResource::Memory, self.memory_bytes, capacity.memory_bytes),
            (TargetResource::HugePages, self.huge_bytes, capacity.huge_bytes),
            (TargetResource::Disk, self.disk_bytes, capacity.disk_bytes),
            (TargetResource::RunDirectory, self.checkpoint_bytes, capacity.checkpoint_bytes),
        ] {
            if needed > available {
                blockers.push(Blocker::InsufficientCapacity { of, needed, available });
            }
        }

        let target_runs_32_bit = capacity.bits32;
        if !target_runs_32_bit && let Some(process_32_bit) = &self.bits32 {
            blockers.push(Blocker::Bits32 { process: process_32_bit.clone() });
        }

        blockers
    }
}

impl TargetCapacity {
    /// Measures this node's available resources for `needs`. `disk` is the directory that
    /// containers write to, and `checkpoint_bytes` is the free space in the run directory.
    ///
    /// # Errors
    /// Fails if the memory or file system statistics can't be read.
    pub fn measure(
        needs: &TargetRequirements,
        disk: &Path,
        checkpoint_bytes: u64,
    ) -> io::Result<Self> {
        let memory = fs::read_to_string("/proc/meminfo")?;
        let huge_page = kibibytes(&memory, "Hugepagesize:");
        Ok(Self {
            absent: needs.paths.iter().filter(|path| !kernel_has(path)).cloned().collect(),
            memory_bytes: kibibytes(&memory, "MemAvailable:"),
            huge_bytes: number(&memory, "HugePages_Free:") * huge_page,
            bits32: Path::new(VSYSCALL32_SYSCTL).exists(),
            disk_bytes: free_bytes(disk)?,
            checkpoint_bytes,
        })
    }
}

/// Returns whether `path` exists under `/proc` or `/sys`. Other paths are refused, because the
/// migration's source node chooses the path and must not be able to probe this node's files.
fn kernel_has(path: &Path) -> bool {
    (path.starts_with("/proc") || path.starts_with("/sys"))
        && path.components().all(|part| part != Component::ParentDir)
        && openat2(
            CWD,
            path,
            OFlags::PATH | OFlags::CLOEXEC,
            Mode::empty(),
            ResolveFlags::NO_MAGICLINKS,
        )
        .is_ok()
}

/// Returns the free space, in bytes, of the file system that contains `dir`.
///
/// # Errors
/// Fails if statvfs(3) fails.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let stat = statvfs(dir)?;
    // A tmpfs without a limit reports zero blocks.
    Ok(if stat.f_blocks == 0 { u64::MAX } else { stat.f_bavail.saturating_mul(stat.f_frsize) })
}

/// Parses a kB value from text in the format of `/proc/meminfo` and returns it in bytes.
pub(super) fn kibibytes(text: &str, key: &str) -> u64 {
    number(text, key).saturating_mul(1024)
}

pub(super) fn number(text: &str, key: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next());
    value.and_then(|value| value.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs() -> TargetRequirements {
        let mounts = ["/dev", "/proc/kcore", "/sys/fs/cgroup/memory"].map(PathBuf::from);
        let report = PreflightReport {
            blockers: Vec::new(),
            resident_bytes: 100,
            shared_bytes: 0,
            huge_bytes: 0,
            ghost_bytes: 0,
            bits32: None,
            ..PreflightReport::default()
        };

        TargetRequirements {
            checkpoint_bytes: 20,
            ..TargetRequirements::of(&report, &mounts, 50, "4.2.1")
        }
    }

    fn offer() -> TargetCapacity {
        let absent = BTreeSet::new();
        TargetCapacity {
            absent,
            memory_bytes: 100,
            huge_bytes: 0,
            bits32: false,
            disk_bytes: 50,
            checkpoint_bytes: 20,
        }
    }

    #[track_caller]
    fn check(needs: &TargetRequirements, offer: &TargetCapacity, expected: &[&str]) {
        let found: Vec<String> = needs.unmet(offer).iter().map(ToString::to_string).collect();
        assert_eq!(found.len(), expected.len(), "{found:?}");
        assert!(
            found.iter().zip(expected).all(|(found, expected)| found.contains(expected)),
            "{found:?}"
        );
    }

    #[test]
    fn unmet_requirements_block() {
        check(&needs(), &offer(), &[]);
        let absent = ["/proc/kcore", "/sys/fs/cgroup/memory"].map(PathBuf::from).into();
        check(
            &needs(),
            &TargetCapacity { absent, ..offer() },
            &["/proc/kcore", "/sys/fs/cgroup/memory"],
        );

        check(
            &needs(),
            &TargetCapacity { memory_bytes: 99, ..offer() },
            &["100 bytes of memory on the target, but only 99 are available"],
        );

        check(&needs(), &TargetCapacity { disk_bytes: 0, ..offer() }, &["of disk"]);
        check(
            &needs(),
            &TargetCapacity { checkpoint_bytes: 19, ..offer() },
            &["in the agent's run directory on the"],
        );

        check(&TargetRequirements { huge_bytes: 2 << 20, ..needs() }, &offer(), &["of huge pages"]);
        let bits32 = Some(Name { pid: 7, command: "old".into() });
        let old = TargetRequirements { bits32, ..needs() };
        check(&old, &offer(), &["process 7 (old) is a 32-bit binary"]);

        check(&old, &TargetCapacity { bits32: true, ..offer() }, &[]);
    }

    #[test]
    fn only_existing_kernel_paths_are_found() {
        let here = |path: &str| {
            let needs = TargetRequirements { paths: [PathBuf::from(path)].into(), ..needs() };
            needs.unmet(&TargetCapacity::measure(&needs, Path::new("/"), 20).unwrap())
        };
        assert_eq!(here("/proc/self"), []);
        for path in ["/proc/no-such", "/etc", "/proc/../etc", "/proc/self/root/etc"] {
            assert_eq!(here(path), [Blocker::NoSuchPath { path: path.into() }]);
        }
    }
}
